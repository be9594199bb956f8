"""Alerts: what needs attention now, and what to do about it."""

import re
from collections.abc import Sequence
from dataclasses import replace

from hetertrain_cloud.client import routes
from hetertrain_cloud.console import words
from hetertrain_cloud.console.cards import evaluations
from hetertrain_cloud.console.cards.alert_box import Details, alert_box
from hetertrain_cloud.console.client import ApiClient
from hetertrain_cloud.console.screens.remedies import Changed, remedy_of, visible_place
from hetertrain_cloud.console.view import Screen, View
from hetertrain_cloud.console.widgets.elements import Region, Tone, card, empty, tag
from hetertrain_cloud.control.alerts.catalogue import advice_for, raised
from hetertrain_cloud.schemas.jobs import JobShown
from hetertrain_cloud.schemas.system import Alerts, AlertShown

Findings = tuple[Sequence[AlertShown], Sequence[evaluations.Notice]]
SECONDS = 5.0
SEVERITIES: dict[str, tuple[str, Tone]] = {
    "critical": ("Critical", "bad"),
    "warning": ("Warning", "warning"),
    "info": ("Info", "quiet"),
}


def alert_item(view: View, alert: AlertShown, changed: Changed) -> None:
    """Show an alert as the API gives it; ``changed`` is called after its remedy was applied."""
    name, subject = alert.name, words.label(alert.code).capitalize()
    about = ", ".join(filter(None, (name, alert.node)))
    details = Details(
        f"{subject} ({about})" if about else subject,
        alert.text,
        re.sub(r"(?<= )NAME(?=[ `])", lambda _: name or "NAME", alert.advice),
        alert.since,
        visible_place(view, alert),
    )
    _, tone = SEVERITIES[alert.severity]
    alert_box(view, alert.summary, details, remedy_of(view, alert, changed), tone)


def show_findings(view: View, changed: Changed, found: Findings) -> None:
    """Show a job's alerts, and then the notices that qualify its figures."""
    alerts, notices = found
    for alert in alerts:
        alert_item(view, alert, changed)
    evaluations.show_notices(notices)


def job_findings(job: JobShown) -> list[AlertShown]:
    """Return a job's divergence, drift, outliers and dropouts as alerts. Unlike the API's, they
    remain when the job is stopped, because they describe its model.
    """

    def finding(
        code: str,
        text: str,
        advice: str,
        node: str | None = None,
        rollback_version: int | None = None,
    ) -> AlertShown:
        alert = raised(code, f"{text}.", name=job.name, advice=advice)
        return AlertShown.of(replace(alert, node=node, rollback_version=rollback_version))

    found = [
        finding("node_differs", each.text, each.advice, node=each.node) for each in job.outliers
    ]
    for cause in (each for each in job.dropouts if each.kind != "exempt"):
        is_failure, node = cause.kind == "failed", cause.nodes[0]
        code = "trainers_failing" if is_failure else "job_declined"
        text = f"{'Failed on' if is_failure else 'Declined by'} {cause.text}"
        found.append(finding(code, text, advice_for(code, job.name, node), node=node))
    if worse := job.divergence:
        advice = " ".join([*(cause.text for cause in worse.causes), worse.recovery])
        text, version = f"The job has diverged: {worse.text}", worse.rollback_version
        found.append(finding("job_diverging", text, advice, rollback_version=version))
    if drift := job.drift:
        text = f"The data has drifted: {drift.text}"
        found.append(finding("job_data_drifted", text, drift.advice))
    return found


async def build(view: View) -> None:
    """Make the screen."""
    view.head()

    def show(found: Alerts) -> None:
        if not found.items:
            with card():
                empty("No alerts", "Problems appear here, each with a remedy.")
        for severity, (title, _) in SEVERITIES.items():
            these = [alert for alert in found.items if alert.severity == severity]
            if these:
                tag("h2", title)
                with tag("ul", "", "stack"):
                    for alert in these:
                        with tag("li"):
                            alert_item(view, alert, refresh)
        total = sum(found.by_code.values())
        if total > len(found.items):
            tag("p", f"The first {len(found.items)} of {total:,}.", "muted")

    alerts = Region(show, "stack")

    async def refresh() -> None:
        alerts.show(await view.api.send(routes.list_alerts()))

    await view.live(refresh, SECONDS)


async def count(api: ApiClient) -> int:
    """Return how many alerts need attention."""
    by_severity = (await api.send(routes.list_alerts())).by_severity
    return sum(by_severity.get(severity, 0) for severity in ("critical", "warning"))


SCREEN = Screen("/alerts", "Alerts", build, "jobs:read", "Alerts", "Alerts", count)
