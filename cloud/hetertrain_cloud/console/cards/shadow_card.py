"""The cards that compare a release with the model which it replaces."""

from collections.abc import Iterator
from typing import Any

from hetertrain_cloud.console import words
from hetertrain_cloud.console.widgets import charts
from hetertrain_cloud.console.widgets.elements import Stat, Tone, callout, card, empty, stats, tag
from hetertrain_cloud.console.widgets.list_screen import Columns, ListColumn, ListTable
from hetertrain_cloud.schemas.releases import ReleaseStory
from hetertrain_cloud.schemas.shadows import DifferenceShown, ShadowStatus
from hetertrain_cloud.schemas.spread import Bin
from hetertrain_cloud.text import release_text
from hetertrain_cloud.text.figure_text import number

TONES: dict[str, Tone] = {
    "better": "good",
    "worse": "bad",
    "failing": "bad",
    "different": "warning",
}
NEW, OLD, WORSE = charts.COLOURS[0], "var(--fill-quiet)", charts.COLOURS[1]


def show_comparisons(release: ReleaseStory) -> None:
    """Show those of a release's ``canary`` and ``shadow`` that exist."""
    if release.canary:
        _show("As a canary", release.canary, release)
    if release.shadow:
        ending = ", until its promotion" if release.origin.promotion else ""
        _show("As a shadow", release.shadow, release, ending)


def _show(title: str, status: ShadowStatus, release: ReleaseStory, ending: str = "") -> None:
    with card(title + ending):
        if status.verdict == "waiting":
            empty("No comparison yet", words.sentence(release_text.comparison(status)[0]))
            return
        if status.is_disagreement:
            stats(list(_disagreement_figures(status)))
        elif status.change is not None:
            stats(list(_figures(status)))
        if chart := comparison_chart(status, release.name):
            charts.Chart("chart-large").draw(f"{release.name} against {_other(status)}", chart)
        meaning = words.sentence(release_text.meaning(status, status))
        with callout(meaning, tone=_tone(status, status)):
            more = release_text.canary_notes(release) if status is release.canary else ()
            for note in (*release_text.notes(status), *more):
                tag("p", f"{note[0].upper()}{note[1:]}.")
    if groups := status.groups:
        kind = "Ratio" if status.ratio is not None else "Change"
        columns: Columns[tuple[str, DifferenceShown]] = (
            ListColumn("Label", lambda row: row[0]),
            ListColumn("Result", lambda row: _verdict_cell(status, row[1]), "pill"),
            ListColumn(kind, lambda row: release_text.change(row[1])),
            ListColumn("Clear results", lambda row: release_text.sides(status, row[1])),
            ListColumn("Vehicles", lambda row: row[1].vehicles, "number"),
            ListColumn("Outliers", lambda row: row[1].num_outliers, "number"),
            ListColumn("Failing", lambda row: row[1].failing, "number"),
        )
        if status.is_disagreement:
            columns = (
                *columns[:2],
                ListColumn("Median disagreement", lambda row: number(row[1].value)),
                columns[4],
                ListColumn("Beyond the limit", lambda row: row[1].num_beyond, "number"),
                columns[6],
            )
        with card(f"{title}, by label", "card-flush"):
            table = ListTable(f"{title}, by label", columns, key=lambda row: row[0])
            table.show(list(groups.items()))
        if not status.is_disagreement:
            note = "Each interval covers only its label, and can be narrower than the fleet's."
            tag("p", note, "note is-wide")


def _other(status: ShadowStatus) -> str:
    # Vehicles can have different predecessors, so no release is named.
    return "the limit" if status.has_limit else "the old model"


def comparison_chart(status: ShadowStatus, name: str) -> dict[str, Any]:
    """Chart the release ``name`` against its predecessor; empty if no vehicle has a value.

    A few vehicles each get a pair of bars, and many get a histogram of their ratios. A stored
    comparison has only the fleet's pair.
    """
    if status.is_disagreement:
        return _disagreement_chart(status)
    metric, other = status.metric or "error", _other(status)
    if status.ratios and not status.compared:
        across = f"ratio of {metric} to {other}, on each vehicle"
        failed = "failed", status.failing
        return charts.histogram(status.ratios, across, lambda b: _side(b, status.direction), failed)
    pairs = [
        (each.name + " (failed)" * (each.value is None), each.active, each.value)
        for each in status.compared
    ]
    if not pairs and status.value is not None and status.active is not None:
        how = "pooled over" if status.is_pooled else "median of"
        pairs = [(f"{how} {words.many(status.vehicles, 'vehicle')}", status.active, status.value)]
    if not pairs:
        return {}
    names, old, new = zip(*pairs, strict=True)
    better = {"min": ", lower is better", "max": ", higher is better", None: ""}[status.direction]
    return charts.bar_groups(names, {other: (OLD, old), name: (NEW, new)}, metric + better)


def _disagreement_chart(status: ShadowStatus) -> dict[str, Any]:
    across = "disagreement with the old model"
    if vehicles := status.compared:
        names = [each.name + " (failed)" * (each.value is None) for each in vehicles]
        return charts.bar_groups(names, {across: (NEW, [each.value for each in vehicles])}, across)
    if not status.disagreements:
        return {}
    failed = "failed", status.failing
    return charts.histogram(status.disagreements, across, lambda _: ("vehicles", NEW), failed)


def _disagreement_figures(status: ShadowStatus) -> Iterator[Stat]:
    if status.value is None:
        return
    yield "Disagreement", number(status.value), "of the median vehicle"
    if status.bound:
        beyond = words.many(status.num_beyond, "vehicle")
        yield "Beyond the limit on", beyond, f"the rule requires {status.bound}"
    driven = f"{release_text.duration(status.seconds)} in all"
    yield "Compared on", words.many(status.vehicles, "vehicle"), driven


def _side(found: Bin, direction: str | None) -> tuple[str, str]:
    """Return the name and the colour of a bin of ratios."""
    if found.end is not None and found.end <= 1:
        meaning = {"min": " (better)", "max": " (worse)"}.get(direction or "", "")
        return f"lower{meaning}", WORSE if direction == "max" else NEW
    return "equal or higher", NEW if direction == "max" else WORSE


def _figures(status: ShadowStatus) -> Iterator[Stat]:
    metric = status.metric or "error"
    other = _other(status)
    if status.ratio is None:
        yield f"Change of {metric}", release_text.change(status), "95 % interval"
    else:
        yield (
            f"Ratio of {metric} to {other}",
            f"{status.ratio:.3f}",
            release_text.interval(status),
        )
    if status.is_pooled:
        yield f"Pooled {metric}", number(status.value), f"{other}: {number(status.active)}"
    for word, num in release_text.side_counts(status, status).items():
        yield f"Clearly {word} on", words.many(num, "vehicle"), "each judged alone"
    driven = f"{release_text.duration(status.seconds)} in all"
    yield "Compared on", words.many(status.vehicles, "vehicle"), driven


def _tone(status: ShadowStatus, found: DifferenceShown) -> Tone:
    tone = TONES.get(found.verdict, "quiet")
    is_doubtful = release_text.harms_many(status, found) or found.num_unpaired
    return "warning" if is_doubtful and tone != "bad" else tone


def _verdict_cell(status: ShadowStatus, group: DifferenceShown) -> dict[str, str]:
    is_mixed = group.verdict == "better" and release_text.harms_many(status, group)
    return {"text": group.verdict + " overall" * is_mixed, "tone": _tone(status, group)}
