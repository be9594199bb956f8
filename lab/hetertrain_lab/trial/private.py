"""``hetertrain try --epsilon``: what would privacy cost this model, with a fleet of this size?

The same private job runs with and without noise. Each side gets the best of several server rates.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

import numpy as np
from pydantic import ValidationError

from hetertrain.cli.progress import track
from hetertrain.core.aggregation.update import Checkpoint
from hetertrain.core.results.evaluation import Headline, Result, Summary, choose_headline, summarise
from hetertrain.errors import SettingsError, TaskError
from hetertrain.key_holder.noise import simulated_noise
from hetertrain.privacy.accounting import DELTA
from hetertrain.privacy.records import explain
from hetertrain.task import Node
from hetertrain.task.private import examine
from hetertrain_cloud.privacy_options import PrivacyOptions
from hetertrain_lab.reports.privacy_report import PrivacyReport, PrivateRun
from hetertrain_lab.sim.fleet_task import FleetTask, attributed_to
from hetertrain_lab.sim.private_fleet import JOB, PrivateFleet
from hetertrain_lab.sim.step_log import StepLog
from hetertrain_vehicle.training.trainer import Trainer

RATE_FACTOR, RATES_MAX = 2.0, 5
"""The search for a server rate: its step, and how many it tries at most."""
SERVER_RATE_MAX = 100.0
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
    if options.epsilon is None:
        raise SettingsError("--privacy needs --epsilon; try also runs without noise")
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
    steps: int
    seed: int
    _trainers: list[Trainer] = field(init=False, default_factory=list)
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
        headline = choose_headline(self._results(task.initial), name, direction)
        if headline is None:
            raise TaskError("evaluate gives no metric, on the cloud's data or on a vehicle's")
        self._headline = headline

    def compare(self, options: PrivacyOptions, title: str) -> PrivacyReport:
        """Tune and run the job with and without noise.

        Raises:
            PrivacyError: the model is too large.
            TaskError: the task fails on a vehicle, or has nothing to train.
        """
        options.terms(JOB, self.task.layout)  # Refuse before anything is trained.
        obstacles = self._obstacles(options)
        versions = options.schedule().versions
        plain = {"epsilon": None, "delta": DELTA, "noise": "independent", "versions": versions}
        without = self._tuned("without noise", options.model_copy(update=plain))
        if "clip" not in options.model_fields_set and 0 < without.median_norm < options.clip:
            # Noise grows with the clip, so one that most deltas do not reach wastes the budget.
            clip = max(float(f"{without.median_norm:.1g}"), 1e-6)
            options = options.model_copy(update={"clip": clip})
        noisy = self._tuned(f"ε = {options.epsilon:g}", options)
        return PrivacyReport(
            title=title,
            options=options,
            steps=self.steps,
            headline=self._headline,
            noisy=noisy,
            without=without,
            untrained=self._evaluate(self.task.initial),
            has_cloud_data=self._has_cloud_data,
            size=self.task.layout.size,
            warnings=(*obstacles, *self._warnings(options)),
        )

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

    def _tuned(self, label: str, options: PrivacyOptions) -> PrivateRun:
        """Climb from the default server rate, while the best is the lowest or highest so far."""
        layout, runs = self.task.layout, dict[float, PrivateRun]()
        first = options.step(options.terms(JOB, layout), layout, None).server_rate
        best = rate = min(first, SERVER_RATE_MAX)
        with track(f"Tuning and training: {label}", RATES_MAX) as tell:
            while len(runs) < RATES_MAX:
                runs[rate] = self._run(label, options, rate, lambda done: tell(len(runs) + done))
                best = max(runs, key=lambda each: (self._score(runs[each].summary), -each))
                if best == min(runs):
                    rate = float(f"{best / RATE_FACTOR:.3g}")
                elif best == max(runs) < SERVER_RATE_MAX:
                    rate = min(float(f"{best * RATE_FACTOR:.3g}"), SERVER_RATE_MAX)
                else:
                    break
            tell(RATES_MAX)
        name = self._headline.name
        tried = {each: run.summary.metrics.get(name) for each, run in sorted(runs.items())}
        return replace(runs[best], tried=tried)

    def _run(
        self, label: str, options: PrivacyOptions, rate: float, on_progress: Callable[[float], None]
    ) -> PrivateRun:
        if self.task.task.local:  # Personal tensors would remember the run before.
            self._trainers = [self.task.trainer(node) for node in self.nodes]
        noise = simulated_noise(self.seed)
        fleet = PrivateFleet(self.task, self._trainers, options, noise, self.seed, rate, self.steps)
        every, name = math.ceil(options.schedule().versions / EVALUATIONS), self._headline.name
        last, summaries = self.task.initial, {}
        log = self.task.log = StepLog()
        for last in fleet.run(on_progress):
            log.place(last.version - 1, last.version)
            if last.version % every == 0:
                summaries[last.version] = self._evaluate(last)
        if last.version not in summaries:
            summaries[last.version] = self._evaluate(last)
        return PrivateRun(
            label=label,
            server_rate=rate,
            clip=options.clip,
            summary=summaries[last.version],
            curve={v: each.metrics[name] for v, each in summaries.items() if name in each.metrics},
            versions=last.version,
            epsilon=fleet.epsilon,
            median_norm=float(np.median(fleet.norms)),
            num_failed=fleet.num_failed,
            model=last,
            training=log.curves(),
        )

    def _results(self, checkpoint: Checkpoint) -> list[Result]:
        if self._has_cloud_data:
            return [self.task.in_cloud(checkpoint)]
        order = np.random.default_rng(self.seed).permutation(len(self._trainers))
        chosen = order[:EVALUATING_VEHICLES_MAX]
        found = [self.task.on_vehicle(checkpoint, self._trainers[i]) for i in chosen]
        # A private job's vehicles send no statistics, so nothing is pooled.
        return [replace(r, metrics={n: float(v) for n, v in r.metrics.items()}) for r in found]

    def _evaluate(self, checkpoint: Checkpoint) -> Summary:
        return summarise(self._results(checkpoint), self._headline.name)

    def _score(self, summary: Summary) -> tuple[int, float]:
        """Rank a model; one that fails on a node ranks below one that does not."""
        figure = summary.figures.get(self._headline.name)
        return (
            (0, -math.inf) if figure is None else (figure.nodes, self._headline.score(figure.mean))
        )

    def _warnings(self, options: PrivacyOptions) -> list[str]:
        found = []
        if (options.vehicles or 0) > len(self.nodes):
            found.append(
                f"the {options.vehicles:,} vehicles repeat the data of {len(self.nodes):,}: the "
                "noise is that of the whole fleet, the variety of data is not"
            )
        if not self._has_cloud_data:
            found.append(
                "these results are means over the vehicles' held-out data. In a private job they "
                "evaluate only its last version, with noise: to see its progress, install the task "
                "in the cloud, and give evaluate(model, None) data there"
            )
        return found
