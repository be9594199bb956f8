"""``hetertrain try --epsilon``: what would privacy cost this model, with a fleet of this size?

The private job runs with long turns and with single steps, each at several server rates. The best
run is shown beside the same job without noise, and beside a plain job.
"""

import math
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

import numpy as np
from pydantic import ValidationError

from hetertrain._cli.progress import track
from hetertrain._task import Node
from hetertrain._task.private import examine
from hetertrain_cloud.forecast.costs import rounded
from hetertrain_cloud.key_holder.noise import simulated_noise
from hetertrain_cloud.schemas.options.privacy_options import PrivacyOptions, length_warnings
from hetertrain_core.base.errors import SettingsError, TaskError, TrainError
from hetertrain_core.base.text import many, printable
from hetertrain_core.evaluation.evaluation import (
    Headline,
    Result,
    Summary,
    check_direction,
    choose_headline,
    summarise,
)
from hetertrain_core.privacy.accounting import DELTA
from hetertrain_core.privacy.records import explain
from hetertrain_core.protocol.model import Checkpoint
from hetertrain_lab.reports.privacy_report import JobOutcome, PrivacyReport, PrivateRun
from hetertrain_lab.reports.report import format_number
from hetertrain_lab.sim.learning.fleet_task import FleetTask, attributed_to
from hetertrain_lab.sim.learning.step_log import StepLog
from hetertrain_lab.sim.private_fleet import JOB, PrivateFleet
from hetertrain_lab.trial.checks.probe import Probe
from hetertrain_lab.trial.plain_job import run_plain_job, unpooled
from hetertrain_vehicle.trainer.trainer import Trainer

RATE_FACTOR, RATES_MAX = 2.0, 5
"""The search for a server rate: its step, and how many it tries at most."""
SERVER_RATE_MAX, CLIP_MAX = 100.0, 1e6
SINGLE_STEP_VERSIONS = 160
EVALUATIONS = 10
EVALUATING_VEHICLES_MAX = 100
MEMORY_BYTES_MAX = 8 << 30
"""For the weights and gradients of all simulated vehicles."""


def read_privacy(given: Mapping[str, Any], vehicles: int) -> PrivacyOptions:
    """Return the options of a trial.

    Raises:
        SettingsError: one is invalid or has no effect here, or the fleet cannot fill a batch.
    """
    for name, advice in (
        ("vehicles", "use --vehicles"),
        ("key_holder", "try runs its own key holder"),
    ):
        if name in given:
            raise SettingsError(f"--privacy {name}: {advice}")
    try:
        options = PrivacyOptions(**given, vehicles=vehicles).for_new_job()
    except ValidationError as error:
        raise SettingsError(f"privacy: {explain(error)}") from error
    if vehicles < options.batch_min:
        raise SettingsError(
            f"a version of a private job needs {options.batch_min} vehicles, not {vehicles}: give "
            "your fleet's size with --vehicles"
        )
    return options


@dataclass(slots=True)
class PrivateTrial:
    """Runs the jobs of one trial."""

    task: FleetTask
    nodes: Sequence[Node]
    """Those with data of their own; the other vehicles of the fleet repeat them."""
    steps: int | None
    """The local steps of a report; None: the default is compared with single steps."""
    seed: int
    _trainers: list[Trainer] = field(init=False, default_factory=list)
    _runs: list[PrivateRun] = field(init=False, default_factory=list)
    _runs_max: int = field(init=False, default=0)
    _num_steps: int = field(init=False, default=0)
    """Computed by all private runs so far."""
    _has_cloud_data: bool = field(init=False)
    _headline: Headline = field(init=False)

    def __post_init__(self) -> None:
        task = self.task
        self._trainers = [task.trainer(self.nodes[0])]
        num_bytes = 2 * sum(each.nbytes for each in self._trainers[0].model.parameters())
        if num_bytes * len(self.nodes) > MEMORY_BYTES_MAX:
            most = MEMORY_BYTES_MAX // num_bytes
            raise SettingsError(f"only {most} such models fit in one run: use fewer --vehicles")
        self._trainers += map(task.trainer, self.nodes[1:])
        self._has_cloud_data = bool(task.in_cloud(task.initial).metrics)
        name, direction = task.task.headline_metric, task.task.headline_direction
        results = self._results(task.initial)
        check_direction(results, name, direction)
        headline = choose_headline(results, name, direction)
        if headline is None:
            raise TaskError("evaluate gives no metric, on the cloud's data or on a vehicle's")
        self._headline = headline

    def compare(self, options: PrivacyOptions, probe: Probe) -> PrivacyReport:
        """Tune the private job, and run it without noise and as a plain job too.

        Raises:
            PrivacyError: the model is too large.
            TaskError: the task fails on a vehicle, or has nothing to train.
        """
        options.terms(JOB, self.task.layout)  # Refuse before anything is trained.
        warnings, vehicles = self._obstacles(options), options.vehicles or 0
        best = without = self.tune(options)
        if options.epsilon is not None:
            quiet = _without_noise(best.options)
            self._run(quiet, best.steps, best.server_rate)
            runs = (r for r in self._runs if r.options.epsilon is None and r.steps == best.steps)
            without = max(runs, key=self._rank)
        if best.server_rate == SERVER_RATE_MAX:
            warnings.append(
                "the highest possible server rate has won, so longer steps may be better: try "
                f"--privacy clip={3 * best.options.clip:g}"
            )
        plain = self._plain(probe, vehicles, best, warnings)
        return PrivacyReport(
            title=f"{probe.settings.title}: {vehicles:,} vehicles",
            headline=self._headline,
            noisy=best,
            without=without,
            plain=plain,
            tried=tuple(run for run in self._runs if run.options.epsilon == options.epsilon),
            untrained=self._evaluate(self.task.initial),
            has_cloud_data=self._has_cloud_data,
            size=self.task.layout.size,
            warnings=(*warnings, *length_warnings(options, self.steps), *self._warnings(options)),
        )

    def tune(self, options: PrivacyOptions) -> PrivateRun:
        """Return the best run over local steps and server rates.

        Long turns learn more from each report, unless vehicles overfit their own data in them.

        Raises:
            TaskError: the task fails on a vehicle.
        """
        has_single, steps = self.steps in (None, 1), self.steps or options.steps
        # Noise adds a run without it to each search and to the comparison; single steps add a clip.
        searches, has_noise = has_single + (steps > 1), options.epsilon is not None
        self._runs_max = searches * RATES_MAX + has_noise * (searches + 1) + has_single
        runs = self._single_steps(options) if has_single else []
        if steps > 1:
            runs.append(self._tune_rate(self._tune_clip(options, steps), steps))
        return max(runs, key=self._rank)

    def _plain(
        self, probe: Probe, vehicles: int, best: PrivateRun, warnings: list[str]
    ) -> JobOutcome | None:
        """Run the plain job for the private runs' steps at most, and add to ``warnings``.

        A job that is cut short can show that privacy has a cost, but not that it has none.
        """
        judges, headline = {each.node.id for each in self._judges()}, self._headline
        try:
            plain = run_plain_job(probe, vehicles, best.days, headline, judges, self._num_steps)
        except (TaskError, TrainError) as error:
            warnings.append(f"the plain job has no result: {error}")
            return None
        warnings += [f"in the plain job, {text}" for text in plain.warnings]
        if not plain.is_cut_short:
            return plain
        own, private = (each.summary.metrics.get(headline.name) for each in (plain, best))
        is_ahead = private is None or (
            own is not None and headline.score(own) > headline.score(private)
        )
        meaning = "privacy may cost more than is shown" if is_ahead else "it has no result"
        warnings.append(
            f"the plain job was cut short after {rounded(plain.days)} of {math.ceil(best.days)} "
            f"days to save time, so {meaning}: run try without privacy to see a whole one"
        )
        return plain if is_ahead else None

    def _obstacles(self, options: PrivacyOptions) -> list[str]:
        """Say what ``job create`` would refuse. The trial goes on, and shows the harm.

        Raises:
            TaskError: there is nothing to train.
        """
        node = self._trainers[0].node
        with attributed_to(self.task.name(node)):
            obstacles = examine(self.task.new_task(), replace(node, device="cpu")).obstacles
        if self.task.layout.untrained().all():
            raise TaskError(obstacles[0])
        refusal = "" if options.allow_untrained else ". job create refuses such a model"
        return [text + refusal for text in obstacles]

    def _single_steps(self, options: PrivacyOptions) -> list[PrivateRun]:
        """Tune a job of single steps, with the same reports in more versions if the fleet allows.

        Clipping every gradient biases their mean, so the median norm is tried as the clip too.
        """
        longer = options.model_copy(update={"versions": options.versions or SINGLE_STEP_VERSIONS})
        if longer.schedule().versions > options.schedule().versions:
            options = longer
        best = self._tune_rate(self._tune_clip(options, 1), 1)
        clip = min(float(f"{best.median_norm:.1g}"), CLIP_MAX)
        if "clip" in options.model_fields_set or not clip > best.options.clip:
            return [best]
        rate = float(f"{best.server_rate * best.options.clip / clip:.3g}")
        return [best, self._run(options.model_copy(update={"clip": clip}), 1, rate)]

    def _tune_clip(self, options: PrivacyOptions, steps: int) -> PrivacyOptions:
        """Lower a default clip that most deltas do not reach, because noise grows with it."""
        if options.epsilon is None:
            return options
        norm = self._run(_without_noise(options), steps).median_norm
        if "clip" in options.model_fields_set or not 0 < norm < options.clip:
            return options
        return options.model_copy(update={"clip": max(float(f"{norm:.1g}"), 1e-6)})

    def _tune_rate(self, options: PrivacyOptions, steps: int) -> PrivateRun:
        """Climb from the default server rate, while the best is the lowest or highest so far."""
        runs, rate = list[PrivateRun](), None
        while len(runs) < RATES_MAX:
            runs.append(self._run(options, steps, rate))
            best, rates = max(runs, key=self._rank), [run.server_rate for run in runs]
            if best.server_rate == min(rates):
                rate = float(f"{best.server_rate / RATE_FACTOR:.3g}")
            elif best.server_rate == max(rates) < SERVER_RATE_MAX:
                rate = float(f"{best.server_rate * RATE_FACTOR:.3g}")
            else:
                break
        return best

    def _run(self, options: PrivacyOptions, steps: int, rate: float | None = None) -> PrivateRun:
        """Run one job under a progress bar, at this server rate or the default one."""
        layout = self.task.layout
        rate = options.step(options.terms(JOB, layout), layout, rate).server_rate
        rate = min(rate, SERVER_RATE_MAX)
        for run in self._runs:
            if (run.options, run.steps, run.server_rate) == (options, steps, rate):
                return run
        if self.task.task.local:  # Personal tensors would remember the run before.
            self._trainers = [self.task.trainer(node) for node in self.nodes]
        noise = simulated_noise(self.seed)
        fleet = PrivateFleet(self.task, self._trainers, options, noise, self.seed, rate, steps)
        label = "without noise" if options.epsilon is None else f"ε = {options.epsilon:g}"
        every, name = math.ceil(options.schedule().versions / EVALUATIONS), self._headline.name
        last, summaries = self.task.initial, {}
        log = self.task.log = StepLog()
        title = f"Private run {len(self._runs) + 1} of at most {self._runs_max}"
        with track(title, 1.0) as on_progress:
            for last in fleet.run(on_progress):
                log.place(last.version - 1, last.version)
                if last.version % every == 0:
                    summaries[last.version] = self._evaluate(last)
        if last.version not in summaries:
            summaries[last.version] = self._evaluate(last)
        self._num_steps += steps * len(fleet.norms)
        value = format_number(summaries[last.version].metrics.get(name))
        tried = f"{label}, {many(steps, 'step')}, clip {options.clip:g}, rate {rate:g}"
        sys.stderr.write(f"{title}: {printable(name)} {value} ({tried})\n")
        training = log.curves()  # It has the rates of the task's optimiser, which SGD has replaced.
        rates = tuple((at, options.learning_rate) for at, _ in training.learning_rate)
        run = PrivateRun(
            label=label,
            server_rate=rate,
            options=options,
            steps=steps,
            days=fleet.days,
            megabytes=fleet.megabytes,
            summary=summaries[last.version],
            curve={v: each.metrics[name] for v, each in summaries.items() if name in each.metrics},
            versions=last.version,
            epsilon=fleet.epsilon,
            median_norm=float(np.median(fleet.norms)),
            num_failed=fleet.num_failed,
            model=last,
            training=replace(training, learning_rate=rates),
        )
        self._runs.append(run)
        return run

    def _judges(self) -> list[Trainer]:
        """Return the vehicles that evaluate; empty: the cloud does."""
        order = np.random.default_rng(self.seed).permutation(len(self._trainers))
        chosen = () if self._has_cloud_data else order[:EVALUATING_VEHICLES_MAX]
        return [self._trainers[index] for index in chosen]

    def _results(self, checkpoint: Checkpoint) -> list[Result]:
        if self._has_cloud_data:
            return [self.task.in_cloud(checkpoint)]
        return unpooled([self.task.on_vehicle(checkpoint, each) for each in self._judges()])

    def _evaluate(self, checkpoint: Checkpoint) -> Summary:
        return summarise(self._results(checkpoint), self._headline.name)

    def _rank(self, run: PrivateRun) -> tuple[int, float, float]:
        """Rank a run. A model that fails on a node ranks lower, and the lower rate wins a tie."""
        if (figure := run.summary.figures.get(self._headline.name)) is None:
            return 0, -math.inf, -run.server_rate
        return figure.nodes, self._headline.score(figure.mean), -run.server_rate

    def _warnings(self, options: PrivacyOptions) -> list[str]:
        found = []
        if (options.vehicles or 0) > len(self.nodes):
            found.append(
                f"the {options.vehicles:,} vehicles repeat the data of {len(self.nodes):,}: the "
                "batches are those of the whole fleet, but the variety of data is not"
            )
        if not self._has_cloud_data:
            found.append(
                "these results are means over the vehicles' held-out data. In a private job they "
                "evaluate only its last version: to see its progress, install the task "
                "in the cloud, and give evaluate(model, None) data there"
            )
        return found


def _without_noise(options: PrivacyOptions) -> PrivacyOptions:
    """Return the options of a job with the same reports and versions, and masks alone."""
    plain = {"epsilon": None, "delta": DELTA, "noise": "independent"}
    return options.model_copy(update=plain | {"versions": options.schedule().versions})
