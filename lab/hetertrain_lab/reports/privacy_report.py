"""The report of ``hetertrain try --epsilon``: for a terminal, a browser and programs."""

import json
from collections.abc import Mapping
from dataclasses import dataclass, field
from decimal import ROUND_UP, Context
from functools import partial
from html import escape
from pathlib import Path
from typing import Any

from hetertrain_cloud.forecast.costs import rounded
from hetertrain_cloud.schemas.options.privacy_options import (
    DEFAULTS,
    EVALUATION_SHARE,
    PrivacyOptions,
)
from hetertrain_core.base.text import many
from hetertrain_core.evaluation.evaluation import Headline, Summary
from hetertrain_core.privacy.reports import WORD
from hetertrain_core.protocol.model import Checkpoint
from hetertrain_lab.page import (
    BLUE,
    GREEN,
    GREY,
    ORANGE,
    Rows,
    draw,
    image,
    section,
    write_page,
)
from hetertrain_lab.reports.live import human_bytes
from hetertrain_lab.reports.overview import Overview, ReportPart
from hetertrain_lab.reports.report import (
    draw_training,
    evaluation_warnings,
    format_number,
    replacing_report,
    scale_axis,
)
from hetertrain_lab.sim.learning.step_log import TrainingCurves

LOST_SHARE = 0.2
"""Of the gain over the untrained model; privacy that costs more is worth a warning."""
NOTES = (
    "A private job trains with SGD. Without noise it has as many reports, but may end sooner, "
    "because no vehicle must sit out. The plain job trains "
    "with the task's own optimiser, for the same days rounded up. It is cut short after as many "
    "steps as all private runs together, or at a fixed limit.",
    "A private result is that of the last version, with the best options tried, and the plain one "
    "that of the best version. The held-out data also selects them. Tuning is not charged to ε, so "
    "use data that need no protection.",
    "Vehicles have all their data from the start, and drive 40 minutes a day in two trips. "
    "Megabytes are projected for both directions, without the task's package. Only a sample of a "
    "large batch trains, under the noise of the whole batch.",
)


@dataclass(frozen=True, slots=True, kw_only=True)
class JobOutcome:
    """What one job has reached, and what it has cost."""

    label: str
    summary: Summary
    days: float
    megabytes: float
    """A mean vehicle's traffic in these days, in both directions."""
    is_cut_short: bool = False
    """The simulation ended before the job's days did, so the whole job may be better."""
    warnings: tuple[str, ...] = ()
    """About the updates that were refused or clamped."""
    last: Summary | None = None
    """The last version's, if ``summary`` is the best version's."""


@dataclass(frozen=True, slots=True, kw_only=True)
class PrivateRun(JobOutcome):
    """One private job, whose ``summary`` is that of its last version."""

    options: PrivacyOptions
    steps: int
    """The local steps of a report."""
    server_rate: float
    curve: Mapping[int, float]
    """The headline metric by version."""
    versions: int
    epsilon: float
    """Spent; infinite without noise."""
    median_norm: float
    """Of the deltas before clipping."""
    num_failed: int
    """Reports that were zeros, because the loss was not finite."""
    model: Checkpoint | None = None
    """The last version."""
    training: TrainingCurves = field(default_factory=TrainingCurves)


@dataclass(frozen=True, slots=True, kw_only=True)
class PrivacyReport:
    """A private job beside the same job without noise, and beside a plain job."""

    title: str
    headline: Headline
    noisy: PrivateRun
    """The best run of the job that was asked for. Without ε, it is also ``without``."""
    without: PrivateRun
    plain: JobOutcome | None
    """None: the warnings say why there is none."""
    tried: tuple[PrivateRun, ...]
    """The runs from which ``noisy`` was chosen."""
    untrained: Summary
    has_cloud_data: bool
    size: int
    """Values in a report."""
    warnings: tuple[str, ...]

    @property
    def options(self) -> PrivacyOptions:
        """The privacy options of the best run."""
        return self.noisy.options

    @property
    def runs(self) -> tuple[PrivateRun, ...]:
        """The private runs that are shown."""
        return (self.noisy,) if self.without is self.noisy else (self.noisy, self.without)

    @property
    def outcomes(self) -> tuple[JobOutcome, ...]:
        """All jobs that are shown."""
        return self.runs if self.plain is None else (*self.runs, self.plain)

    def value(self, outcome: JobOutcome | None) -> float | None:
        """Return a job's headline metric, if it has one."""
        return None if outcome is None else outcome.summary.metrics.get(self.headline.name)

    @property
    def plain_last(self) -> float | None:
        """The headline metric of the plain job's last version."""
        last = None if self.plain is None else self.plain.last
        return None if last is None else last.metrics.get(self.headline.name)

    @property
    def notes(self) -> tuple[str, ...]:
        """The sentences below the table of results."""
        last = (
            "The private jobs show their last version, and the plain job its best. Its last has "
            f"{self.headline.name} {format_number(self.plain_last)}."
        )
        return (last,) * (self.plain is not None)

    def values(self, metric: str) -> dict[str, float | None]:
        """Return a metric of each job and of the untrained model, by label."""
        found = {each.label: each.summary for each in self.outcomes}
        found["untrained"] = self.untrained
        return {label: summary.metrics.get(metric) for label, summary in found.items()}

    @property
    def job_file(self) -> str:
        """The lines of a job's file that give the best run."""
        # The defaults of reports and noise depend on other keys, so both are always written.
        usual = {"defaults": DEFAULTS, "evaluation_share": EVALUATION_SHARE}
        given = self.options.model_dump(exclude_defaults=True)
        table = {key: value for key, value in given.items() if value != usual.get(key)}
        lines = [f"server_rate = {self.noisy.server_rate:g}"]
        lines += [f"pace_steps = {self.noisy.steps}"] * (self.noisy.steps != self.options.steps)
        lines += ["", "[privacy]", *(f"{k} = {json.dumps(v)}" for k, v in table.items())]
        return "\n".join(lines)

    @property
    def bounds(self) -> tuple[float, float] | None:
        """A range for the private evaluation: from 0 to at least twice the best run's extreme
        values, or to 1 for a score. None: that run has no value.
        """
        if (figure := self.noisy.summary.figures.get(self.headline.name)) is None:
            return None
        is_score = self.headline.direction == "max" and figure.most <= 1 and figure.least >= -1
        low, high = _round_up(-2 * figure.least), 1.0 if is_score else _round_up(2 * figure.most)
        return (-low if low else 0.0), (high if low or high else 1.0)

    @property
    def traffic(self) -> str:
        """What a vehicle sends, for people."""
        size = human_bytes(WORD.itemsize * self.size)
        return f"a vehicle sends up to {self.options.reports} reports of {size} in the whole job"

    def all_warnings(self) -> list[str]:
        """Return the given warnings, and those about the results."""
        found = list(self.warnings)
        found += evaluation_warnings(self.headline, self.noisy.summary, {}, is_private=True)
        if self.noisy.num_failed:
            found.append(f"{self.noisy.num_failed} reports were zeros: the loss was not finite")
        values = map(self.value, (self.noisy, self.without, self.plain))
        noisy, without, plain, untrained = (
            None if value is None else self.headline.score(value)
            for value in (*values, self.untrained.metrics.get(self.headline.name))
        )

        def loses_much(score: float, better: float) -> bool:
            return untrained is not None and better - score > LOST_SHARE * (better - untrained)

        if noisy is not None and untrained is not None and noisy <= untrained:
            found.append("even the best private run is no better than the initial model")
        if without is None or (untrained is not None and without <= untrained):
            found.append("nothing is learnt even without noise: change --privacy learning_rate")
        elif noisy is None or loses_much(noisy, without):
            found.append(
                f"noise costs more than {LOST_SHARE:.0%} of the gain: use more vehicles, a higher "
                "ε, or fewer shared weights"
            )
        elif plain is not None and loses_much(noisy, plain):
            found.append(
                f"privacy costs more than {LOST_SHARE:.0%} of a plain job's gain: try more "
                "--privacy reports and versions, or another --privacy learning_rate"
            )
        return found

    def results(self) -> dict[str, object]:
        """Return the figures for programs."""
        name = self.headline.name
        return {
            "metric": name,
            "direction": self.headline.direction,
            "fleet": self.value(self.noisy),
            "without_noise": self.value(self.without),
            "plain": self.value(self.plain),
            "plain_last": self.plain_last,
            "untrained": self.untrained.metrics.get(name),
            "days": self.noisy.days,
            "megabytes": self.noisy.megabytes,
            "plain_days": self.plain and self.plain.days,
            "plain_megabytes": self.plain and self.plain.megabytes,
            "plain_is_cut_short": self.plain and self.plain.is_cut_short,
            "basis": self.noisy.summary.basis(name),
            "epsilon": self.options.epsilon and self.noisy.epsilon,
            "privacy": self.options.model_dump(),
            "server_rate": self.noisy.server_rate,
            "server_rate_without_noise": self.without.server_rate,
            "steps": self.noisy.steps,
            "tried": [
                {
                    "steps": run.steps,
                    "versions": run.versions,
                    "clip": run.options.clip,
                    "server_rate": run.server_rate,
                    "fleet": self.value(run),
                }
                for run in self.tried
            ],
            "job_file": self.job_file,
            "vehicles": self.options.vehicles,
            "batch": self.options.schedule().batch,
            "versions": self.noisy.versions,
            "report_bytes": WORD.itemsize * self.size,
            "warnings": self.all_warnings(),
        }


def _round_up(value: float) -> float:
    """Round up to one significant digit, and a negative value to 0."""
    return float(Context(prec=1, rounding=ROUND_UP).create_decimal(str(max(value, 0.0))))


def privacy_overview(report: PrivacyReport) -> Overview:
    """Return the results for a terminal or a notebook."""
    note = f"For the job's file:\n\n{report.job_file}\n"
    return Overview(
        [
            ReportPart(_outcome(report), (report.traffic, *report.notes)),
            ReportPart(_tried(report), (note,)),
        ],
        report.all_warnings(),
        partial(_plots, report),
    )


def _plots(report: PrivacyReport) -> dict[str, bytes]:
    training = {run.label: run.training for run in report.runs}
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
    notes = "".join(f"<p>{escape(note)}</p>" for note in (*NOTES, f"Traffic: {report.traffic}."))
    parts = [
        f"<h1>{escape(report.title)}</h1><p>Heter-Train: the cost of privacy</p>",
        f'<section class="figures">{figures}</section>',
        *(f"<section>{escape(text)}</section>" for text in report.all_warnings()),
        *(f"<section>{image(png, f'{key} by version')}</section>" for key, png in plots.items()),
        section(_outcome(report), report.notes),
        section(_tried(report)),
        f"<section><h2>For the job's file</h2><pre>{escape(report.job_file)}</pre></section>",
        f"<section><h2>How to read this</h2>{notes}</section>",
    ]
    with replacing_report(directory):
        for key, png in plots.items():
            (directory / f"{key}.png").write_bytes(png)
        write_page(path, report.title, parts)
    return path


def _outcome(report: PrivacyReport) -> Rows:
    headline, jobs = report.headline, report.outcomes
    names = dict.fromkeys([headline.name, *report.without.summary.figures])
    rows = [(name, *map(format_number, report.values(name).values())) for name in names]
    summaries = (*(job.summary for job in jobs), report.untrained)
    rows.append(("basis", *(each.basis(headline.name) for each in summaries)))
    rows.append(("days", *(rounded(job.days) for job in jobs), ""))
    rows.append(("MB per vehicle", *(rounded(job.megabytes) for job in jobs), ""))
    options = report.options
    batch = f"{options.schedule().batch:,} of the {options.vehicles:,} vehicles"
    title = f"After {many(report.noisy.versions, 'version')}, each from {batch}"
    title += "" if options.epsilon is None else f" (δ = {options.delta:g})"
    where = "cloud's data" if report.has_cloud_data else "held out"
    return title, (where, *report.values(headline.name)), rows


def _tried(report: PrivacyReport) -> Rows:
    rows = [
        (
            *(f"{each:g}" for each in (run.steps, run.versions, run.options.clip, run.server_rate)),
            format_number(report.value(run)),
            "best" * (run is report.noisy),
        )
        for run in sorted(
            report.tried, key=lambda run: (run.steps, run.options.clip, run.server_rate)
        )
    ]
    header = ("local steps", "versions", "clip", "server rate", report.headline.name, "")
    return "Options tried", header, rows


def _draw(axes: Any, report: PrivacyReport) -> None:
    name, shown = report.headline.name, list[float]()
    for run, colour in zip(report.runs, (BLUE, ORANGE), strict=False):
        shown += run.curve.values()
        axes.plot(list(run.curve), list(run.curve.values()), "o-", color=colour, label=run.label)
    if report.plain and (plain := report.value(report.plain)) is not None:
        shown.append(plain)
        axes.axhline(plain, color=GREEN, linestyle=":", label=report.plain.label)
    if (untrained := report.untrained.metrics.get(name)) is not None:
        shown.append(untrained)
        axes.axhline(untrained, color=GREY, linestyle="--", label="untrained")
    scale_axis(axes, shown)
    axes.set_xlim(0, None)
    axes.set_xlabel("version")
    better = "lower" if report.headline.direction == "min" else "higher"
    axes.set_title(f"{name} on held-out data ({better} is better)", parse_math=False)
    axes.legend(frameon=False, loc="center left", bbox_to_anchor=(1.0, 0.5))
