"""The cards of a node's page with its recordings and its contribution to the model."""

from collections.abc import Sequence

from hetertrain_cloud.client import routes
from hetertrain_cloud.console import words
from hetertrain_cloud.console.view import View, to
from hetertrain_cloud.console.widgets import charts
from hetertrain_cloud.console.widgets.elements import (
    Region,
    Stat,
    Tone,
    callout,
    card,
    facts,
    link,
    pill,
    stats,
    tag,
)
from hetertrain_cloud.schemas.nodes import NodeContribution, NodeRecording
from hetertrain_core.base.url_paths import url_path
from hetertrain_core.protocol.rules.recording import RecordingStatus

TONES: dict[str, Tone] = {
    RecordingStatus.ENOUGH: "good",
    RecordingStatus.COLLECTING: "busy",
    RecordingStatus.CONDITION_UNMET: "busy",
    RecordingStatus.NOT_ALLOWED: "warning",
    RecordingStatus.SIGNALS_MISSING: "warning",
    RecordingStatus.DISK_FULL: "bad",
}


def show_recordings(recordings: Sequence[NodeRecording]) -> None:
    """Show how a vehicle's recording stands for each job."""
    with card("Recordings"):
        if not recordings:
            tag("p", "No job asks this vehicle to record signals.", "muted")
        for each in recordings:
            with tag("div", "", "row"):
                link(each.job, to(url_path("jobs", each.job)))
                pill(words.label(each.status), TONES.get(each.status, "quiet"))
                tag("span", words.sentence(each.text, is_ours=True))
            span = "not reported"
            if each.days is not None:
                span = f"{_days(each.days)}; the vehicle can keep {_days(each.kept_days)}"
            facts({"Signals": ", ".join(each.signals), "Data span": span})


def _days(num: int | None) -> str:
    return words.many(num, "day") if num else "under a day"


def contribution_stats(found: NodeContribution) -> list[Stat]:
    """Sum up a node's part in its job's newest versions; empty: it has none."""
    versions = found.versions
    if not (own := [each for each in versions if each.updates]):
        return []
    share = sum(each.share for each in own) / len(versions)
    return [
        (
            "Mean share of a version",
            f"{100 * share:.3g} %",
            f"{words.many(found.nodes, 'node')} contributed",
        ),
        (
            "Updates merged",
            f"{sum(each.updates for each in own):,}",
            f"in the last {words.many(len(versions), 'version')}",
        ),
        ("Last in version", f"{own[-1].version:,}", f"of job {found.job}"),
    ]


def show_contribution(found: NodeContribution) -> None:
    """Show a node's part in its job's newest versions, or say that it has none."""
    if found.is_excluded:
        callout(f"The vehicle is excluded from {found.job}.")
    if figures := contribution_stats(found):
        stats(figures)
        tag("h3", "Share of each version, in percent", "muted")
    elif found.versions:
        last = words.many(len(found.versions), "version")
        tag("p", f"No update of this node is in the last {last} of {found.job}.", "muted")
    else:
        job = found.job
        tag("p", f"Job {job} has merged no update yet." if job else "The node has no job.", "muted")


class NodeWork:
    """Both cards, as far as the viewer may see them."""

    def __init__(self, view: View, name: str, *, is_gateway: bool) -> None:
        self._view, self._name, self._is_gateway = view, name, is_gateway
        self._recordings = Region(show_recordings, "stack")
        with card("Contribution") as contribution:
            self._figures = Region(show_contribution, "stack")
            self._chart = charts.Chart("chart-medium")
        self._chart.set_visibility(False)
        contribution.set_visibility(view.may("versions:read"))

    async def refresh(self) -> None:
        """Read both again."""
        view = self._view
        if view.may("jobs:read") and not self._is_gateway:
            page = await view.api.send(routes.list_node_recordings(self._name))
            self._recordings.show(page.items)
        if view.may("versions:read"):
            found = await view.api.send(routes.show_node_contribution(self._name))
            self._figures.show(found)
            shares = {str(v.version): round(100 * v.share, 3) for v in found.versions}
            self._chart.set_visibility(any(shares.values()))
            self._chart.draw("share of each version", charts.bars(shares, "version", "percent"))
