"""The report of a run: plots that a person looks at first, tables after, in one HTML file without
external parts.
"""

from collections import defaultdict
from collections.abc import Iterator, Mapping
from contextlib import AbstractContextManager
from dataclasses import dataclass, field, replace
from functools import partial
from html import escape
from itertools import cycle, groupby
from math import inf, isfinite, nan
from pathlib import Path
from typing import Any

from hetertrain_cloud.forecast.schedule import DAY_SECONDS, time_unit
from hetertrain_core.base.text import duration
from hetertrain_core.evaluation.evaluation import (
    Headline,
    Result,
    Summary,
    check_direction,
    choose_headline,
)
from hetertrain_core.learning.metrics import EXAMPLES
from hetertrain_core.protocol.messages import NodeState
from hetertrain_core.storage.outputs import check_entries, replacing
from hetertrain_lab.page import (
    BLUE,
    COLOURS,
    GREEN,
    GREY,
    ORANGE,
    Rows,
    draw,
    image,
    is_page,
    section,
    write_page,
)
from hetertrain_lab.reports.live import human_bytes
from hetertrain_lab.reports.overview import Overview, ReportPart
from hetertrain_lab.sim.learning.step_log import TrainingCurves

LEVELS = (0.9, 0.95)
"""Shares of the way from the fleet's first value to its best."""
LOG_SCALE_RATIO = 30
"""Values whose sizes are further apart get a logarithmic axis."""
FEW_POINTS = 30
"""A curve of fewer evaluations shows each of them."""
HOUR_SECONDS = 3600.0
REPORT_FILES = ("report.html", "metric.png", "training.png", "bytes.png", "lag.png")
POOLED = "pooled"
"""The reference that was trained on all vehicles' data."""
ALONE_OWN, ALONE_ALL = "alone, on its own data", "alone, on all data"
BEST = "best"
SELECTION_NOTE = (
    "Each side counts with its last averaged model, which no held-out data has chosen. A row "
    f'"{BEST}" has the models that this data has chosen, which can flatter them. The saved model '
    "is the fleet's best."
)

Curve = tuple[tuple[float, float], ...]
"""A metric over time: (seconds since training began, value)."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Run:
    """What one fleet did."""

    label: str
    curve: Curve = ()
    final: dict[str, float] = field(default_factory=dict)
    """All metrics of the last version, or in a report's ``best``, of the best one."""
    summary: Summary | None = None
    """What ``final`` rests on."""
    seconds: float = 0.0
    versions: int = 0
    updates_by_lag: dict[int, int] = field(default_factory=dict)
    vehicles: tuple[NodeState, ...] = ()

    @property
    def steps(self) -> int:
        """The training steps of all vehicles."""
        return sum(vehicle.steps for vehicle in self.vehicles)

    @property
    def bytes_up(self) -> int:
        """What the vehicles sent."""
        return sum(vehicle.bytes_up for vehicle in self.vehicles)

    @property
    def bytes_down(self) -> int:
        """What the vehicles received."""
        return sum(vehicle.bytes_down for vehicle in self.vehicles)


@dataclass(frozen=True, slots=True)
class Lead:
    """A table, its notes and a plot that open a report. The plot is saved as ``metric.png``."""

    table: Rows
    notes: tuple[str, ...]
    png: bytes

    def part(self) -> ReportPart:
        """Return the table and its notes."""
        return ReportPart(self.table, self.notes)


@dataclass(frozen=True, slots=True, kw_only=True)
class RunReport:
    """All that is shown."""

    title: str
    settings: dict[str, str | int | float]
    runs: tuple[Run, ...]
    """The fleet's, and the baseline's where there is one."""
    references: dict[str, dict[str, float]] = field(default_factory=dict)
    """Metrics of models that were trained on one vehicle's data only, by vehicle, and on all."""
    dense_bytes_per_update: int
    notes: tuple[str, ...] = ()
    slowed_by: str = ""
    """How the machine held the fleet back, for people; empty: it did not."""
    headline: Headline | None = None
    """None: it is derived from the fleet's metrics."""
    own: dict[str, dict[str, float]] = field(default_factory=dict)
    """By vehicle, the metrics of its lone model on its own held-out data."""
    summaries: dict[str, Summary] = field(default_factory=dict)
    """Of ``POOLED``, of ``ALONE_OWN``, and of each vehicle's lone model on all held-out data."""
    names: Mapping[str, str] = field(default_factory=dict)
    """What the user's table calls the vehicles, by node id."""
    warnings: tuple[str, ...] = ()
    lead: Lead | None = None
    unmixed: str = ""
    """Why each batch of the pooled model came from one vehicle; empty if they were mixed."""
    fleet_by_vehicle: Mapping[str, float | None] = field(default_factory=dict)
    """By vehicle, the headline metric of the fleet's model on its own held-out data."""
    advice: tuple[str, ...] = ()
    """What the figures mean, and what to try next."""
    parts: tuple[ReportPart, ...] = ()
    training: Mapping[str, TrainingCurves] = field(default_factory=dict)
    """The loss and the learning rate of the fleet, or of each compared value, by label."""
    sample: Run | None = None
    """The run that has simulated messages and traffic, if the fleet's run has not."""
    subject: str = ""
    """Whose results these are, such as ``300 vehicles``."""
    ranks: bool = True
    """Whether the run is long enough to call one model better than another."""
    stopped_early: frozenset[str] = frozenset()
    """The references that made fewer steps than planned."""
    held_out: str = ""
    """The one data set that scored every model; empty: each figure names its own basis."""
    best: RunReport | None = None
    """The same figures for the model that the held-out data has chosen of each run and reference,
    in place of its last."""

    @property
    def goal(self) -> Headline:
        """The headline, given or derived."""
        if self.headline is not None:
            return self.headline
        results = [Result(node="fleet", metrics=self.runs[0].final)]
        check_direction(results)
        return choose_headline(results) or Headline("metric", "max")  # There is nothing to rank.

    @property
    def metric(self) -> str:
        """The name of the headline metric."""
        return self.goal.name

    def alone(self, node: str) -> float | None:
        """Return the headline metric that a vehicle reaches alone."""
        return self.references.get(node, {}).get(self.metric)

    @property
    def alone_mean(self) -> float | None:
        """The mean over vehicles of what each reaches alone."""
        return self.figures(self.metric)[ALONE_ALL][0]

    def figures(self, metric: str) -> dict[str, tuple[float | None, str]]:
        """Return a metric's value and what it rests on, for each run and kind of reference."""

        def basis(summary: Summary | None) -> str:
            return "" if summary is None else self.held_out or summary.basis(metric)

        found = {run.label: (run.final.get(metric), basis(run.summary)) for run in self.runs}
        values = {name: each[metric] for name, each in self.references.items() if metric in each}
        unmixed = "; batches not mixed" * bool(self.unmixed)
        found[POOLED] = (values.pop(POOLED, None), basis(self.summaries.get(POOLED)) + unmixed)
        if (own := self.summaries.get(ALONE_OWN)) is not None:
            found[ALONE_OWN] = (own.metrics.get(metric), basis(own))
        found[ALONE_ALL] = (None, "")
        if values:
            bases = " or ".join(sorted({basis(self.summaries.get(name)) for name in values}))
            word = ", each" if bases.startswith("pooled") else " on"
            text = f"mean of {len(values)} models" + (bases and f"{word} {bases}")
            found[ALONE_ALL] = (sum(values.values()) / len(values), text)
        return found


def evaluation_warnings(
    headline: Headline | None,
    summary: Summary | None,
    names: Mapping[str, str],
    *,
    is_private: bool = False,
) -> list[str]:
    """Say why a mean may be wrong, and which nodes lack a value."""
    found = []
    if headline is not None and summary is not None:
        found += summary.averaging_warnings(is_private=is_private)
    if summary is not None and summary.num_problems:
        text = by_reason(summary.problems, names)
        if more := summary.num_problems - len(summary.problems):
            text += f"; and {more} more"
        effect = "evaluated other models than the job's" if summary.differing else "lack a value"
        found.append(f"{summary.num_problems} of {summary.answered} nodes {effect}: {text}")
    return found


def by_reason(reasons: Mapping[str, str], names: Mapping[str, str]) -> str:
    """List nodes by their names, with each reason once."""
    nodes = defaultdict(list)
    for node, reason in reasons.items():
        nodes[reason].append(names.get(node, node))
    return "; ".join(f"{', '.join(named)}: {reason}" for reason, named in nodes.items())


def seconds_to(curve: Curve, level: float) -> float | None:
    """Return when the metric first reached ``level`` and held it; None: never.

    It holds where the mean with the next two evaluations, as far as there are any, is not
    below: one lucky evaluation does not count, and a scheme with few versions need not wait.
    """
    for index, (seconds, value) in enumerate(curve):
        window = [value for _, value in curve[index : index + 3]]
        if value >= level and sum(window) / len(window) >= level:
            return seconds
    return None


def check_report_files(directory: Path) -> None:
    """Raise a ``SettingsError`` if a report there would replace a file of the user's."""
    check_entries(directory, REPORT_FILES, _is_of_report)


def _is_of_report(path: Path) -> bool:
    return is_page(path.with_name("report.html"))


def replacing_report(directory: Path) -> AbstractContextManager[None]:
    """Clear an earlier report, and record what the ``with`` block writes in its place."""
    return replacing(directory, REPORT_FILES, _is_of_report)


def write_report(report: RunReport, directory: Path) -> Path:
    """Write PNG files and ``report.html`` into ``directory``; return the latter's path."""
    with replacing_report(directory):
        return _write_report(report, directory)


def _write_report(report: RunReport, directory: Path) -> Path:
    messages = report if report.sample is None else replace(report, runs=(report.sample,))
    fleet = messages.runs[0]
    pictures = _main_plots(report) | {
        "bytes": draw(partial(_draw_bytes, report=messages), (4.2, 3.4)),
        "lag": draw(partial(draw_staleness, lags=fleet.updates_by_lag), (4.2, 3.4)),
    }
    for name, png in pictures.items():
        (directory / f"{name}.png").write_bytes(png)
    plots = image(_metric_plot(report) if report.lead else pictures["metric"], "metric over time")
    if "training" in pictures:
        plots += image(pictures["training"], "training loss and learning rate")
    tiles = [
        (format_number(value), f"{report.metric}, {label}{_beside(report, label)}", basis)
        for label, (value, basis) in report.figures(report.metric).items()
    ]
    divider = ""
    if report.sample is None:
        tiles.append(
            (human_bytes(fleet.bytes_up), "sent by vehicles", f"{fleet.versions} versions")
        )
    else:
        divider = (
            f"<section><h2>The sample's own run</h2><p>The figures below belong to the "
            f"{len(fleet.vehicles)} vehicles of the sample, with every message simulated. They "
            f"reached {escape(report.metric)} {format_number(fleet.final.get(report.metric))} in "
            f"{duration(fleet.seconds)}.</p></section>"
        )
    figures = "".join(
        "<div><b>{}</b>{}<br><small>{}</small></div>".format(*map(escape, t)) for t in tiles
    )
    settings = [(name, str(value)) for name, value in report.settings.items()]
    tables = (
        _speed(messages),
        _vehicles(messages),
        ("Settings", ("setting", "value"), settings),
    )
    notes = "".join(f"<p>{escape(note)}</p>" for note in report.notes)
    parts = [
        f"<h1>{escape(report.title)}</h1><p>Heter-Train run report</p>",
        *_lead_sections(report.lead),
        f'<section class="figures">{figures}</section>',
        *(f"<section>{escape(text)}</section>" for text in (*_warnings(report), *_advice(report))),
        f"<section>{plots}</section>",
        section(_outcome(report), _selection_notes(report)),
        *(section(p.table, p.notes + p.method) for p in (*_by_vehicle(report), *report.parts)),
        divider,
        f'<section class="pair">{image(pictures["bytes"], "traffic by bandwidth class")}'
        f"{image(pictures['lag'], 'staleness of updates')}</section>",
        *map(section, tables),
        f"<section><h2>How to read this</h2>{notes}</section>",
    ]
    path = directory / "report.html"
    write_page(path, report.title, parts)
    return path


def _lead_sections(lead: Lead | None) -> list[str]:
    if lead is None:
        return []
    notes = "".join(f"<p>{escape(note)}</p>" for note in lead.notes)
    return [section(lead.table), f"<section>{image(lead.png, lead.table[0])}{notes}</section>"]


def _draw_metric(axes: Any, report: RunReport) -> None:
    figures, shown = report.figures(report.metric), []
    unit, unit_seconds = plot_unit(report.runs[0].seconds)
    for run, colour in zip(report.runs, (BLUE, ORANGE), strict=False):
        points = [(at / unit_seconds, value) for at, value in run.curve if isfinite(value)]
        shown += [value for _, value in points]
        final = format_number(run.final.get(report.metric))
        label = f"{run.label} {final}{_beside(report, run.label)}"
        marker = "o" if len(points) < FEW_POINTS else ""
        lines = [[point[axis] for point in points] for axis in (0, 1)]
        axes.plot(*lines, color=colour, linewidth=2, marker=marker, ms=5, label=label)
    for name, colour, style in (
        (POOLED, GREEN, "--"),
        (ALONE_OWN, GREY, ":"),
        (ALONE_ALL, GREY, "--"),
    ):
        value, _ = figures.get(name, (None, ""))
        if value is not None and isfinite(value):
            shown.append(value)
            label = f"{name} {format_number(value)}{_beside(report, name)}"
            axes.axhline(value, color=colour, linestyle=style, linewidth=1.5, label=label)
    scale_axis(axes, shown)
    axes.set_xlim(0, None)
    axes.set_xlabel(f"{unit} since training began")
    axes.set_title(f"{report.metric} on held-out data ({_better(report)})", parse_math=False)
    axes.legend(frameon=False, loc="center left", bbox_to_anchor=(1.0, 0.5))


def _beside(report: RunReport, label: str) -> str:
    """Return the words that put the best model's headline metric beside a last model's."""
    if report.best is None:
        return ""
    value, _ = report.best.figures(report.metric).get(label, (None, ""))
    return f" ({BEST} {format_number(value)})"


def scale_axis(axes: Any, values: list[float]) -> None:
    """Fit the y axis to values, so that a large first error does not flatten the rest."""
    sizes = sorted(map(abs, values))
    if sizes and 0 < LOG_SCALE_RATIO * (typical := sizes[len(sizes) // 2]) < sizes[-1]:
        if min(values) > 0:
            axes.set_yscale("log")
        else:
            axes.set_yscale("symlog", linthresh=typical)
    axes.autoscale(axis="y")


def _draw_bytes(axes: Any, report: RunReport) -> None:
    sums: dict[str, dict[str, int]] = defaultdict(lambda: defaultdict(int))
    for vehicle in report.runs[0].vehicles:
        sums["up, uncompressed"][vehicle.tier] += vehicle.updates * report.dense_bytes_per_update
        sums["up"][vehicle.tier] += vehicle.bytes_up
        sums["down"][vehicle.tier] += vehicle.bytes_down
    tiers = sorted(sums["up"])
    bars = {"up, uncompressed": (-0.2, "#dfe6ee"), "up": (-0.2, BLUE), "down": (0.2, ORANGE)}
    for label, (shift, colour) in bars.items():
        places = [place + shift for place in range(len(tiers))]
        axes.bar(places, [sums[label][tier] for tier in tiers], 0.36, color=colour, label=label)
    axes.set_xticks(range(len(tiers)), tiers)
    sizes = [size for by_tier in sums.values() for size in by_tier.values() if size > 0]
    if sizes:
        axes.set_yscale("log")
        axes.set_ylim(min(sizes) / 3, max(sizes) * 1.5)
        is_narrow = max(sizes) < LOG_SCALE_RATIO * min(sizes)
        axes.yaxis.get_major_locator().set_params(subs=(1, 2, 5) if is_narrow else (1,))
        axes.yaxis.set_minor_formatter("")
    axes.yaxis.set_major_formatter(lambda value, _: human_bytes(int(value)))
    axes.grid(visible=False, axis="x")
    axes.set_title("Traffic by bandwidth class", pad=26)
    axes.set_xlabel("bandwidth class of the vehicle's link (log scale)")
    axes.legend(frameon=False, fontsize=8.5, ncols=3, loc="lower left", bbox_to_anchor=(0, 0.98))


def draw_staleness(axes: Any, lags: dict[int, int]) -> None:
    """Draw how many versions behind updates were."""
    axes.bar(list(lags), list(lags.values()), 0.85, color=BLUE)
    axes.set_xlabel("staleness (versions behind when merged)")
    axes.set_ylabel("updates")
    axes.set_title("Staleness of updates")
    axes.xaxis.get_major_locator().set_params(integer=True)
    axes.grid(visible=False, axis="x")


def draw_training(runs: Mapping[str, TrainingCurves], unit: tuple[str, float]) -> bytes:
    """Plot the loss and the learning rate of runs, by label. ``unit`` is as from ``plot_unit``."""

    def paint(both: Any) -> None:
        for axes, name in zip(both, ("loss", "learning_rate"), strict=True):
            shown: list[float] = []
            for (label, run), colour in zip(runs.items(), cycle(COLOURS)):
                values = [value for _, value in getattr(run, name)]
                times = [at / unit[1] for at, _ in getattr(run, name)]
                axes.plot(times, values, color=colour, linewidth=1.6, label=f" {label:.24}")
                shown += values
            scale_axis(axes, shown)
            axes.set_xlim(0, None)
            axes.set_xlabel(f"{unit[0]} since training began")
        both[0].set_title("Training loss")
        both[1].set_title("Learning rate")
        if both[1].get_yscale() == "linear":
            both[1].set_ylim(0, 1.1 * max(shown, default=0) or 1)
        for text in both[0].legend(frameon=False).get_texts() if len(runs) > 1 else ():
            text.set_parse_math(False)

    return draw(paint, (8.6, 3.0), columns=2)


def overview(report: RunReport) -> Overview:
    """Return a trial's results, without its methods and its vehicles."""
    lead = [] if report.lead is None else [report.lead.part()]
    parts = [*lead, outcome_part(report), *report.parts]
    return Overview(parts, _warnings(report), partial(_main_plots, report))


def outcome_part(report: RunReport) -> ReportPart:
    """Return the comparison of the fleet with its baselines, and what it means."""
    counts = tuple(note for part in _by_vehicle(report) for note in part.notes)
    return ReportPart(_outcome(report), _selection_notes(report) + report.advice + counts)


def outcome_line(report: RunReport) -> str:
    """Return the headline metric of the fleet and its baselines in one line."""
    figures = report.figures(report.metric).items()
    texts = (f"{name} {format_number(v)}{_beside(report, name)}" for name, (v, _) in figures)
    return f"{report.metric}: {'; '.join(texts)}"


def _selection_notes(report: RunReport) -> tuple[str, ...]:
    return () if report.best is None else (SELECTION_NOTE,)


def _main_plots(report: RunReport) -> dict[str, bytes]:
    plots = {"metric": _metric_plot(report) if report.lead is None else report.lead.png}
    if ends := [each.loss[-1][0] for each in report.training.values() if each.loss]:
        plots["training"] = draw_training(report.training, plot_unit(max(ends)))
    return plots


def _metric_plot(report: RunReport) -> bytes:
    return draw(partial(_draw_metric, report=report), (8.6, 3.9))


def plot_unit(seconds: float) -> tuple[str, float]:
    """Return the unit in which to show a run of this length, and its seconds."""
    is_hours = HOUR_SECONDS <= seconds < DAY_SECONDS
    return ("hours", HOUR_SECONDS) if is_hours else time_unit(seconds)


def _advice(report: RunReport) -> tuple[str, ...]:
    unmixed = (
        f"Each pooled batch comes from one vehicle, because {report.unmixed}. Collected data could "
        "give a better model than this one, above all with BatchNorm."
    )
    return (unmixed,) * bool(report.unmixed) + report.advice


def _by_vehicle(report: RunReport) -> list[ReportPart]:
    """Set the fleet's model beside each vehicle's own, beginning with those that gain least."""
    leads = _leads(report) if report.ranks else {}

    def cells(node: str) -> Iterator[str]:
        yield format_number(report.fleet_by_vehicle[node])
        yield format_number(report.own.get(node, {}).get(report.metric))
        yield "–" if not (lead := leads.get(node)) else "the fleet" if lead > 0 else "alone"

    rows = sorted(
        (leads.get(node, -inf), (report.names.get(node, node), *cells(node)))
        for node in report.fleet_by_vehicle
    )
    header = ("vehicle", "the fleet's model", "alone", "better")
    table = (f"{report.metric} on each vehicle's own data", header, [row for _, row in rows])
    note = (
        "On a vehicle's own data, the fleet's model beats training alone on "
        f"{sum(x > 0 for x in leads.values())} of {len(leads)} vehicles, and is worse on "
        f"{sum(x < 0 for x in leads.values())}."
    )
    return [ReportPart(table, (note,) * bool(leads))] * bool(rows)


def _leads(report: RunReport) -> dict[str, float]:
    """Return by how much the fleet's model beats each vehicle's own, where both have a value."""
    score = report.goal.score
    return {
        node: score(fleet) - score(alone)
        for node, fleet in report.fleet_by_vehicle.items()
        if fleet is not None and (alone := report.own.get(node, {}).get(report.metric)) is not None
    }


def _warnings(report: RunReport) -> list[str]:
    return [text for text in (*report.warnings, report.slowed_by) if text]


def _better(report: RunReport) -> str:
    return f"{'lower' if report.goal.direction == 'min' else 'higher'} is better"


def _outcome(report: RunReport) -> Rows:
    """Compare what was learnt; a row says what the figures above it rest on."""
    rows: list[tuple[str, ...]] = []
    fleet, lines = (report.best or report).runs[0], []  # The last model may lack a value.
    for name in fleet.final:
        is_count = name == EXAMPLES != report.metric
        if is_count and fleet.summary is not None and fleet.summary.is_held_out:
            continue  # The vehicles' mean count; each basis has their sum.
        lines.append((name, shown := report.figures(name)))
        if report.best is not None and not is_count:
            best = report.best.figures(name)
            lines.append((BEST, {label: best.get(label, (None, "")) for label in shown}))
    for bases, group in groupby(lines, lambda line: [basis for _, basis in line[1].values()]):
        rows += [(name, *(format_number(v) for v, _ in each.values())) for name, each in group]
        rows.append(("basis", *bases))
    unit, unit_seconds = plot_unit(report.runs[0].seconds)
    length = f"{_whole_or_small(report.runs[0].seconds / unit_seconds)} {unit[0]}"
    start = f"{report.subject}: models" if report.subject else "Models"
    title = f"{start} after {length}, by {report.metric} ({_better(report)})"
    return title, ("held out", *report.figures(report.metric)), rows


def _speed(report: RunReport) -> Rows:
    rows, score = [], report.goal.score
    unit, unit_seconds = plot_unit(report.runs[0].seconds)
    curves = [tuple((at, score(value)) for at, value in run.curve) for run in report.runs]
    scores = [value for _, value in curves[0] if isfinite(value)]
    # Nodes vote on the best version, so it need not be at the top of the curve.
    best = score((report.best or report).runs[0].final.get(report.metric, nan))
    gain = max(best - scores[0], 0.0) if scores and isfinite(best) else 0.0
    for share in LEVELS if gain else ():
        level = scores[0] + share * gain
        times = [seconds_to(curve, level) for curve in curves]
        shown = ["not reached" if time is None else f"{time / unit_seconds:.1f}" for time in times]
        if len(times) > 1 and times[0] and times[-1]:
            shown[0] += f" ({times[-1] / times[0]:.1f} × as fast)"
        name = f"{unit} to {report.metric} {format_number(score(level))} ({share:.0%} of the gain)"
        rows.append((name, *shown))
    figures = {
        "versions": [str(run.versions) for run in report.runs],
        "updates": [str(sum(run.updates_by_lag.values())) for run in report.runs],
        "uploaded": [human_bytes(run.bytes_up) for run in report.runs],
        "downloaded": [human_bytes(run.bytes_down) for run in report.runs],
    }
    rows += [(name, *values) for name, values in figures.items()]
    return "Training time and traffic", ("", *(run.label for run in report.runs)), rows


def _vehicles(report: RunReport) -> Rows:
    header = (
        "vehicle",
        "data",
        "connected to",
        "bandwidth class",
        "ms/step",
        "steps",
        "updates",
        "up",
        "down",
    )
    rows = [
        (
            report.names.get(vehicle.node, vehicle.node),
            vehicle.label,
            vehicle.cell,
            vehicle.tier,
            _whole_or_small(vehicle.step_seconds * 1000),
            str(vehicle.steps),
            str(vehicle.updates),
            human_bytes(vehicle.bytes_up),
            human_bytes(vehicle.bytes_down),
            format_number(report.alone(vehicle.node)),
            *(
                [format_number(report.own.get(vehicle.node, {}).get(report.metric))]
                if report.own
                else []
            ),
        )
        for vehicle in report.runs[0].vehicles
    ]
    alone = ("on all data", "on its own data") if report.own else ("on all data",)
    return f"Vehicles, and the {report.metric} of each when trained alone", (*header, *alone), rows


def _whole_or_small(value: float) -> str:
    return f"{value:.0f}" if value >= 1 else f"{value:.2g}"


def format_number(value: float | None) -> str:
    """Write a metric of any size with at least three significant digits."""
    if value is None:
        return "–"
    return f"{value:.3f}" if 0.1 <= abs(value) < 1e6 else f"{value:.3g}"
