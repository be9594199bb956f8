"""A job whose vehicles train one after another, and hand their updates to its real aggregator.

Each turn starts from the newest version, and its exact delta makes the next one. The aggregator
admits, bounds, weighs and merges it as in the cloud. There is no link, journal or schedule.
"""

from collections import Counter
from dataclasses import replace

from hetertrain_cloud.aggregator.assembly import rules_of
from hetertrain_cloud.aggregator.journal import new_machine
from hetertrain_cloud.decisions.batch_norm_watch import BatchNormStatus
from hetertrain_cloud.schemas.options.job_options import JobOptions
from hetertrain_core.aggregation.bound import Start
from hetertrain_core.aggregation.pacing.fleet_view import FleetView
from hetertrain_core.learning import algorithm
from hetertrain_core.learning.batch_norm.reports import NO_NEWS
from hetertrain_core.learning.layout import ParameterLayout
from hetertrain_core.learning.recipe import RECIPE
from hetertrain_core.protocol.messages import TrainCommand, Trained, Update
from hetertrain_core.protocol.model import Checkpoint, plain_integers
from hetertrain_lab.sim.learning.fleet_task import attributed_to
from hetertrain_lab.sim.learning.gpu_trainer import make_room
from hetertrain_lab.sim.refusals import Refusals
from hetertrain_lab.trial.checks.updates import Updates, summarise_updates
from hetertrain_vehicle.trainer.commands import carry_out_command
from hetertrain_vehicle.trainer.optimizer.schedules import TrainingProgress
from hetertrain_vehicle.trainer.trainer import Trainer
from hetertrain_vehicle.worker.large_values import LargeValues
from hetertrain_vehicle.worker.local_model import LocalModel

RUN_ID = ""


class TurnJob:
    """One job's aggregator, and what its vehicles keep between their turns."""

    def __init__(
        self,
        layout: ParameterLayout,
        initial: Checkpoint,
        options: JobOptions,
        *,
        start: Start = Start.RANDOM,
    ) -> None:
        self._short_steps, weights = options.turn_steps(), options.weight_policy()
        policy, strategy = options.sync_policy(), options.strategy_config()
        self._machine = new_machine(layout, initial, policy, weights, RUN_ID, strategy, start=start)
        self._machine.begin(rules_of(options))
        self._view = FleetView(is_apart=True)
        self.num_steps = 0
        self._local = LocalModel()
        """All vehicles share it, because an exact update leaves nothing behind."""
        self._progress: dict[str, TrainingProgress] = {}
        self._num_sent, self._num_clamped = Counter[str](), 0
        self._refusals = Refusals(layout)

    @property
    def model(self) -> Checkpoint:
        """The newest version."""
        return self._machine.checkpoint

    @property
    def batch_norm(self) -> BatchNormStatus | None:
        """Whether BatchNorm's statistics are fixed; None if the rule does not concern the job."""
        return self._machine.batch_norm_status

    @property
    def updates(self) -> Updates:
        """What has become of the updates so far."""
        num_sent, num_merged = self._num_sent.total(), self.model.version
        return summarise_updates(self._refusals, num_sent, num_merged, self._num_clamped)

    def expect(self, vehicles: int) -> None:
        """Tell the job its fleet's size, which a real one learns from the control plane."""
        self._view = replace(self._view, size=vehicles)

    def take_turn(
        self, node: str, trainer: Trainer, *, steps: range, examples: int, name: str
    ) -> bool:
        """Let a vehicle train on the newest version, and return whether its update was merged.

        Args:
            node: the vehicle's id in the job.
            trainer: has its data. Vehicles with the same data may share one.
            steps: the lengths, from 1 on, among which the turn's loss chooses.
            examples: the number of training examples that the vehicle reports.
            name: what errors and warnings call the vehicle.

        Raises:
            TaskError, TrainError: the task fails, or its loss or weights are not finite.
            StrategyError: the job's strategy fails.
        """
        with attributed_to(name):
            make_room(trainer)
            trainer.num_steps, trainer.progress = 0, self._progress.get(node, TrainingProgress())
            trainer.batch_norms.restart()
            trainer.classes.restart()
            reports = self._train(trainer, steps)
        self._progress[node] = trainer.progress
        update = self._make_update(node, reports, examples)
        # The machine has no members to wait for, so it cuts at once, and needs no clock.
        ready = self._machine.handle(update, 0.0, self._view)
        assert ready.verdict is not None, "each update gets a verdict"
        self._refusals.note(update, ready.verdict, name)
        return ready.new_version is not None

    def _train(self, trainer: Trainer, steps: range) -> list[Trained]:
        """Leave the share of a turn that is sent in the local model; return the orders' reports."""
        local, model, short = self._local, self.model, min(self._short_steps, steps[0])
        local.rebase(model.vector, share=0.0)
        vector, first = local.vector[:], self._first_command()
        reports = [carry_out_command(trainer, first, vector, model.vector, skips=False)]
        later = replace(first, steps=short - 1, is_fresh=False, has_start=False)
        if later.steps:
            reports.append(carry_out_command(trainer, later, vector, skips=False))
        rules, short_norm = RECIPE.schedule, local.progress_norm()
        while True:
            losses = [loss for report in reports for loss in report.losses]
            done = len(losses)
            wanted = max(steps[0], min(algorithm.learning_steps(losses, rules), steps[-1]))
            if done >= wanted:
                break
            extra = replace(later, steps=wanted - done, is_extra=True)
            reports.append(carry_out_command(trainer, extra, vector, skips=False))
        if done > short:
            local.scale_progress(
                algorithm.sent_share(done, local.progress_norm(), short_norm, rules)
            )
        self.num_steps += done
        return reports

    def _first_command(self) -> TrainCommand:
        """Order one step, as a vehicle does. Its loss is the one that later losses are held to."""
        machine = self._machine
        has_moments = machine.policy.awaits_merge and machine.rules.shares_moments
        return TrainCommand(
            steps=1,
            is_fresh=True,
            has_start=True,
            integers=plain_integers(self.model.integers),
            version=self.model.version,
            proximal_mu=machine.optimizer.config.proximal_mu,
            reports_batch_norm=machine.batch_norm.mode != "off",
            reports_losses=True,
            offsets_classes=machine.offsets_classes,
            classes=machine.classes.shares,
            moments=machine.moments.summary,
            moment_gain=RECIPE.second_moment.step_gain * has_moments,
        )

    def _make_update(self, node: str, reports: list[Trained], examples: int) -> Update:
        """Encode the local model's progress exactly, and clamp it where a vehicle would."""
        version, last, large = self.model.version, reports[-1], LargeValues()
        large.on_version(self._machine.statistics[version])
        for report in reports:
            large.on_loss(report.loss)
        encoded = self._local.make_update(
            None, returns=False, covers=last.covers, clamp=large.clamp()
        )
        self._num_clamped += self._local.was_clamped
        self._num_sent[node] += 1
        return Update(
            node=node,
            seq=self._num_sent[node],
            base_version=version,
            examples=examples,
            steps=sum(report.steps for report in reports),
            layout=self._machine.gate.layout,
            run_id=RUN_ID,
            integers=last.integers,
            covers=last.covers,
            moments=next((each.moments for each in reversed(reports) if each.moments), b""),
            batch_norm=next(
                (each.batch_norm for each in reversed(reports) if each.batch_norm != NO_NEWS),
                NO_NEWS,
            ),
            classes=last.classes,
            payload=encoded.payload,
        )
