"""The chart that says whether a model is good: a metric, its baseline, and marks for the best and
the released versions.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping, Sequence
from typing import Any

from hetertrain_cloud.client import routes
from hetertrain_cloud.console import charts
from hetertrain_cloud.console.client import ApiClient
from hetertrain_cloud.console.elements import Region, tag
from hetertrain_cloud.schemas.jobs import JobShown, Measurement
from hetertrain_cloud.text.figure_text import number

Rows = Sequence[Measurement]
Legend = list[tuple[str, str]]
"""The kind and the text of each entry."""
BASELINE_WORDS = ("baseline", "naive", "persistence", "last_value")
"""A metric whose name is another's with one of these before or after it is that one's baseline."""
LOG_RATIO = 20
"""An error that spans this factor gets a logarithmic axis, on which late progress is visible."""
NEAR_SPANS = 2
"""A baseline more than this many heights of the curve away is not drawn: it would flatten it."""
MARKS = {
    "released": ("circle", 17, "var(--series-2)", 4),
    "best": ("diamond", 15, "var(--good)", 19),
}
"""Symbol, size, colour and the label's distance. Both marks stay visible on one version."""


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
    best = [] if job.best is None else [("best", job.best)]
    return [*(("released", version) for version in job.released), *best]


async def read_curve(api: ApiClient, job: JobShown, points: int) -> Rows:
    """Read about this many of a job's measurements, always with those of its marked versions."""
    thinned = routes.list_metrics(job.name, points=points)
    rows = {row.version: row for row in await api.send(thinned)}
    for version in {version for _, version in marked(job)} - rows.keys():
        one = routes.list_metrics(job.name, after=version - 1, limit=1)
        rows |= {row.version: row for row in await api.send(one)}
    return [rows[version] for version in sorted(rows)]


def quality_chart(
    rows: Rows, metric: str, across: str, job: JobShown
) -> tuple[dict[str, Any], Legend]:
    """Return a metric's chart and its legend; both are empty if it has no point."""
    drawn = {
        row.version: row.metrics
        for row in rows
        if metric in row.metrics and charts.POSITION[across](row) is not None
    }
    if not drawn:
        return {}, []
    name, baseline = _baseline(drawn, metric)
    visible = [drawn[version][metric] for _, version in marked(job) if version in drawn]
    alone, is_error = charts.metric_curve(rows, metric, across, visible), _is_minimised(metric, job)
    values = [y for each in alone["series"] for _, y in each["data"]]
    low, high = _near(alone["yAxis"], values, is_log=is_error and bool(_log_axis(values)))
    near = {version: value for version, value in baseline.items() if low <= value <= high}
    chart = charts.metric_curve(rows, metric, across, [*visible, *list(near.values())[-1:]])
    points = dict(zip(drawn, chart["series"][0]["data"], strict=True))
    axis = _log_axis([*values, *near.values()]) if is_error else {}
    chart["yAxis"] |= axis
    legend = [("metric", metric + " (log scale)" * bool(axis))]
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
    for kind, version in marked(job):
        value = number(drawn[version][metric]) if version in drawn else "not evaluated"
        legend.append((kind, f"{kind.capitalize()}: version {version:,} ({value})"))
        if version in drawn:
            chart["series"].append(_mark(kind, points[version]))
    chart["grid"] = chart["grid"] | {"top": 38, "right": 30}  # Room for the marks' labels.
    return chart, legend


def _near(axis: Mapping[str, Any], values: Sequence[float], *, is_log: bool) -> tuple[float, float]:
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


def _baseline(
    drawn: Mapping[int, Mapping[str, float]], metric: str
) -> tuple[str, dict[int, float]]:
    """Return the name and the values by version of the task's baseline, else of version 0."""
    if name := baseline_of(metric, {name for metrics in drawn.values() for name in metrics}):
        return name, {v: each[name] for v, each in drawn.items() if name in each}
    return "initial model", dict.fromkeys(drawn, drawn[0][metric]) if 0 in drawn else {}


def _mark(kind: str, point: Sequence[float]) -> dict[str, Any]:
    symbol, size, colour, distance = MARKS[kind]
    return {
        "type": "scatter",
        "name": kind,
        "data": [point],
        "symbol": symbol,
        "symbolSize": size,
        "z": 5,
        "itemStyle": {"color": colour, "opacity": 1, "borderColor": "var(--card)"},
        "label": {"show": True, "formatter": kind, "position": "top", "distance": distance}
        | {"color": colour}
        | {"fontWeight": "bold", "textBorderColor": "var(--card)", "textBorderWidth": 3},
    }


def verdict(job: JobShown) -> str:
    """Say whether the best version beats the task's baseline; empty: they cannot be compared."""
    headline, values = job.headline, job.best_metrics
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
        self._legend = Region(_show_legend, "row legend", "ul")

    def draw(self, rows: Rows, metric: str, across: str, job: JobShown) -> None:
        """Draw a job's metric over one of ``charts.ACROSS``."""
        chart, legend = quality_chart(rows, metric, across, job)
        self._plot.draw(f"{metric} of {job.name}", chart)
        self._legend.show(legend)


def _show_legend(legend: Legend) -> None:
    for kind, text in legend:
        with tag("li"):
            tag("span", "", f"key key-{kind}")
            tag("span", text)
