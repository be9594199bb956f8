"""Refusals: which updates a job's aggregator refused, why, and what to do about it."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any

from hetertrain.url_paths import url_path
from hetertrain_cloud.console import words
from hetertrain_cloud.console.elements import Region, card, link, tag, with_code
from hetertrain_cloud.console.list_screen import Column, Filter, List
from hetertrain_cloud.console.screens.jobs import job_tabs
from hetertrain_cloud.console.screens.nodes import node_cell
from hetertrain_cloud.console.view import Screen, View, crumbs, to

SECONDS = 5.0
OUTCOMES = {
    "rejected": "rejected, will be resent",
    "quarantined": "set aside",
    "merged": "merged",
    "duplicate": "dropped",
    "frame": "dropped",
}


def reason(refusal: Mapping[str, Any]) -> dict[str, str]:
    """Say why an update was refused."""
    tone = "bad" if refusal["outcome"] == "quarantined" else "warning"
    return {"text": words.plain(refusal["reason"]), "tone": tone}


COLUMNS = (
    Column("Node", lambda each: each["node"] and node_cell(each["node"]), "link"),
    Column("Reason", reason, "pill"),
    Column("Outcome", lambda each: OUTCOMES.get(each["outcome"], each["outcome"])),
    Column("Times", "count", "number"),
    Column("Base version", "base_version", "number", phone=False),
    Column("Details", "detail", phone=False),
    Column("When", "at", "date"),
)


def show_reasons(shown: tuple[str, Sequence[Mapping[str, Any]]]) -> None:
    """Show how much was refused for each reason, what it means, and what to do."""
    job, reasons = shown
    with tag("ul", "", "lines"):
        for each in reasons:
            with tag("li", "", "line"):
                tag("strong", f"{each['count']:,}")
                with tag("div"):
                    address = to(url_path("jobs", job, "refusals"), reason=each["reason"])
                    link(words.plain(each["reason"]).capitalize(), address)
                    tag("p", words.sentence(each["explanation"], is_ours=True))
                    if each["advice"]:
                        with_code("p", words.sentence(each["advice"], is_ours=True), "muted")


async def build(view: View) -> None:
    """Make the screen."""
    name = view.path["name"]
    await view.api.get(url_path("jobs", name))
    crumbs(("Jobs", "/jobs"), (name, url_path("jobs", name)), here="refusals")
    view.head(name)
    job_tabs(view, name)
    reasons_card = card("Reasons")
    with reasons_card:
        reasons = Region(show_reasons)

    async def show(page: Mapping[str, Any]) -> None:
        by_reason = page.get("by_reason", [])
        reasons.show((name, by_reason))
        reasons_card.set_visibility(bool(by_reason))
        codes = sorted(each["reason"] for each in by_reason)
        refusals.filters.offer({"reason": [(code, words.plain(code)) for code in codes]})

    with card("", "card-flush"):
        refusals = List(
            view,
            "Refusals, newest first",
            partial(view.api.get, url_path("jobs", name, "refusals")),
            COLUMNS,
            key="number",
            nothing=("Nothing was refused", "Every update received was usable."),
            filters=(
                Filter("node", "Exact name of a node", "search"),
                Filter("reason", "Reason", write=words.plain),
            ),
            on_page=show,
            is_log=True,
        )
    await view.live(refusals.refresh, SECONDS)


SCREEN = Screen("/jobs/{name}/refusals", "Refusals", build, "jobs:read", "Jobs")
