"""The button of each alert: an action that the viewer may take, else the page on which to act.

An alert that has neither, such as a full disk, gets a button that shows the steps.
"""

from collections.abc import Awaitable, Callable
from functools import partial

from hetertrain_cloud.client import routes
from hetertrain_cloud.console import words
from hetertrain_cloud.console.cards.alert_box import Remedy
from hetertrain_cloud.console.screens.jobs import order_job
from hetertrain_cloud.console.screens.releases import roll_back
from hetertrain_cloud.console.screens.versions import VersionActions
from hetertrain_cloud.console.view import View, to
from hetertrain_cloud.control.alerts.catalogue import CATALOGUE
from hetertrain_cloud.schemas.system import AlertShown
from hetertrain_core.base.url_paths import url_path

Changed = Callable[[], Awaitable[None]]
PAGES = {
    "job_stalled": ("Check its nodes", "nodes:read"),
    "job_without_nodes": ("Check the nodes", "nodes:read"),
    "trainers_failing": ("Check the vehicle", "nodes:read"),
    "job_declined": ("Check the vehicle", "nodes:read"),
    "release_underperforms": ("Check its vehicles", "releases:read"),
    "nodes_held": ("Check the rules", "nodes:read"),
    "rollback_failed": ("Choose a version", "versions:write"),
    "journal_mismatch": ("Check its versions", "jobs:read"),
    "updates_refused": ("Show refusals", "jobs:read"),
    "no_job": ("Create a job", "jobs:write"),
    "release_taken_back": ("Show what vehicles measured", "releases:read"),
    "release_outlier": ("Check the vehicle", "nodes:read"),
    "release_kept": ("Check its vehicles", "releases:read"),
    "release_stalled": ("Check its vehicles", "releases:read"),
    "release_unfit": ("Check its vehicles", "releases:read"),
    "release_failing": ("Check its vehicles", "releases:read"),
    "release_waiting": ("Review the release", "releases:read"),
    "nodes_pending": ("Review the nodes", "claims:read"),
    "nodes_unseen": ("Check the vehicles", "nodes:read"),
    "gateway_offline": ("Check the gateway", "nodes:read"),
    "gateways_unseen": ("Check the gateways", "nodes:read"),
    "depot_needs_attention": ("Check the depot", "nodes:read"),
    "claim_expiring": ("Review the enrolment tokens", "claims:read"),
    "token_expiring": ("Review the API tokens", "users:read"),
}
"""The alerts whose remedy is on the page that ``place`` gives: the button, and the right for it."""
RIGHTS = {
    "/settings": "settings:read",
    "/users": "users:read",
    "/claims": "claims:read",
    "/new-job": "jobs:write",
}
"""The pages of ``place`` that some roles cannot see."""


def place(alert: AlertShown) -> tuple[str, str]:
    """Return the address where something can be done about an alert, and what it is called."""
    kind, name, code = alert.kind, alert.name, alert.code
    if node := alert.node:
        return to(url_path("nodes", node)), f"Show {node}"
    special = {
        "updates_refused": (to(url_path("jobs", name, "refusals")), "Show refusals"),
        "rollback_failed": (to(url_path("jobs", name, "versions")), "Show versions"),
        "job_stalled": (to("/nodes", job=name), "Show its nodes"),
        "nodes_held": (to("/nodes", job=name), "Show its nodes"),
        "job_without_nodes": (to("/nodes", state="active"), "Show nodes"),
    }
    if code in special and name:
        return special[code]
    if code in ("nodes_unseen", "gateways_unseen") and not name:
        return to("/nodes", state="active", doing="offline", sort="seen"), "Show these nodes"
    if code in CATALOGUE and (page := CATALOGUE[code].page):
        return to(page), "Create a job" if code == "no_job" else f"Show {words.label(page[1:])}"
    if kind in ("node", "job", "release"):
        kinds = f"{kind}s"
        return to(url_path(kinds, name) if name else url_path(kinds)), f"Show {name or kinds}"
    return to("/settings"), "Show settings"


def visible_place(view: View, alert: AlertShown) -> tuple[str, str] | None:
    """Return an alert's ``place``; None: the viewer may not see that page."""
    href, label = place(alert)
    return (href, label) if view.may(RIGHTS.get(href.removeprefix(to("")), "")) else None


def remedy_of(view: View, alert: AlertShown, changed: Changed) -> Remedy | None:
    """Return what this viewer can do about an alert; ``changed`` is called after an action."""
    code, name = alert.code, alert.name
    if (version := alert.rollback_version) is not None and view.may("versions:write"):
        caution = "Remove the cause first, or the job may diverge again: see the alert's details."
        ask = partial(VersionActions(view, name, changed).roll_back, version, caution)
        return Remedy(f"Roll back to version {version:,}", ask)
    if code == "node_differs" and (node := alert.node) and view.may("jobs:write"):
        return Remedy(f"Exclude {node}", partial(_exclude, view, name, node, changed))
    if code == "job_failed" and view.may("jobs:write"):
        return Remedy("Start again", partial(order_job, view, "start", name, changed))
    if code == "release_returned" and view.may("releases:rollback"):
        return Remedy("Roll back", partial(roll_back, view, changed, name))
    if code in PAGES and view.may(PAGES[code][1]):
        return Remedy(PAGES[code][0], place(alert)[0])
    return None


def _exclude(view: View, job: str, node: str, changed: Changed) -> None:
    request = routes.exclude_nodes(job, body={"nodes": [node]})
    done = f"{node} will be excluded within seconds."
    do = partial(view.order, request, done, changed)
    text = (
        "Training and evaluation ignore an excluded vehicle. An unusual but healthy vehicle looks "
        "the same as a faulty one. You can include it again on the job's page."
    )
    view.confirm(f"Exclude {node} from {job}?", text, "Exclude", do)
