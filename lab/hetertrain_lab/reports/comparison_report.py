"""The table and the plot of ``hetertrain try --compare``."""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import StrEnum
from typing import Any

from hetertrain.core.results.evaluation import Headline
from hetertrain_cloud.forecast.schedule import time_unit
from hetertrain_lab.page import BLUE, GREEN, ORANGE, Rows, draw
from hetertrain_lab.reports.report import LOG_SCALE_RATIO, Curve, Lead, format_number

COLOURS = (BLUE, ORANGE, GREEN, "#8e4ec6", "#c62f4b", "#39424e")
MARKERS = "osD^v"
LABEL_LENGTH_MAX = 24


class Status(StrEnum):
    """How the run of one value went. Only a value that has ``TRAINED`` can be the best."""

    TRAINED = "trained"
    STALLED = "stalled"
    DIVERGED = "diverged"
    FAILED = "failed"
    INCOMPARABLE = "incomparable"


@dataclass(frozen=True, slots=True, kw_only=True)
class Candidate:
    """The result of one compared value. A run that ended with an error has no figures."""

    value: str
    status: Status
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


@dataclass(frozen=True, slots=True, kw_only=True)
class Comparison:
    """The results of several values of one parameter, in the order that the user gave."""

    parameter: str
    headline: Headline = field(default_factory=lambda: Headline("metric", "max"))
    rows: tuple[Candidate, ...] = ()
    is_job_option: bool = False

    @property
    def best(self) -> Candidate | None:
        """The trained value with the best figure, the first of equals, or None if none trained."""
        trained = (row for row in self.rows if row.status is Status.TRAINED)
        return max(trained, key=lambda row: self.headline.score(row.figure or 0.0), default=None)

    @property
    def reasons(self) -> list[str]:
        """A line for each value that cannot be the best."""
        return [f"{self.parameter}={r.value} {r.status}: {r.reason}" for r in self.rows if r.reason]

    def table(self) -> Rows:
        """Return a row for each value, with the best one marked."""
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

    def lead(self) -> Lead:
        """Draw the comparison, to open the report of its best value."""
        best, notes = self.best, self.reasons
        assert best is not None, "only a best value gets a report"
        if equal := [r.value for r in self.rows if r is not best and r.curve == best.curve]:
            hint = "" if self.is_job_option else f": check that the task uses {self.parameter}"
            notes.append(f"{best.value} and {', '.join(equal)} give identical results{hint}.")
        notes.append(f"The results below, baselines included, use {self.parameter}={best.value}.")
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
            }
            for row in self.rows
        ]
        return {"parameter": self.parameter, "best": self.best and self.best.value, "rows": rows}

    @property
    def _title(self) -> str:
        if not any(row.curve for row in self.rows):
            return "No run has finished"
        better = "lower" if self.headline.direction == "min" else "higher"
        return f"The fleet's {self.headline.name} on held-out data ({better} is better)"

    def _verdict(self, row: Candidate) -> str:
        return "* best" if row is self.best else row.status.value

    def _paint(self, axes: Any) -> None:
        unit, unit_seconds = time_unit(max(at for row in self.rows for at, _ in row.curve))
        for index, row in enumerate(self.rows):
            label = row.value[:LABEL_LENGTH_MAX] + "…" * (len(row.value) > LABEL_LENGTH_MAX)
            axes.plot(
                [at / unit_seconds for at, _ in row.curve],
                [value for _, value in row.curve],
                color=COLOURS[index % len(COLOURS)] if row.curve else "none",
                marker=MARKERS[index % len(MARKERS)],
                markersize=4,
                linewidth=2.8 if row is self.best else 1.4,
                linestyle="-" if row.status is Status.TRAINED else ":",
                # Matplotlib hides a label that begins with an underscore.
                label=f" {label}: {self._verdict(row)}",
            )
        # A diverged run leaves the frame, so that it does not flatten the others.
        _fit_axis(
            axes, [v for r in self.rows if r.status is not Status.DIVERGED for _, v in r.curve]
        )
        axes.set_xlim(0, None)
        axes.set_xlabel(f"{unit} since training began")
        axes.set_title(self._title, parse_math=False)
        legend = axes.legend(
            title=self.parameter, frameon=False, loc="center left", bbox_to_anchor=(1.0, 0.5)
        )
        for text in legend.get_texts():
            text.set_parse_math(False)


def _fit_axis(axes: Any, values: list[float]) -> None:
    low, high = min(values), max(values)
    if 0 < LOG_SCALE_RATIO * low < high:
        axes.set_yscale("log")
        axes.set_ylim(low / 1.5, high * 1.5)
    else:
        margin = (high - low) / 15
        axes.set_ylim(low - margin, high + margin)
