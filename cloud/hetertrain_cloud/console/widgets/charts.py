"""Charts of a job's history, and a map of nodes, as ECharts takes them."""

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import timedelta
from itertools import chain, cycle
from typing import Any

import nicegui
from nicegui.element import Element

from hetertrain_cloud.client.parsing import time_as_sent
from hetertrain_cloud.console.gate import STATIC
from hetertrain_cloud.console.widgets.elements import Region, empty
from hetertrain_cloud.schemas.fleet import SampleShown
from hetertrain_cloud.schemas.jobs import Measurement
from hetertrain_cloud.schemas.spread import Bin
from hetertrain_cloud.schemas.versions import Milestone
from hetertrain_cloud.text import figure_text

UNMEASURED = ("No measurement yet", "The first evaluated version appears here.")
COLOURS = tuple(f"var(--series-{number})" for number in range(1, 7))
Points = Sequence[tuple[float, float]]
Scale = Mapping[str, float | None]
"""The ``min`` and the ``max`` of an axis; None: as far as there are values."""
WHOLE: Scale = {"min": None, "max": None}
OFF_SCALE = "off the scale"
TIME, VERSION, BYTES = "elapsed_seconds", "version", "uplink_bytes"
ACROSS = {TIME: "time", VERSION: "version", BYTES: "data received"}
"""What metrics are drawn over: its key, and what it is called."""
POSITION: dict[str, Callable[[Measurement | Milestone], float | None]] = {
    TIME: lambda row: row.elapsed_seconds,
    VERSION: lambda row: row.version,
    BYTES: lambda row: row.uplink_bytes,
}
UNITS = {
    TIME: (("days", 86_400.0), ("hours", 3600.0), ("minutes", 60.0), ("seconds", 1.0)),
    BYTES: (("GB", 1e9), ("MB", 1e6), ("kB", 1e3)),
    VERSION: (("version", 1.0),),
}
"""The largest first; one is used where there are at least two of it."""
POINTS_MIN = 20
"""With fewer, none is an outlier."""
FAR_OFF = 2
"""An outlier is this many times as far away as most values are from each other."""
EARLY_POINTS, EARLY_SHARE = 3, 0.1
"""A curve's first points, which are of a hardly trained model, do not set its scale."""
MARK_GAP = 0.02
"""Of a chart's width, between the marks of points that are off its scale."""
KM_A_DEGREE = 111.2
"""Of latitude; of longitude, times the cosine of the latitude."""
MAP_RATIO = 2
"""The width of the map for its height, in the style sheet too."""
KM_MIN = 1.0
SQUARES = 8
_ESM = {"nicegui-echart": f"{nicegui.__path__[0]}/elements/echart/dist"}
_AXIS: dict[str, Any] = {
    "axisLine": {"lineStyle": {"color": "var(--line)"}, "onZero": False},
    "axisLabel": {"color": "var(--soft)"},
    "nameTextStyle": {"color": "var(--soft)"},
    "nameLocation": "middle",
    "nameGap": 28,
    "splitLine": {"lineStyle": {"color": "var(--line)"}},
}
_COMMON: dict[str, Any] = {
    "animation": False,
    "color": list(COLOURS),
    "grid": {"left": 4, "right": 16, "top": 10, "bottom": 22, "containLabel": True},
    "tooltip": {
        "trigger": "axis",
        "confine": True,  # The style sheet clips whatever leaves the chart.
        "backgroundColor": "var(--card)",
        "borderColor": "var(--line)",
        "textStyle": {"color": "var(--text)"},
    },
}


class Chart(Element, component=STATIC / "chart.js", esm=_ESM):
    """A chart; its colours are names of the style sheet, such as ``var(--accent)``."""

    def __init__(self, classes: str = "") -> None:
        super().__init__()
        self.props.update(label="", options={})
        self.classes(classes)

    def draw(self, label: str, options: dict[str, Any]) -> None:
        """Draw these options, if they are others; ``label`` says what is seen."""
        if (label, options) != (self.props["label"], self.props["options"]):
            self.props.update(label=label, options=options)


class Plot(Element):
    """A chart, and what stands in its place until ``draw`` and while that has nothing."""

    def __init__(self, nothing: Sequence[str], classes: str = "") -> None:
        super().__init__("div")
        with self:
            self._chart = Chart(classes)
            self._nothing = Region[Sequence[str]](lambda texts: texts and empty(*texts))
        self._why_empty = nothing
        self._nothing.show(("Loading …",))
        self._chart.set_visibility(False)

    def draw(self, label: str, options: dict[str, Any]) -> None:
        """Draw these options; none: nothing."""
        self._chart.set_visibility(bool(options))
        self._nothing.show(() if options else self._why_empty)
        if options:
            self._chart.draw(label, options)


def lines(
    curves: Mapping[str, Points], across: str = VERSION, scale: Scale | None = None
) -> dict[str, Any]:
    """Return a chart of curves by name, over one of ``ACROSS``.

    Its ``scale`` is ``ends(curves)`` unless one is given. Triangles mark the points beyond it.
    """
    last = max((x for x, _ in chain.from_iterable(curves.values())), default=0.0)
    units = UNITS[across]
    unit, size = next((each for each in units if last >= 2 * each[1]), units[-1])
    scale = ends(curves) if scale is None else scale
    series: list[dict[str, Any]] = [
        {
            "type": "line",
            "name": name,
            "data": [[float(f"{x / size:.6g}"), rounded(y)] for x, y in points],
            "showSymbol": len(points) < POINTS_MIN,
            "sampling": "lttb",
            "lineStyle": {"width": 2},
        }
        for name, points in curves.items()
    ]
    beyond = [
        _edge_marks(each["data"], scale, MARK_GAP * last / size) | {"color": colour}
        for each, colour in zip(series, cycle(COLOURS))
    ]
    return _COMMON | {
        "xAxis": _AXIS
        | {"type": "value", "name": unit, "max": "dataMax", "splitLine": {"show": False}}
        # The last value is seldom a round one.
        | {"axisLabel": _AXIS["axisLabel"] | {"showMaxLabel": False, "hideOverlap": True}},
        "yAxis": _AXIS | {"type": "value", "scale": True, **scale},
        "series": series + [each for each in beyond if each["data"]],
    }


def _edge_marks(points: Sequence[Sequence[float]], scale: Scale, gap: float) -> dict[str, Any]:
    data, marked = [], {True: -math.inf, False: -math.inf}
    for x, y in points:
        if (edge := clamped(y, scale)) != y and x >= marked[y > edge] + gap:
            marked[y > edge] = x
            data.append({"value": [x, edge], "symbolRotate": 0 if y > edge else 180})
    look = {"symbol": "triangle", "symbolSize": 11, "clip": False, "itemStyle": {"opacity": 1}}
    # The curve's own tooltip has the true value.
    return {"type": "scatter", "name": OFF_SCALE, "data": data, "tooltip": {"show": False}} | look


def clamped(value: float, scale: Scale) -> float:
    """Return a value, or the end of a scale that it lies beyond."""
    low, high = scale["min"], scale["max"]
    return min(value if low is None else max(value, low), math.inf if high is None else high)


def rounded(value: float) -> float:
    """Round as figures are written, so that a tooltip shows the same value."""
    return float(figure_text.number(value).replace(",", ""))


def ends(curves: Mapping[str, Points], visible: Sequence[float] = ()) -> Scale:
    """Return between which values to draw where a few are so far off that all others would be drawn
    as a flat line: from the 5th to the 95th percentile of each curve without its early points, and
    half as much again. A ``visible`` value is never an outlier.
    """
    every = [value for points in curves.values() for _, value in points]
    usual = [rounded(v) for v in (*visible, *chain.from_iterable(map(_usual, curves.values())))]
    low, high = min(usual, default=0.0), max(usual, default=0.0)
    span = high - low
    if not 1e-300 < span < 1e300:
        return WHOLE
    is_below, is_above = min(every) < low - FAR_OFF * span, max(every) > high + FAR_OFF * span
    step = round_up(span / 5)
    return {
        "min": float(f"{step * math.floor((low - span / 2) / step):.12g}") if is_below else None,
        "max": float(f"{step * math.ceil((high + span / 2) / step):.12g}") if is_above else None,
    }


def _usual(points: Points) -> list[float]:
    """Return the least and the greatest of a curve's usual values, if it has any."""
    num = len(points)
    early = max(min(EARLY_POINTS, num // 3), int(EARLY_SHARE * num), bool(num and not points[0][0]))
    values = sorted(value for _, value in points[early:])
    few = len(values) // 20 if num >= POINTS_MIN else 0
    return [values[few], values[-1 - few]] if values else []


def online_over(rows: Sequence[SampleShown], hours: float) -> dict[str, Any]:
    """Return a chart of how many nodes were online in the last hours; empty: nothing is known."""
    if not rows:
        return {}
    points = [[time_as_sent(each.at), each.online] for each in rows]
    first = rows[-1].at - timedelta(hours=hours)
    return _COMMON | {
        "xAxis": _AXIS | {"type": "time", "min": first.isoformat(), "splitLine": {"show": False}},
        "yAxis": _AXIS | {"type": "value", "minInterval": 1, "splitNumber": 2},
        "series": [
            {"type": "line", "name": "online", "data": points, "step": "end"}
            | {"showSymbol": len(points) < 2, "areaStyle": {"opacity": 0.12}}
        ],
    }


def over_time(
    times: Sequence[str],
    curves: Mapping[str, Sequence[float | None]],
    limits: Sequence[float | None],
) -> dict[str, Any]:
    """Return a chart of curves and a dashed limit at ISO 8601 times; empty if there are no times.

    None leaves a gap in a line.
    """
    if not times:
        return {}

    def line(name: str, values: Sequence[float | None]) -> dict[str, Any]:
        data = [[at, each and rounded(each)] for at, each in zip(times, values, strict=True)]
        return {"type": "line", "name": name, "data": data, "showSymbol": len(data) < POINTS_MIN}

    series = [line(name, values) for name, values in curves.items()]
    if any(each is not None for each in limits):
        dashed = {"color": "var(--soft)", "lineStyle": {"type": "dashed"}, "symbol": "none"}
        series.append(line("limit", limits) | dashed)
    labels = _AXIS["axisLabel"] | {"hideOverlap": True}
    return _COMMON | {
        "grid": _COMMON["grid"] | {"top": 36, "bottom": 4},
        "legend": {"type": "scroll", "top": 0, "textStyle": {"color": "var(--soft)"}},
        "xAxis": _AXIS | {"type": "time", "splitLine": {"show": False}, "axisLabel": labels},
        "yAxis": _AXIS | {"type": "value", "scale": True},
        "series": series,
    }


def bars(values: Mapping[str, float], across: str, name: str) -> dict[str, Any]:
    """Return a chart of bars of one kind, by what each stands for."""
    return _COMMON | {
        "xAxis": _AXIS | {"type": "category", "data": list(values), "name": across},
        "yAxis": _AXIS | {"type": "value", "minInterval": 1},
        "series": [{"type": "bar", "name": name, "data": list(values.values()), "barMaxWidth": 44}],
    }


def bar_groups(
    names: Sequence[str], series: Mapping[str, tuple[str, Sequence[float | None]]], title: str
) -> dict[str, Any]:
    """Return a chart with a group of labelled bars for each name.

    Args:
        names: what the groups stand for.
        series: by its name, the colour and the values of each kind of bar. None draws no bar.
        title: what the values are.
    """
    label = {"show": True, "position": "top", "color": "var(--text)"}
    drawn: list[dict[str, Any]] = [
        {"type": "bar", "name": name, "color": colour, "barMaxWidth": 64, "barGap": "8%"}
        | {"label": label, "labelLayout": {"hideOverlap": True}}
        | {"data": [each and rounded(each) for each in values]}
        for name, (colour, values) in series.items()
    ]
    return _bar_chart(names, drawn, "", {"name": title})


def histogram(
    bins: Sequence[Bin],
    across: str,
    kind_of: Callable[[Bin], tuple[str, str]],
    missing: tuple[str, int],
) -> dict[str, Any]:
    """Return a chart of vehicles by bin.

    Args:
        bins: lowest first.
        across: what the bins are of.
        kind_of: returns the name and the colour of a bin's bar.
        missing: a label and the number of the vehicles without a value, which get a red bar.
    """
    rows = [(_bin_text(each), kind_of(each), each.vehicles) for each in bins]
    if missing[1]:
        rows.append((missing[0], (missing[0], "var(--fill-bad)"), missing[1]))
    label = {"show": True, "position": "top", "color": "var(--soft)"}
    drawn: list[dict[str, Any]] = [
        {"type": "bar", "name": kind[0], "color": kind[1], "stack": "all", "barMaxWidth": 64}
        | {"barCategoryGap": "8%", "label": label, "labelLayout": {"hideOverlap": True}}
        | {"data": [num if own == kind and num else None for _, own, num in rows]}
        for kind in dict.fromkeys(kind for _, kind, _ in rows)
    ]
    names = [name for name, _, _ in rows]
    chart = _bar_chart(names, drawn, across, {"name": "vehicles", "minInterval": 1})
    return chart | {"tooltip": chart["tooltip"] | {"trigger": "item"}}


def _bin_text(found: Bin) -> str:
    if found.start is None:
        return f"below\n{found.end:,.6g}"
    return f"{found.start:,.6g}\n" + ("or more" if found.end is None else f"to {found.end:,.6g}")


def _bar_chart(
    names: Sequence[str], series: list[dict[str, Any]], across: str, axis: Mapping[str, object]
) -> dict[str, Any]:
    labels = _AXIS["axisLabel"] | {"hideOverlap": True, "interval": 0}
    labels |= {"fontSize": 11, "lineHeight": 14}
    title: dict[str, object] = {"nameLocation": "end", "nameGap": 18}
    title |= {"nameTextStyle": _AXIS["nameTextStyle"] | {"align": "left"}}
    return _COMMON | {
        "grid": _COMMON["grid"] | {"top": 56 if series[1:] else 36, "bottom": 30 if across else 4},
        "legend": {"show": len(series) > 1, "type": "scroll", "top": 0}
        | {"textStyle": {"color": "var(--soft)"}},
        "xAxis": _AXIS
        | {"type": "category", "data": list(names), "name": across, "nameGap": 46}
        | {"axisLabel": labels, "splitLine": {"show": False}},
        "yAxis": _AXIS | {"type": "value", "minInterval": None} | title | dict(axis),
        "series": series,
    }


@dataclass(frozen=True, slots=True)
class MapFrame:
    """The part of the world that a map shows: its middle in degrees, and its width."""

    east: float = 0.0
    north: float = 0.0
    km: float = 0.0

    @classmethod
    def around(cls, places: Sequence[tuple[float, float]]) -> MapFrame:
        """Return a frame that has all of some places (degrees east and north), with a margin."""
        east, north = ([place[axis] for place in places] for axis in (0, 1))
        middle = cls((min(east) + max(east)) / 2, (min(north) + max(north)) / 2)
        width = (max(east) - min(east)) * middle.km_a_degree
        height = (max(north) - min(north)) * KM_A_DEGREE
        return replace(middle, km=1.25 * max(width, height * MAP_RATIO, KM_MIN))

    @property
    def km_a_degree(self) -> float:
        """How wide a degree of longitude is here."""
        return KM_A_DEGREE * max(0.01, math.cos(math.radians(self.north)))

    def has_all(self, places: Sequence[tuple[float, float]]) -> bool:
        """Tell whether all places are on the map."""
        across, down = self.east_west(0), self.north_south(0)
        return all(
            across["min"] < east < across["max"] and down["min"] < north < down["max"]
            for east, north in places
        )

    def east_west(self, square_km: float) -> dict[str, float]:
        """Return the axis of longitude, with a line every so many kilometres."""
        half = self.km / 2 / self.km_a_degree
        interval = square_km / self.km_a_degree
        return {"min": self.east - half, "max": self.east + half, "interval": interval}

    def north_south(self, square_km: float) -> dict[str, float]:
        """Return the axis of latitude, with a line every so many kilometres."""
        half = self.km / 2 / MAP_RATIO / KM_A_DEGREE
        interval = square_km / KM_A_DEGREE
        return {"min": self.north - half, "max": self.north + half, "interval": interval}


class NodeMap(Chart):
    """A map without tiles: a net of squares of some kilometres, and nodes that lead to their pages.

    It stays as it is while all nodes are on it, so that it does not move with them.
    """

    def __init__(self) -> None:
        super().__init__("map")
        self._frame = MapFrame()

    def show(self, groups: Mapping[str, tuple[str, Sequence[dict[str, Any]]]]) -> float:
        """Show nodes by what they have in common, with its colour. Return the width of a square in
        kilometres.
        """
        places = [each["value"] for _, nodes in groups.values() for each in nodes]
        if not self._frame.has_all(places):
            self._frame = MapFrame.around(places)
        square = round_up(self._frame.km / SQUARES)
        hidden = {"axisLine": {"show": False}, "axisTick": {"show": False}}
        axis = _AXIS | hidden | {"type": "value", "axisLabel": {"show": False}}
        self.draw(
            "map of the nodes",
            _COMMON
            | {
                "grid": {"left": 0, "right": 0, "top": 0, "bottom": 0},
                "tooltip": _COMMON["tooltip"] | {"trigger": "item"},
                "xAxis": axis | self._frame.east_west(square),
                "yAxis": axis | self._frame.north_south(square),
                "dataZoom": [
                    {"type": "inside", "xAxisIndex": 0},
                    {"type": "inside", "yAxisIndex": 0},
                ],
                "series": [
                    {
                        "type": "scatter",
                        "name": name,
                        "symbolSize": 11,
                        "itemStyle": {"color": colour},
                        "label": {"show": True, "position": "right", "formatter": "{b}"}
                        | {"color": "var(--soft)"},
                        "labelLayout": {"hideOverlap": True},
                        "data": list(nodes),
                    }
                    for name, (colour, nodes) in groups.items()
                ],
            },
        )
        return square


def round_up(value: float) -> float:
    """Return the next 1, 2 or 5 of its power of ten."""
    power = 10.0 ** math.floor(math.log10(value))
    return next(each * power for each in (1, 2, 5, 10) if each * power >= value)


def by_metric(rows: Sequence[Measurement], across: str = VERSION) -> dict[str, Points]:
    """Return each metric's points over one of ``ACROSS``, where measurements have a finite one."""
    names = dict.fromkeys(name for row in rows for name in row.metrics)
    return {
        name: [
            (x, row.metrics[name])
            for row in rows
            if is_finite(row.metrics.get(name)) and (x := POSITION[across](row)) is not None
        ]
        for name in names
    }


def is_finite(value: float | None) -> bool:
    """Tell whether a metric's value can be drawn. JSON has null for NaN and for infinity."""
    return value is not None and math.isfinite(value)
