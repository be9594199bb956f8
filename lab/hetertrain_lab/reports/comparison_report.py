"""The table and the plot of ``hetertrain try --compare``."""

from dataclasses import asdict, dataclass, field, replace
from enum import StrEnum
from typing import Any

from hetertrain_cloud.forecast.costs import Span, rounded
from hetertrain_core.evaluation.evaluation import Headline
from hetertrain_lab.page import COLOURS, Rows, draw
from hetertrain_lab.reports.report import LOG_SCALE_RATIO, Curve, Lead, format_number, plot_unit
from hetertrain_lab.sim.learning.step_log import TrainingCurves

MARKERS = "osD^v"
LABEL_LENGTH_MAX = 24


class RunStatus(StrEnum):
    """How the run of one value went. Only a value that has ``TRAINED`` can be the best."""

    TRAINED = "trained"
    STALLED = "stalled"
    DIVERGED = "diverged"
    FAILED = "failed"
    INCOMPARABLE = "incomparable"
    TOO_SHORT = "too short"
    UNKNOWN = "unknown"


@dataclass(frozen=True, slots=True, kw_only=True)
class SizeFigures:
    """What a comparison of fleet sizes adds to a row."""

    days: Span | None
    level: float | None
    """The headline metric after these days."""
    first_month_megabytes: Span
    data: str
    """Whose data the vehicles have."""
    repeats_data: bool
    simulated: str
    """What was simulated, such as ``2 days of trips``."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ComparedValue:
    """The result of one compared value. A run that ended with an error has no figures."""

    value: str
    status: RunStatus
    reason: str = ""
    """Why the value cannot be the best, or empty if it can."""
    figure: float | None = None
    """The headline metric of the best version."""
    last: float | None = None
    """The headline metric of the last version."""
    num_clamped: int | None = None
    refused: dict[str, int] | None = None
    curve: Curve = ()
    warnings: tuple[str, ...] = ()
    training: TrainingCurves = field(default_factory=TrainingCurves)
    size: SizeFigures | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class ValueComparison:
    """The results of several values of one parameter, in the order that the user gave."""

    parameter: str
    headline: Headline = field(default_factory=lambda: Headline("metric", "max"))
    rows: tuple[ComparedValue, ...] = ()
    is_job_option: bool = False
    subject: str = "The fleet"
    """Whose results the rows are."""
    too_short: str = ""
    """Why the runs are too short to rank the values, or empty."""
    shown: str = ""
    """The value whose run the rest of the report describes."""

    @property
    def is_of_sizes(self) -> bool:
        """Whether the values are sizes of the fleet, of which none is the best."""
        return any(row.size for row in self.rows)

    @property
    def has_short_row(self) -> bool:
        """Whether the run of any size is too short."""
        return any(row.status is RunStatus.TOO_SHORT for row in self.rows)

    @property
    def best(self) -> ComparedValue | None:
        """The trained value with the best figure, the first of equals, or None if unranked."""
        if self.too_short or self.is_of_sizes:
            return None
        trained = (row for row in self.rows if row.status is RunStatus.TRAINED)
        return max(trained, key=lambda row: self.headline.score(row.figure or 0.0), default=None)

    @property
    def reasons(self) -> list[str]:
        """A line for each value that cannot be the best."""
        return [f"{self.parameter}={r.value} {r.status}: {r.reason}" for r in self.rows if r.reason]

    def table(self) -> Rows:
        """Return a row for each value, with the best one marked."""
        if self.is_of_sizes:
            return self._sizes_table()
        header = (self.parameter, "result", "best version", "last version", "clamped", "refused")
        rows = [
            (
                row.value,
                self._verdict(row),
                format_number(row.figure),
                format_number(row.last),
                "–" if row.num_clamped is None else str(row.num_clamped),
                "–" if row.refused is None else str(sum(row.refused.values())),
            )
            for row in self.rows
        ]
        return self._title, header, rows

    def _sizes_table(self) -> Rows:
        name = self.headline.name
        header = ("vehicles", name, "last", "days", "MB", "data", "simulated")
        rows = [
            (
                row.value,
                "unknown" if row.figure is None else format_number(row.figure),
                format_number(row.last),
                "unknown" if size.days is None else rounded(size.days.likely),
                rounded(size.first_month_megabytes.likely),
                size.data,
                size.simulated,
            )
            for row in self.rows
            if (size := row.size)
        ]
        return self._title, header, rows

    def lead(self) -> Lead:
        """Draw the comparison, to open the report of the value that is ``shown``."""
        notes, curves = self.reasons, {row.value: row.curve for row in self.rows}
        own = curves.pop(self.shown, None)
        if equal := [value for value, curve in curves.items() if own and curve == own]:
            hint = "" if self.is_job_option else f": check that the task uses {self.parameter}"
            notes.append(f"{self.shown} and {', '.join(equal)} give identical results{hint}.")
        if self.is_of_sizes:
            notes.append(
                "Days count until a fleet is near its result. MB are a vehicle's first month."
            )
        if any(row.size and row.size.repeats_data for row in self.rows):
            notes.append("Repeated data shows a larger fleet's speed, but not its greater variety.")
        first = ", which was named first" * bool(self.too_short)
        notes.append(f"The results below use {self.parameter}={self.shown}{first}.")
        return Lead(self.table(), tuple(notes), draw(self._paint, (8.6, 3.9)))

    def results(self) -> dict[str, object]:
        """Return the comparison as ``--json`` has it."""
        rows = [
            {
                "value": row.value,
                "status": row.status.value,
                "reason": row.reason,
                "fleet": row.figure,
                "last": row.last,
                "clamped": row.num_clamped,
                "refused": row.refused,
                "warnings": list(row.warnings),
                **({} if row.size is None else asdict(row.size)),
            }
            for row in self.rows
        ]
        return {"parameter": self.parameter, "best": self.best and self.best.value, "rows": rows}

    @property
    def _title(self) -> str:
        if not any(row.curve for row in self.rows):
            return "No run has finished"
        better = "lower" if self.headline.direction == "min" else "higher"
        return f"{self.subject}: {self.headline.name} on held-out data ({better} is better)"

    def _verdict(self, row: ComparedValue) -> str:
        return "* best" if row is self.best else row.status.value

    def _paint(self, axes: Any) -> None:
        unit, unit_seconds = plot_unit(max((at for r in self.rows for at, _ in r.curve), default=0))
        # Sizes differ by orders of magnitude in time, and a logarithmic axis has no time 0.
        rows = [replace(r, curve=r.curve[1:]) for r in self.rows] if self.is_of_sizes else self.rows
        for index, row in enumerate(rows):
            label = row.value[:LABEL_LENGTH_MAX] + "…" * (len(row.value) > LABEL_LENGTH_MAX)
            axes.plot(
                [at / unit_seconds for at, _ in row.curve],
                [value for _, value in row.curve],
                color=COLOURS[index % len(COLOURS)] if row.curve else "none",
                marker=MARKERS[index % len(MARKERS)],
                markersize=4,
                linewidth=2.8 if row is self.best else 1.4,
                linestyle="-" if row.status in (RunStatus.TRAINED, RunStatus.TOO_SHORT) else ":",
                # Matplotlib hides a label that begins with an underscore.
                label=f" {label}: {self._verdict(row)}",
            )
        # A diverged run leaves the frame, so that it does not flatten the others.
        _fit_axis(axes, [v for r in rows if r.status is not RunStatus.DIVERGED for _, v in r.curve])
        if self.is_of_sizes:
            axes.set_xscale("log")
            axes.xaxis.set_major_formatter("{x:g}")
        else:
            axes.set_xlim(0, None)
        axes.set_xlabel(f"{unit} since training began")
        axes.set_title(self._title, parse_math=False)
        legend = axes.legend(
            title=self.parameter, frameon=False, loc="center left", bbox_to_anchor=(1.0, 0.5)
        )
        for text in legend.get_texts():
            text.set_parse_math(False)


def _fit_axis(axes: Any, values: list[float]) -> None:
    low, high = min(values, default=0), max(values, default=0)
    if 0 < LOG_SCALE_RATIO * low < high:
        axes.set_yscale("log")
        axes.set_ylim(low / 1.5, high * 1.5)
    else:
        margin = (high - low) / 15 or 1
        axes.set_ylim(low - margin, high + margin)
