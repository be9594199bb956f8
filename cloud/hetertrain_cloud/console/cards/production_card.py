"""The card with a release's production error: its present value, and its chart over time."""

from collections.abc import Sequence

from hetertrain_cloud.client import routes
from hetertrain_cloud.client.parsing import time_as_sent
from hetertrain_cloud.console import words
from hetertrain_cloud.console.view import View
from hetertrain_cloud.console.widgets import charts
from hetertrain_cloud.console.widgets.elements import Region, Tone, card, empty, stats, switch, tag
from hetertrain_cloud.console.widgets.list_screen import Columns, ListColumn, ListTable
from hetertrain_cloud.decisions.lifecycle import ENDED, Phase
from hetertrain_cloud.schemas.production_error import FieldSampleShown, FieldStatus, GroupFigures
from hetertrain_cloud.schemas.releases import ReleaseInUse, ReleaseShown, ReleaseStory
from hetertrain_cloud.text import figure_text, production_text, release_text
from hetertrain_cloud.text.figure_text import number

ALL = "All vehicles"
LINES_MAX = len(charts.COLOURS)
GROUPS: Columns[tuple[str, GroupFigures]] = (
    ListColumn("Label", lambda row: row[0]),
    ListColumn("Recent value", lambda row: production_text.value_text(row[1].value)),
    ListColumn("Limit", lambda row: "" if row[1].limit is None else number(row[1].limit)),
    ListColumn("Vehicles", lambda row: row[1].vehicles, "number"),
    ListColumn("Breaking the rule", lambda row: row[1].breaking, "number"),
)


class ProductionCard:
    """Shows the fleet's error, or one line for each value of a label that the viewer chooses."""

    def __init__(self, view: View) -> None:
        self._view = view
        self._key, self._metric = ALL, ""
        self._held_out: float | None = None
        self._held_out_name = ""
        self._samples: Sequence[FieldSampleShown] = ()
        with card("Quality in production") as self._card:
            self._figures = Region(_show_figures, "stack")
            self._keys = Region(self._show_keys, "stack")
            self._absent = Region[tuple[str, str] | None](lambda why: why and empty(*why), "stack")
            self._plot = charts.Plot(("No history yet",))
            self._lacking = Region(_show_lacking)
            self._ungrouped = Region[str](lambda text: text and tag("p", text, "note"))
        with card("In production, by label", "card-flush") as self._by_label:
            self._groups = ListTable("In production, by label", GROUPS, key=lambda row: row[0])

    async def refresh(self, release: ReleaseStory) -> None:
        """Show a release as the API has just given it, and read its history."""
        field = release.field
        self._samples = (
            await self._view.api.send(routes.list_production_errors(release.name))
        ).items
        self._metric, self._held_out = field.metric, release.origin.metrics.get(field.metric)
        self._held_out_name = "held-out" + ", before the export" * bool(release.export_caveat)
        self._absent.show(absence(release, has_history=bool(self._samples)))
        self._plot.set_visibility(bool(self._samples))
        # Until vehicles report a production error, a comparison is all that there is to show.
        is_compared = release.shadow or release.canary
        is_early = is_compared and release.state != Phase.COMPLETE and not self._samples
        self._card.set_visibility(bool(field.vehicles) or not is_early)
        self._figures.show(release, key=(field, release.worse, release.unchecked))
        keys = {label.partition("=")[0] for each in self._samples for label in each.groups}
        self._keys.show(sorted(keys))
        self._groups.show(list(field.groups.items()))
        self._ungrouped.show(production_text.ungrouped(field))
        self._by_label.set_visibility(bool(field.groups))
        self._draw()

    def _show_keys(self, keys: Sequence[str]) -> None:
        self._key = ALL
        if keys:
            switch("Lines", [ALL, *keys], self._choose)

    def _choose(self, key: str) -> None:
        self._key = key
        self._draw()

    def _draw(self) -> None:
        samples = self._samples
        curves = {self._metric or "error": [each.value for each in samples]}
        if self._held_out is not None:
            curves[self._held_out_name] = [self._held_out] * len(samples)
        own: list[str] = []
        if self._key != ALL:
            labels = {label for each in samples for label in each.groups}
            own = sorted(label for label in labels if label.startswith(f"{self._key}="))
            curves = {
                label: [
                    each.groups[label].value if label in each.groups else None for each in samples
                ]
                for label in own[:LINES_MAX]
            }
        self._lacking.show(len(own[LINES_MAX:]))
        limits = [each.limit for each in samples]
        chart = charts.over_time([time_as_sent(each.at) for each in samples], curves, limits)
        self._plot.draw(f"{self._metric} in production over time", chart)


def _show_lacking(num_labels: int) -> None:
    if num_labels:
        tag("p", f"The chart omits {words.many(num_labels, 'more label')}.", "note")


def stage_text(release: ReleaseShown | ReleaseInUse) -> str:
    """Write a rollout's current stage; empty unless it is rolling out in several."""
    is_staged = release.state == Phase.ROLLING_OUT and len(release.shares) > 1
    return f"stage {release.stage + 1} of {len(release.shares)}" * is_staged


def absence(release: ReleaseShown, *, has_history: bool) -> tuple[str, str] | None:
    """Say that a release has no present production error, and why; None: it has one."""
    field = release.field
    if field.vehicles:
        return None
    title = "No recent figure" if has_history else "No figure yet"
    if release.state in (Phase.UNSIGNED, Phase.EXPORTING, Phase.WAITING_FOR_APPROVAL):
        return title, "No vehicle runs this release yet."
    if release.state == Phase.SHADOW:
        return title, "Applications do not use a shadow's outputs until it is promoted."
    if field.state == "ended" or release.state in ENDED:
        return "No longer monitored", f"The release was {release_text.phase(release)}."
    return title, words.sentence(production_text.summary(field))


def basis(field: FieldStatus) -> str:
    """Say which vehicles a production error is of."""
    text = f"median of {words.many(field.vehicles, 'vehicle')}"
    return text + f", without {words.many(field.num_outliers, 'outlier')}" * bool(
        field.num_outliers
    )


def tone(field: FieldStatus) -> Tone:
    """Return "bad" for a production error that is degraded, far off or not finite."""
    is_undefined = field.vehicles and field.value is None
    return "bad" if field.shortfall or field.state == "decayed" or is_undefined else "quiet"


def cell(field: FieldStatus) -> dict[str, str]:
    """Return a table cell with a production error that some vehicles report."""
    return {"text": production_text.brief(field), "tone": tone(field), "note": basis(field)}


def _show_figures(release: ReleaseStory) -> None:
    field, origin = release.field, release.origin
    if not field.vehicles:
        return
    shown = [
        (
            f"Production {field.metric or 'error'}",
            production_text.value_text(field.value),
            basis(field),
        )
    ]
    if (held_out := origin.metrics.get(field.metric)) is not None:
        note = figure_text.release_basis(origin, field.metric)
        if release.export_caveat:
            note = "; ".join(filter(None, (release_text.BEFORE_EXPORT, note)))
        shown.append((f"Held-out {field.metric}", number(held_out), note))
    if field.limit is not None:
        breaking = f"broken on {words.many(field.breaking, 'vehicle')}"
        breaking += "; the median of the vehicles' limits" * ("current" in release.watch)
        shown.append(("Rule", f"{field.sign} {number(field.limit)}", breaking))
    stats(shown)
    if summary := production_text.summary(field):
        tag("p", words.sentence(summary), "muted")
    for note in release_text.production_notes(release):
        tag("p", words.sentence(note), "muted")
