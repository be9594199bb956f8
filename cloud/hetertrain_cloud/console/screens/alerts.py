"""Alerts: what needs attention now, and what to do about it."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from hetertrain_cloud.console.client import ApiClient
from hetertrain_cloud.console.elements import (
    Region,
    Tone,
    callout,
    card,
    empty,
    link,
    moment,
    tag,
)
from hetertrain_cloud.console.view import Screen, View, to
from hetertrain_cloud.control.alerts.catalogue import CATALOGUE

SECONDS = 5.0
SEVERITIES: dict[str, tuple[str, Tone]] = {
    "critical": ("Critical", "bad"),
    "warning": ("Warning", "warning"),
    "info": ("Info", "quiet"),
}


def place(alert: Mapping[str, Any]) -> tuple[str, str]:
    """Return the address where something can be done about an alert, and what it is called."""
    kind, name, code = alert["kind"], alert["name"], alert["code"]
    if code == "updates_refused" and name:
        return to(f"/jobs/{name}/refusals"), "Show refusals"
    if code in ("nodes_unseen", "gateways_unseen") and not name:
        return to("/nodes", state="active", doing="offline", sort="seen"), "Show these nodes"
    if code in CATALOGUE and (page := CATALOGUE[code].page):
        return to(page), "Create a job" if code == "no_job" else "Show"
    if kind in ("node", "job", "release"):
        return to(f"/{kind}s/{name}" if name else f"/{kind}s"), f"Show {name or f'{kind}s'}"
    return to("/settings"), "Show settings"


def alert_item(view: View, alert: Mapping[str, Any]) -> None:
    """Show an alert, with what to do and where."""
    _, tone = SEVERITIES[alert["severity"]]
    with callout(alert["text"], alert["advice"], tone), tag("div", "", "row"):
        href, label = place(alert)
        if href != to("/settings") or view.may("settings:read"):
            link(label, href)
        if alert["since"]:
            with tag("span", "since ", "muted"):
                moment(alert["since"], ago=False)


async def build(view: View) -> None:
    """Make the screen."""
    view.head()

    def show(found: Mapping[str, Any]) -> None:
        if not found["items"]:
            with card():
                empty("No alerts", "Problems appear here, each with a remedy.")
        for severity, (title, _) in SEVERITIES.items():
            these = [alert for alert in found["items"] if alert["severity"] == severity]
            if these:
                tag("h2", title)
                with tag("ul", "", "stack"):
                    for alert in these:
                        with tag("li"):
                            alert_item(view, alert)
        total = sum(found["by_code"].values())
        if total > len(found["items"]):
            tag("p", f"The first {len(found['items'])} of {total:,}.", "muted")

    alerts = Region(show, "stack")

    async def refresh() -> None:
        alerts.show(await view.api.get("/alerts"))

    await view.live(refresh, SECONDS)


async def count(api: ApiClient) -> int:
    """Return how many alerts need attention."""
    by_severity = (await api.get("/alerts"))["by_severity"]
    return sum(by_severity.get(severity, 0) for severity in ("critical", "warning"))


SCREEN = Screen("/alerts", "Alerts", build, "jobs:read", "Alerts", "Alerts", count)
