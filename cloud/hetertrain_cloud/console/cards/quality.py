"""The chart that says whether a model is good: a metric, its baseline, and marks for the best
version, the releases, the changes of parameters and the rollbacks.
"""

import math
from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Any

from hetertrain_cloud.client import routes
from hetertrain_cloud.console import words
from hetertrain_cloud.console.client import ApiClient
from hetertrain_cloud.console.widgets import charts
from hetertrain_cloud.console.widgets.elements import Region, tag
from hetertrain_cloud.decisions.lifecycle import OFFERED, Phase
from hetertrain_cloud.schemas.jobs import JobShown, Measurement
from hetertrain_cloud.schemas.versions import MILESTONES_MAX, Milestone, Milestones, ParameterChange
from hetertrain_cloud.text.figure_text import best_result, means, number
from hetertrain_cloud.text.parameter_text import Values, parameter_values, value_text
from hetertrain_core.base.text import first_of

Rows = Sequence[Measurement]
Entry = tuple[str, str]
"""The kind and the text of an entry in a legend."""
Legend = list[Entry]
NO_MILESTONES = Milestones(releases=[], num_releases=0, changes=[], num_changes=0, until=-1)
INITIAL = "initial model"
NAMED_MAX, VALUE_CHARACTERS = 3, 40
LABEL_GAP = 0.18
"""Of a chart's width, between the labels of changes. Two of them then fit on a phone."""
BASELINE_WORDS = ("baseline", "naive", "persistence", "last_value")
"""A metric whose name is another's with one of these before or after it is that one's baseline."""
LOG_RATIO = 20
"""An error that spans this factor gets a logarithmic axis, on which late progress is visible."""
NEAR_SPANS = 2
"""A baseline more than this many heights of the curve away is not drawn: it would flatten it."""
MARKS = {
    "released": ("circle", 17, "var(--series-2)", 4),
    "release": ("circle", 10, "var(--series-2)", None),
    "best": ("diamond", 15, "var(--good)", 19),
}
"""Symbol, size, colour and the label's distance. All marks stay visible on one version. A release
that is not in use is a ring without a label."""


def baseline_of(metric: str, names: Collection[str]) -> str | None:
    """Return the name under which a task reports a metric's baseline; None: it reports none."""
    forms = (name for word in BASELINE_WORDS for name in (f"{word}_{metric}", f"{metric}_{word}"))
    return next((name for name in forms if name in names), None)


def without_baselines(names: Sequence[str]) -> list[str]:
    """Return the metrics that need a chart of their own. The first, the headline, always does."""
    drawn = {baseline_of(name, names[1:]) for name in names}
    return [name for name in names if name not in drawn]


def marked(job: JobShown) -> list[tuple[str, int]]:
    """Return the kind and the version of each of a job's marks."""
    top, _, _ = best_result(job)
    best = [] if top is None else [("best", top)]
    return [*(("released", version) for version in job.released), *best]


async def read_curve(api: ApiClient, job: JobShown, points: int) -> Rows:
    """Read about this many of a job's measurements, always with those of its marked versions."""
    thinned = routes.list_metrics(job.name, points=points)
    rows = {row.version: row for row in await api.send(thinned)}
    for version in {version for _, version in marked(job)} - rows.keys():
        one = routes.list_metrics(job.name, after=version - 1, limit=1)
        rows |= {row.version: row for row in await api.send(one)}
    return [rows[version] for version in sorted(rows)]


async def read_milestones(api: ApiClient, job: str, known: Milestones) -> Milestones:
    """Bring a job's milestones up to date. The cloud searches only the versions that are new."""
    found = await api.send(routes.show_milestones(job, after=known.until))
    changes = [*known.changes, *found.changes][-MILESTONES_MAX:]
    rollbacks = [*known.rollbacks, *found.rollbacks][-MILESTONES_MAX:]
    return found.model_copy(
        update={"changes": changes, "num_changes": known.num_changes + found.num_changes}
        | {"rollbacks": rollbacks, "num_rollbacks": known.num_rollbacks + found.num_rollbacks}
    )


def quality_chart(
    rows: Rows,
    metric: str,
    across: str,
    job: JobShown,
    milestones: Milestones = NO_MILESTONES,
    *,
    is_whole: bool = False,
) -> tuple[dict[str, Any], Legend]:
    """Return a metric's chart and its legend. The chart is empty if the metric has no point.

    Its scale fits the trained versions, unless it ``is_whole``.
    """
    released = (each.measurement for each in milestones.releases if each.measurement)
    known = {row.version: row for row in (*released, *rows) if metric in row.metrics}
    rows = [known[v] for v in sorted(known) if charts.POSITION[across](known[v]) is not None]
    broken = [row.version for row in rows if not charts.is_finite(row.metrics[metric])]
    lacking = [("none", f"No finite value: {_versions([f'{v:,}' for v in broken])}")] * bool(broken)
    if not (rows := [row for row in rows if charts.is_finite(row.metrics[metric])]):
        return {}, lacking
    values = {row.version: row.metrics[metric] for row in rows}
    curve = {metric: charts.by_metric(rows, across)[metric]}
    # The last two releases are compared most often.
    shown = [*(v for _, v in marked(job)), *(each.version for each in milestones.releases[-2:])]
    visible = [values[version] for version in shown if version in values]
    visible += [end for row in rows if row.version for end in row.intervals.get(metric, ())]
    name, baseline = _baseline(rows, metric)
    scale = charts.WHOLE if is_whole else charts.ends(curve, visible)
    inside = [value for value in values.values() if charts.clamped(value, scale) == value]
    is_error = _is_minimised(metric, job)
    if is_log := is_error and bool(_log_axis(inside) and _log_axis(list(values.values()))):
        scale = charts.WHOLE
    low, high = _near(scale, list(values.values()), is_log=is_log)
    if name == INITIAL:  # It must not bring version 0 back into the scale.
        low, high = charts.clamped(low, scale), charts.clamped(high, scale)
    near = {version: value for version, value in baseline.items() if low <= value <= high}
    if name != INITIAL and scale != charts.WHOLE:
        scale = charts.ends(curve, [*visible, *list(near.values())[-1:]])
    chart = charts.lines(curve, across, scale)
    points = dict(zip(values, chart["series"][0]["data"], strict=True))
    is_log = is_error and scale == charts.WHOLE
    axis = _log_axis([*values.values(), *near.values()]) if is_log else {}
    chart["yAxis"] |= axis
    legend = [("metric", metric + " (log scale)" * bool(axis))]
    _add_intervals(chart, [(points[r.version][0], r.intervals.get(metric)) for r in rows])
    if near:
        data = [[points[v][0], charts.rounded(near[v]) if v in near else None] for v in baseline]
        chart["series"].append(
            {"type": "line", "name": "baseline", "data": data, "showSymbol": len(near) == 1}
            | {"color": "var(--soft)", "lineStyle": {"type": "dashed", "width": 1.5}}
        )
    if baseline:
        latest = baseline[max(baseline)]
        where = ", far above the chart" * (latest > high) + ", far below the chart" * (latest < low)
        legend.append(("baseline", f"Baseline: {name} ({number(latest)}{where})"))
    legend += [*_beyond(points, scale), *lacking]
    places = {version: [x, charts.clamped(y, scale)] for version, (x, y) in points.items()}
    for kind, version, text in _marks(job, milestones, values):
        legend.append((kind, text))
        if version in places:
            chart["series"].append(_mark(kind, places[version]))
    legend += _add_rollbacks(chart, across, milestones) + _add_changes(chart, across, milestones)
    chart["grid"] = chart["grid"] | {"top": 38, "right": 30}  # Room for the marks' labels.
    return chart, legend


def _add_intervals(
    chart: dict[str, Any], intervals: Sequence[tuple[float, Sequence[float] | None]]
) -> None:
    bar: dict[str, Any] = {"type": "line", "name": "95 % interval", "color": charts.COLOURS[0]}
    bar |= {"symbol": "rect", "symbolSize": [12, 2], "lineStyle": {"width": 1}}
    for x, ends in intervals:
        if ends:
            chart["series"].append(bar | {"data": [[x, charts.rounded(end)] for end in ends]})
            chart["xAxis"]["max"] = None  # The last version's bar must not lie on the edge.


def _versions(texts: Sequence[str]) -> str:
    return f"version{'s' * (len(texts) > 1)} {first_of(texts, NAMED_MAX)}"


def _beyond(points: Mapping[int, Sequence[float]], scale: charts.Scale) -> Iterator[Entry]:
    """Name the versions whose values are off a scale, the farthest first."""
    for kind, sign in (("above", 1), ("below", -1)):
        gaps = {v: sign * (y - charts.clamped(y, scale)) for v, (_, y) in points.items()}
        found = sorted((v for v in gaps if gaps[v] > 0), key=lambda v: -gaps[v])
        if texts := [f"{v:,} ({number(points[v][1])})" for v in found]:
            yield kind, f"{kind.capitalize()} the chart: {_versions(texts)}"


def _marks(
    job: JobShown, milestones: Milestones, values: Mapping[int, float]
) -> Iterator[tuple[str, int, str]]:
    """Yield the kind, the version and the legend's text of each mark on the curve."""

    def described(version: int) -> str:
        value = number(values[version]) if version in values else "not evaluated"
        return f"version {version:,} ({value})"

    newest = {each.version: each for each in milestones.releases if each.state in OFFERED}
    named = {version: newest[version].name for version in job.released if version in newest}
    for kind, version in marked(job):
        name = f", as {named[version]}" if kind == "released" and version in named else ""
        yield kind, version, f"{kind.capitalize()}: {described(version)}{name}"
    for each in reversed(milestones.releases):
        if each.name not in named.values():
            state = "replaced" if each.state == Phase.COMPLETE else words.label(each.state)
            yield "release", each.version, f"{each.name}: {described(each.version)}, {state}"
    if more := milestones.num_releases - len(milestones.releases):
        yield "release", -1, f"Not marked: {words.many(more, 'earlier release')}"


def _places(chart: dict[str, Any], across: str, marked: Sequence[Milestone]) -> list[float]:
    """Return where milestones stand, and extend the axis to those that have no point yet."""
    size = dict(charts.UNITS[across])[chart["xAxis"]["name"]]
    places = [(charts.POSITION[across](each) or 0.0) / size for each in marked]
    if max(places) >= _width(chart) and chart["xAxis"]["max"]:
        chart["xAxis"]["max"] = max(places)
    return places


def _width(chart: dict[str, Any]) -> float:
    end = chart["xAxis"]["max"]
    return float(max(x for x, _ in chart["series"][0]["data"]) if end in (None, "dataMax") else end)


def _mark_lines(chart: dict[str, Any]) -> list[dict[str, Any]]:
    """Return the list of a chart's vertical lines."""
    colour = charts.COLOURS[3]
    usual = {
        "silent": True,
        "symbol": "none",
        "precision": -1,
        "lineStyle": {"color": colour, "type": "dotted", "width": 1.5},
        "label": {"color": colour, "fontWeight": "bold", "formatter": "{b}"},
        "data": [],
    }
    found: list[dict[str, Any]] = chart["series"][0].setdefault("markLine", usual)["data"]
    return found


def _add_rollbacks(chart: dict[str, Any], across: str, milestones: Milestones) -> Legend:
    """Draw a line at each rollback, and return their legend, newest first."""
    if not (rollbacks := milestones.rollbacks):
        return []
    # The label runs along the line, because a change of parameters often stands at the same place.
    look = {
        "name": "rollback",
        "lineStyle": {"color": "var(--bad)", "type": "solid"},
        "label": {"color": "var(--bad)", "position": "insideEndTop"},
    }
    _mark_lines(chart).extend(look | {"xAxis": x} for x in _places(chart, across, rollbacks))
    texts = [
        f"Rollback: version {each.version:,} continues from version {each.rolled_back_to:,}"
        for each in reversed(rollbacks)
    ]
    if more := milestones.num_rollbacks - len(rollbacks):
        texts.append(f"Not marked: {words.many(more, 'earlier rollback')}")
    return [("rollback", text) for text in texts]


def _add_changes(chart: dict[str, Any], across: str, milestones: Milestones) -> Legend:
    """Draw a numbered line at each change of parameters, and return their legend, newest first."""
    if not (changes := milestones.changes):
        return []
    first = milestones.num_changes - len(changes) + 1
    places = _places(chart, across, changes)
    width = max(*places, _width(chart))
    # Lines that stand close together share one label.
    groups: list[list[int]] = []
    for index, x in enumerate(places):
        if groups and abs(x - places[groups[-1][0]]) <= LABEL_GAP * width:
            groups[-1].append(index)
        else:
            groups.append([index])
    names = {g[0]: f"{first + g[0]}" + f"–{first + g[-1]}" * (len(g) > 1) for g in groups}
    _mark_lines(chart).extend({"xAxis": x, "name": names.get(i, " ")} for i, x in enumerate(places))
    legend = [
        ("change", f"Change {first + index}, from version {each.version:,}: {_change_text(each)}")
        for index, each in enumerate(changes)
    ]
    more = [("change", f"Not marked: {words.many(first - 1, 'earlier change')}")] * (first > 1)
    return legend[::-1] + more


def _change_text(change: ParameterChange) -> str:
    old, new = (parameter_values(each, None) for each in (change.before, change.after))

    def written(values: Values, name: str) -> str:
        text = value_text(values[name]) if name in values else "default"
        return text if len(text) <= VALUE_CHARACTERS else f"{text[: VALUE_CHARACTERS - 1]}…"

    texts = [f"{name} {written(old, name)} → {written(new, name)}" for name in old | new]
    return first_of(texts, NAMED_MAX)


def _near(axis: charts.Scale, values: Sequence[float], *, is_log: bool) -> tuple[float, float]:
    """Return the range within which a baseline can share the axis of a curve with these values."""
    low, high = min(values), max(values)
    if is_log:
        factor = min(high / low, 1e100) ** NEAR_SPANS  # A power raises an error if it overflows.
        return low / factor, high * factor
    low = low if axis["min"] is None else axis["min"]
    high = high if axis["max"] is None else axis["max"]
    room = NEAR_SPANS * (high - low) or math.inf  # A single value has no shape to lose.
    return low - room, high + room


def _is_minimised(metric: str, job: JobShown) -> bool:
    headline = job.headline
    return bool(headline and (headline.name, headline.direction) == (metric, "min"))


def _log_axis(values: Sequence[float]) -> dict[str, Any]:
    """Return the options of a logarithmic axis; empty: a linear one suits these values."""
    low, high = min(values), max(values)
    if not 0 < LOG_RATIO * low <= high:
        return {}
    # Powers of two fit more closely, but small ones have too many digits.
    base = 2 if low >= 1 / 16 and high <= 256 * low else 10
    least = float(base) ** math.floor(math.log(low, base))
    return {"type": "log", "logBase": base, "min": least, "max": None}


def _baseline(rows: Rows, metric: str) -> tuple[str, dict[int, float]]:
    """Return the name and the values by version of the task's baseline, else of version 0."""
    if name := baseline_of(metric, {name for row in rows for name in row.metrics}):
        own = (row for row in rows if charts.is_finite(row.metrics.get(name)))
        return name, {row.version: row.metrics[name] for row in own}
    first = rows[0]
    return INITIAL, {} if first.version else {row.version: first.metrics[metric] for row in rows}


def _mark(kind: str, point: Sequence[float]) -> dict[str, Any]:
    symbol, size, colour, distance = MARKS[kind]
    fill = {"color": colour, "borderColor": "var(--card)"}
    if distance is None:
        fill = {"color": "var(--card)", "borderColor": colour}
    return {
        "type": "scatter",
        "name": kind,
        "data": [point],
        "symbol": symbol,
        "symbolSize": size,
        "z": 4 if distance is None else 5,
        "tooltip": {"show": False},
        "itemStyle": fill | {"opacity": 1, "borderWidth": 1 if distance else 2},
        "labelLayout": {"hideOverlap": kind == "released"},
        "label": {"show": bool(distance), "formatter": kind, "position": "top"}
        | {"distance": distance, "color": colour}
        | {"fontWeight": "bold", "textBorderColor": "var(--card)", "textBorderWidth": 3},
    }


def verdict(job: JobShown) -> str:
    """Say whether the best version beats the task's baseline; empty: they cannot be compared."""
    headline, values = job.headline, means(None, job.unsaved_best) or job.best_metrics
    if not headline or headline.name not in values:
        return ""
    if (name := baseline_of(headline.name, values)) is None:
        return ""
    own, other = values[headline.name], values[name]
    is_better = own < other if headline.direction == "min" else own > other
    figures = f"{headline.name} is {number(own)} against {number(other)}"
    return f"The best version {'beats' if is_better else 'does not beat'} the baseline: {figures}."


class QualityPlot:
    """A metric's chart, with a legend that wraps on a phone and that screen readers can read."""

    def __init__(self, nothing: Sequence[str], classes: str = "") -> None:
        self._plot = charts.Plot(nothing, classes)
        self._legend = Region(_show_legend, "stack")

    def draw(self, label: str, chart: dict[str, Any], legend: Legend) -> None:
        """Draw what ``quality_chart`` has returned."""
        self._plot.draw(label, chart)
        self._legend.show(legend)


def _show_legend(legend: Legend) -> None:
    """Show the first few entries of each kind, and fold the others away."""
    seen, shown, folded = Counter[str](), Legend(), Legend()
    for entry in legend:
        seen[entry[0]] += 1
        (shown if seen[entry[0]] <= NAMED_MAX else folded).append(entry)
    _show_entries(shown)
    if folded:
        with tag("details"):
            tag("summary", "Earlier marks")
            _show_entries(folded)


def _show_entries(entries: Legend) -> None:
    with tag("ul", "", "row legend"):
        for kind, text in entries:
            with tag("li"):
                tag("span", "", f"key key-{kind}")
                tag("span", text)
