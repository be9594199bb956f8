"""Refusals: which updates a job's aggregator refused, why, and what to do about it."""

from collections.abc import Sequence

from hetertrain_cloud.client import routes
from hetertrain_cloud.console import words
from hetertrain_cloud.console.screens.jobs import job_tabs
from hetertrain_cloud.console.screens.nodes import node_cell
from hetertrain_cloud.console.view import Screen, View, crumbs, to
from hetertrain_cloud.console.widgets.elements import Region, card, link, tag, with_code
from hetertrain_cloud.console.widgets.list_screen import Columns, List, ListColumn, ListFilter
from hetertrain_cloud.schemas.jobs import ReasonShown, RefusalPage, RefusalShown
from hetertrain_cloud.schemas.pages import Page
from hetertrain_core.base.url_paths import url_path

SECONDS = 5.0
OUTCOMES = {
    "rejected": "rejected, will be resent",
    "quarantined": "quarantined",
    "merged": "merged",
    "duplicate": "dropped",
    "frame": "dropped",
}


def reason(refusal: RefusalShown) -> dict[str, str]:
    """Say why an update was refused."""
    tone = "bad" if refusal.outcome == "quarantined" else "warning"
    return {"text": words.label(refusal.reason), "tone": tone}


COLUMNS: Columns[RefusalShown] = (
    ListColumn("Node", lambda each: each.node and node_cell(each.node), "link"),
    ListColumn("Reason", reason, "pill"),
    ListColumn("Outcome", lambda each: OUTCOMES.get(each.outcome, each.outcome)),
    ListColumn("Times", lambda each: each.count, "number"),
    ListColumn("Base version", lambda each: each.base_version, "number", phone=False),
    ListColumn("Details", lambda each: each.detail, phone=False),
    ListColumn("When", lambda each: each.at, "date"),
)


def show_reasons(shown: tuple[str, Sequence[ReasonShown]]) -> None:
    """Show how much was refused for each reason, what it means, and what to do."""
    job, reasons = shown
    with tag("ul", "", "lines"):
        for each in reasons:
            with tag("li", "", "line"):
                tag("strong", f"{each.count:,}")
                with tag("div"):
                    address = to(url_path("jobs", job, "refusals"), reason=each.reason)
                    link(words.label(each.reason).capitalize(), address)
                    tag("p", words.sentence(each.explanation, is_ours=True))
                    if each.advice:
                        with_code("p", words.sentence(each.advice, is_ours=True), "muted")


async def build(view: View) -> None:
    """Make the screen."""
    name = view.path["name"]
    await view.api.send(routes.show_job(name))
    crumbs(("Jobs", "/jobs"), (name, url_path("jobs", name)), here="refusals")
    view.head(name)
    job_tabs(view, name)
    reasons_card = card("Reasons")
    with reasons_card:
        reasons = Region(show_reasons)

    async def show(page: Page[RefusalShown]) -> None:
        by_reason = page.by_reason if isinstance(page, RefusalPage) else []
        reasons.show((name, by_reason))
        reasons_card.set_visibility(bool(by_reason))
        codes = sorted(each.reason for each in by_reason)
        refusals.filters.offer({"reason": [(code, words.label(code)) for code in codes]})

    with card("", "card-flush"):
        refusals = List(
            view,
            "Refusals, newest first",
            view.api.reader(routes.list_refusals(name)),
            COLUMNS,
            key=lambda each: each.number,
            nothing=("Nothing was refused", "Every update received was usable."),
            filters=(
                ListFilter("node", "Exact name of a node", "search"),
                ListFilter("reason", "Reason", write=words.label),
            ),
            on_page=show,
            is_log=True,
        )
    await view.live(refusals.refresh, SECONDS)


SCREEN = Screen("/jobs/{name}/refusals", "Refusals", build, "jobs:read", "Jobs")
