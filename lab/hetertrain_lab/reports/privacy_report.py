"""The report of ``hetertrain try --epsilon``: for a terminal, a browser and programs."""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import partial
from html import escape
from pathlib import Path
from typing import Any

from hetertrain.core.aggregation.update import Checkpoint
from hetertrain.core.results.evaluation import Headline, Summary
from hetertrain.privacy.reports import WORD
from hetertrain_cloud.privacy_options import STEPS, PrivacyOptions
from hetertrain_lab.page import (
    BLUE,
    GREY,
    ORANGE,
    Rows,
    draw,
    image,
    section,
    write_page,
)
from hetertrain_lab.reports.live import human_bytes
from hetertrain_lab.reports.overview import Overview, Part
from hetertrain_lab.reports.report import (
    draw_training,
    evaluation_warnings,
    format_number,
    replacing_report,
    scale_axis,
)
from hetertrain_lab.sim.step_log import TrainingCurves

LOST_SHARE = 0.2
"""Of the gain over the untrained model; noise that costs more is worth a warning."""
NOTES = (
    "Both jobs clip and mask the same number of reports. The one with noise may get a lower clip, "
    "which means less noise but a slower start. A plain job is not limited in reports: run try "
    "without --epsilon to see it.",
    "Each result is that of the last version, at the best server rate tried. The held-out data "
    "also selects that rate. Tuning is not charged to ε, so use data that need no protection.",
    "Vehicles are invited at random, and 30 % of the reports are one version stale.",
)


@dataclass(frozen=True, slots=True, kw_only=True)
class PrivateRun:
    """One private job."""

    label: str
    server_rate: float
    clip: float
    summary: Summary
    """Of the last version."""
    curve: Mapping[int, float]
    """The headline metric by version."""
    versions: int
    epsilon: float
    """Spent; infinite without noise."""
    median_norm: float
    """Of the deltas before clipping."""
    num_failed: int
    """Reports that were zeros, because the loss was not finite."""
    tried: Mapping[float, float | None] = field(default_factory=dict)
    """The headline metric by server rate."""
    model: Checkpoint | None = None
    """The last version."""
    training: TrainingCurves = field(default_factory=TrainingCurves)


@dataclass(frozen=True, slots=True, kw_only=True)
class PrivacyReport:
    """A private job with and without noise."""

    title: str
    options: PrivacyOptions
    steps: int
    headline: Headline
    noisy: PrivateRun
    without: PrivateRun
    untrained: Summary
    has_cloud_data: bool
    size: int
    """Values in a report."""
    warnings: tuple[str, ...]

    def values(self, metric: str) -> dict[str, float | None]:
        """Return a metric with noise, without noise and before training."""
        found = {run.label: run.summary for run in (self.noisy, self.without)}
        found["untrained"] = self.untrained
        return {label: summary.metrics.get(metric) for label, summary in found.items()}

    @property
    def job_file(self) -> str:
        """The lines of a job's file that give the run with noise."""
        table = self.options.model_dump(exclude_defaults=True)
        lines = [f"server_rate = {self.noisy.server_rate:g}"]
        lines += [f"pace_steps = {self.steps}"] * (self.steps != STEPS)
        lines += ["", "[privacy]", *(f"{k} = {json.dumps(v)}" for k, v in table.items())]
        return "\n".join(lines)

    @property
    def traffic(self) -> str:
        """What a vehicle sends, for people."""
        size = human_bytes(WORD.itemsize * self.size)
        return f"a vehicle sends up to {self.options.reports} reports of {size} in the whole job"

    def all_warnings(self) -> list[str]:
        """Return the given warnings, and those about the results."""
        found = [*self.warnings, *evaluation_warnings(self.headline, self.noisy.summary, {})]
        if self.noisy.num_failed:
            found.append(f"{self.noisy.num_failed} reports were zeros: the loss was not finite")
        noisy, without, untrained = (
            None if value is None else self.headline.score(value)
            for value in self.values(self.headline.name).values()
        )
        if without is None or (untrained is not None and without <= untrained):
            found.append("nothing is learnt even without noise: change --privacy learning_rate")
        elif noisy is None or (
            untrained is not None and without - noisy > LOST_SHARE * (without - untrained)
        ):
            found.append(
                f"noise costs more than {LOST_SHARE:.0%} of the gain: use more vehicles, a higher "
                "ε, or fewer shared weights"
            )
        return found

    def results(self) -> dict[str, object]:
        """Return the figures for programs."""
        name = self.headline.name
        fleet, without, untrained = self.values(name).values()
        return {
            "metric": name,
            "direction": self.headline.direction,
            "fleet": fleet,
            "without_noise": without,
            "untrained": untrained,
            "basis": self.noisy.summary.basis(name),
            "epsilon": self.noisy.epsilon,
            "privacy": self.options.model_dump(),
            "server_rate": self.noisy.server_rate,
            "server_rate_without_noise": self.without.server_rate,
            "steps": self.steps,
            "vehicles": self.options.vehicles,
            "batch": self.options.schedule().batch,
            "versions": self.noisy.versions,
            "report_bytes": WORD.itemsize * self.size,
            "warnings": self.all_warnings(),
        }


def privacy_overview(report: PrivacyReport) -> Overview:
    """Return the results for a terminal or a notebook."""
    note = f"{report.traffic}\n\nFor the job's file:\n\n{report.job_file}\n"
    return Overview(
        [Part(_outcome(report), (note,))], report.all_warnings(), partial(_plots, report)
    )


def _plots(report: PrivacyReport) -> dict[str, bytes]:
    training = {run.label: run.training for run in (report.noisy, report.without)}
    return {
        "metric": draw(partial(_draw, report=report), (8.6, 3.9)),
        "training": draw_training(training, ("versions", 1.0)),
    }


def write_privacy_report(report: PrivacyReport, directory: Path) -> Path:
    """Write PNG files and ``report.html`` into ``directory``; return the latter's path."""
    name, path = report.headline.name, directory / "report.html"
    plots = _plots(report)
    figures = "".join(
        f"<div><b>{format_number(value)}</b>{escape(f'{name}, {label}')}</div>"
        for label, value in report.values(name).items()
    )
    tried = [
        (run.label, f"{rate:g}", format_number(value))
        for run in (report.noisy, report.without)
        for rate, value in run.tried.items()
    ]
    notes = "".join(f"<p>{escape(note)}</p>" for note in (*NOTES, f"Traffic: {report.traffic}."))
    parts = [
        f"<h1>{escape(report.title)}</h1><p>Heter-Train: the cost of privacy</p>",
        f'<section class="figures">{figures}</section>',
        *(f"<section>{escape(text)}</section>" for text in report.all_warnings()),
        *(f"<section>{image(png, f'{key} by version')}</section>" for key, png in plots.items()),
        section(_outcome(report)),
        section(("Server rates tried", ("", "server rate", name), tried)),
        f"<section><h2>For the job's file</h2><pre>{escape(report.job_file)}</pre></section>",
        f"<section><h2>How to read this</h2>{notes}</section>",
    ]
    with replacing_report(directory):
        for key, png in plots.items():
            (directory / f"{key}.png").write_bytes(png)
        write_page(path, report.title, parts)
    return path


def _outcome(report: PrivacyReport) -> Rows:
    headline, runs = report.headline, (report.noisy, report.without)
    names = dict.fromkeys([headline.name, *report.without.summary.figures])
    rows = [(name, *map(format_number, report.values(name).values())) for name in names]
    summaries = (*(run.summary for run in runs), report.untrained)
    rows.append(("basis", *(each.basis(headline.name) for each in summaries)))
    rows.append(("server rate", *(f"{run.server_rate:g}" for run in runs), ""))
    rows.append(("clip", *(f"{run.clip:g}" for run in runs), ""))
    options = report.options
    batch = f"{options.schedule().batch:,} of the {options.vehicles:,} vehicles"
    title = f"After {report.noisy.versions} versions, each from {batch} (δ = {options.delta:g})"
    where = "cloud's data" if report.has_cloud_data else "held out"
    return title, (where, *report.values(headline.name)), rows


def _draw(axes: Any, report: PrivacyReport) -> None:
    name, shown = report.headline.name, list[float]()
    for run, colour in ((report.noisy, BLUE), (report.without, ORANGE)):
        shown += run.curve.values()
        axes.plot(list(run.curve), list(run.curve.values()), "o-", color=colour, label=run.label)
    if (untrained := report.untrained.metrics.get(name)) is not None:
        shown.append(untrained)
        axes.axhline(untrained, color=GREY, linestyle="--", label="untrained")
    scale_axis(axes, shown)
    axes.set_xlim(0, None)
    axes.set_xlabel("version")
    better = "lower" if report.headline.direction == "min" else "higher"
    axes.set_title(f"{name} on held-out data ({better} is better)", parse_math=False)
    axes.legend(frameon=False, loc="center left", bbox_to_anchor=(1.0, 0.5))
