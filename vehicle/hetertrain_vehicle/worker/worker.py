"""The state machine of a training node: it decides when to train, publish, rebase, flush and hold.
It never trains or sends itself. Its parts are:

- ``states``: its states and duties, their diagrams, and the table of legal transitions.
- ``unsent_work``: what it has learnt and has not sent. That survives a rebase onto a new version.
- ``unmerged``: its sent updates that the version lacks. They stay on top of the version, too.
- ``cadence``: when the next update is due.
- ``turn``: how long its turn is, and how much of that is sent.
- ``moment_share``: the second moments that it gets from the fleet, and reports to it.
- ``class_share``: likewise, the shares of a classifier's classes.
- ``trainer_slot``: what its trainer is doing.

Each event is first noted. If the trainer has an order, the worker can only interrupt it. Everything
else happens at a step boundary (``_at_boundary``), when the local vector is the worker's again.
"""

from dataclasses import dataclass, field, replace
from math import ceil, inf

from hetertrain_core import codec
from hetertrain_core.aggregation.moment_share import MomentShare
from hetertrain_core.learning import algorithm
from hetertrain_core.learning.batch_norm.layers import is_fixed, statistics_spans
from hetertrain_core.learning.batch_norm.reports import NO_NEWS
from hetertrain_core.learning.policy import HOLD_SECONDS, Statistics, SyncPolicy
from hetertrain_core.learning.recipe import RECIPE, Recipe
from hetertrain_core.learning.tiers import Tier
from hetertrain_core.protocol.events import Tick, Waiting
from hetertrain_core.protocol.messages import (
    Pull,
    Reason,
    Receipt,
    Sync,
    TrainCommand,
    Trained,
    Update,
    UpdateOutcome,
    Verdict,
)
from hetertrain_core.protocol.model import Model, plain_integers
from hetertrain_vehicle.worker.cadence import Cadence, Pace
from hetertrain_vehicle.worker.class_share import ClassShare
from hetertrain_vehicle.worker.extras import NO_EXTRAS, Extras
from hetertrain_vehicle.worker.large_values import LargeValues
from hetertrain_vehicle.worker.local_model import LocalModel
from hetertrain_vehicle.worker.states import Duty, TransitionCause, WorkerState, after
from hetertrain_vehicle.worker.trainer_slot import TrainerSlot
from hetertrain_vehicle.worker.turn import Invited, Turn
from hetertrain_vehicle.worker.unmerged import Unmerged
from hetertrain_vehicle.worker.unsent_work import UnsentProgress, UnsentWork

DRAFT_VALUES_PER_SECOND = 200_000
"""A draft costs as much CPU time and flash as an update, so a large model has few."""
TURN_DRAFT_SECONDS = 5.0
"""A long turn is saved after this much training, and whenever its length has doubled."""


@dataclass(frozen=True, slots=True)
class TrainerReplaced:
    """The trainer failed, and another one is ready: steps since the last report are lost."""


@dataclass(frozen=True, slots=True)
class NotStored:
    """The disk did not take the update that was just made, so it was dropped and never sent."""


@dataclass(frozen=True, slots=True)
class Dismissed:
    """Publish what there is, and rest."""


Notice = Sync | Pull | Receipt | Invited | Dismissed
Event = Model | Trained | TrainerReplaced | Verdict | NotStored | Notice | Tick


@dataclass(frozen=True, slots=True)
class ProgressDraft:
    """How a node saves its unsent progress while the next update is not due yet."""

    seconds: float
    """The time between two drafts."""
    tolerance: float
    """The share of the squared norm that a draft may leave out."""


@dataclass(frozen=True, slots=True)
class Ready:
    """What the driver must do after one step, in this order."""

    publish: Update | None = None
    """Durable in the outbox, then sent."""
    flushed: int | None = None
    """Nothing to flush for this synchronisation: tell the aggregator."""
    train: TrainCommand | None = None
    interrupt: bool = False
    """Ask the trainer to stop at its next step boundary."""
    wake_at: float | None = None


@dataclass(slots=True)
class Worker:
    """One node's training of one job."""

    node: str
    policy: SyncPolicy
    tier: Tier
    examples: int
    layout: str
    next_seq: int
    in_flight: Update | None = None
    """It waits for its verdict; progress gathers in ``local - reference`` meanwhile."""
    state: WorkerState = WorkerState.JOINING
    version: int = -1
    run_id: str = ""
    num_updates: int = 0
    num_clamped: int = 0
    """How many of its updates had values cut off (``large_values``)."""
    num_steps: int = 0
    local: LocalModel = field(default_factory=LocalModel)
    unmerged: Unmerged = field(default_factory=Unmerged)
    tensors: tuple[codec.Tensor, ...] | None = None
    """As for ``codec.encode``: None until the aggregator is known to read scales."""
    recipe: Recipe = field(default=RECIPE, kw_only=True)
    """All parts of the vehicle follow it."""
    duty: Duty = Duty.PACED
    slot: TrainerSlot = field(default_factory=TrainerSlot)
    work: UnsentWork = field(init=False)
    cadence: Cadence = field(init=False)
    turn: Turn = field(init=False)
    moments: MomentShare = field(init=False)
    classes: ClassShare = field(default_factory=ClassShare, kw_only=True)
    extras: Extras | None = field(default=None, kw_only=True)
    """None until the job's description has arrived: the trainer measures them, but none leaves."""
    model_tensors: tuple[codec.Tensor, ...] = field(default=(), kw_only=True)
    """Like ``tensors``, but whatever the aggregator reads."""
    _batch_norm: bytes = field(default=b"", init=False)
    """``Update.batch_norm`` of the next update."""
    _large: LargeValues = field(default_factory=LargeValues)
    _pending: Model | None = None
    """The newest version, until the rebase onto it at the next step boundary."""
    _version_bytes: int = 0
    """The size of the newest version on the link; 0 unless it came as a difference."""
    _sync: int | None = None
    """The synchronisation that the node flushes or holds for."""
    _hold_until: float | None = None
    """The deadline of ``FLUSHING`` and ``HOLDING``."""
    _must_restart: bool = False
    """The local vector has changed, so the next order makes the trainer load it."""
    _is_fresh: bool = False
    """The next order resets the trainer's optimiser."""
    _parameters: str = "{}"
    _is_untried: bool = False
    """No step was made with changed parameters yet: an update would pass for work with them."""
    _saved_on: int | None = None
    """``Update.saved_on`` of the unsent work."""
    _wake_at: float | None = None
    """The timer that was asked for last. Each ``Ready`` replaces the driver's timer."""

    def __post_init__(self) -> None:
        rules = self.unmerged.rules = self._large.rules = self.recipe.sending
        self.work = UnsentWork(self.local, rules)
        self.turn = Turn(self.work, self.recipe.schedule)
        self.moments = MomentShare()
        self.cadence = Cadence(self.unmerged, self.recipe)

    def handle(self, event: Event, now: float) -> Ready:
        """Take one event at time ``now`` (seconds of any monotonic clock)."""
        match event:
            case Model():
                self._note_model(event)
                self.unmerged.on_model(event, now)
            case Trained():
                self._handle_progress(event)
            case TrainerReplaced():
                self.slot.on_ready()
                self._must_restart = True
            case Verdict():
                self._settle(event, now)
            case NotStored():
                self._undo_update(now)
            case Sync() if self._sits_out(event):
                return Ready(flushed=event.sync, wake_at=self._wake_at)
            case Tick():
                pass
            case _:
                self._handle_notice(event, now)
        if self.slot.has_open_order:
            interrupt = not self.slot.is_interrupted and self._should_interrupt(now)
            self.slot.is_interrupted |= interrupt
            return Ready(interrupt=interrupt)
        ready = self._at_boundary(now)
        self._wake_at = ready.wake_at
        return ready

    @property
    def is_dismissed(self) -> bool:
        """Whether the node rests until it is invited."""
        return self.duty in (Duty.RESTING, Duty.LATE)

    @property
    def _pace(self) -> Pace:
        rate = self.tier.rate_bits_per_second
        return Pace(self.policy, self.policy.period_seconds(rate, self.local.size, self.recipe))

    def _change_state(self, cause: TransitionCause) -> None:
        self.state = after(self.state, cause)
        if self.state is WorkerState.TRAINING:
            self._sync = self._hold_until = None

    def _change_duty(self, cause: TransitionCause) -> None:
        self.duty = after(self.duty, cause)

    def _sits_out(self, sync: Sync) -> bool:
        """Tell whether the node only answers a synchronisation: it takes turns, or its flush would
        miss the deadline.
        """
        return self.duty is not Duty.PACED or self.unmerged.delay_seconds > sync.deadline_seconds

    def _handle_notice(self, notice: Notice, now: float) -> None:
        match notice:
            case Receipt():
                self.unmerged.on_receipt(notice, now)
            case Sync() if self.state is not WorkerState.JOINING:
                self._change_state(TransitionCause.SYNC)
                self._sync = notice.sync
                self._hold_until = now + min(notice.deadline_seconds, HOLD_SECONDS)
            case Pull():
                self.cadence.is_pulled = True
            case Dismissed():
                self._change_duty(TransitionCause.DISMISSED)
            case Invited():
                if self.is_dismissed and not self.work.steps:
                    self.cadence.begin_period(now)
                self._change_duty(
                    TransitionCause.INVITED
                    if notice.steps is None
                    else TransitionCause.INVITED_TO_TURN
                )
                self.turn.begin(notice)

    def _note_model(self, model: Model) -> None:
        """Keep a new version until the next step boundary."""
        before = self._pending
        leads_on = before is None or before.checkpoint.vector is self.local.model
        difference = model.difference
        if difference is not None and not difference.has_grids and leads_on and self.version != -1:
            self.local.follow(model.checkpoint.vector, difference)
        self._pending, self.policy = model, model.config.policy
        self._version_bytes = model.difference_bytes

    @property
    def rests_on_work(self) -> bool:
        """Whether it rests with steps that are in no update."""
        return self.is_dismissed and not self.slot.has_open_order and self.work.steps > 0

    def unsent(self) -> UnsentProgress | None:
        """Return what is in no update, the residual included; None: there is nothing. Not while the
        trainer is at work.
        """
        if self.version == -1:
            return None
        delta = self.local.unsent(self.turn.share())
        if not self.work.steps and not delta.any():
            return None
        return UnsentProgress(
            delta, self.work.integers, self.work.steps, self.examples, self.version
        )

    def draft(self, now: float) -> ProgressDraft | None:
        """Return how to save the unsent progress; None unless a long period or turn holds it."""
        if self.turn.is_long and self.work.seconds >= TURN_DRAFT_SECONDS:
            return ProgressDraft(self.work.seconds, self.recipe.compression.tolerance_min)
        is_paced = self.in_flight is None and self.duty is Duty.PACED
        if self.policy.stretch == 1 or not is_paced or not self.work.steps:
            return None
        policy = replace(self.policy, pace_seconds=self.policy.budget_seconds)
        size = self.local.size
        seconds = policy.period_seconds(self.tier.rate_bits_per_second, size, self.recipe)
        seconds = max(seconds, size / DRAFT_VALUES_PER_SECOND)
        waited = now - self.cadence.period_began_at
        if waited < seconds or seconds >= self._pace.period_seconds:
            return None
        return ProgressDraft(seconds, policy.tolerance(waited, recipe=self.recipe))

    def restore(self, progress: UnsentProgress) -> None:
        """Add the work that was saved before the last stop. Call this before the first model."""
        assert self.version == -1, "only a worker without a model begins with progress"
        self.work.restore(progress)
        self._saved_on = max(progress.version, 0)
        self.examples = self.examples or progress.examples

    def _should_interrupt(self, now: float) -> bool:
        if self.is_dismissed:
            return True
        is_pulled = self.cadence.is_pulled and self.duty is Duty.PACED
        is_asked = self.state is WorkerState.FLUSHING or (
            is_pulled and now >= self.cadence.ready_at(self._pace)
        )
        can_answer = is_asked and self.in_flight is None
        must_hold = self.state is WorkerState.FLUSHING and self.policy.hold_at_sync
        return self._pending is not None or can_answer or must_hold or self._is_due(now)

    def _handle_progress(self, report: Trained) -> None:
        self.slot.close_command()
        self.work.add(report, self.version)
        self.num_steps += report.steps
        self.examples = report.examples or self.examples
        if report.batch_norm != NO_NEWS or not self._batch_norm:
            self._batch_norm = report.batch_norm
        if not report.steps:
            return
        self._large.on_loss(report.loss)
        if report.moments:
            self.moments.own, self.moments.is_initial = report.moments, not self.version
        self.classes.own = report.classes
        self._is_untried = False
        self.cadence.step_seconds = report.seconds / report.steps
        self.turn.add(report)
        if self.duty is Duty.TURN and self.turn.is_over(self.examples):
            self._change_duty(TransitionCause.TURN_OVER)

    def keep_nothing_refused(self) -> None:
        """Let the update in flight not return if it is refused: another aggregator, to which it was
        offered before, may have counted it.
        """
        if self.in_flight is not None:
            self.in_flight = replace(self.in_flight, payload=b"")

    def _settle(self, verdict: Verdict, now: float) -> None:
        """End the flight. A rejected update returns to the unsent work, unless its run is over."""
        update, self.in_flight = self.in_flight, None
        self.cadence.on_verdict(verdict, self.policy, now)
        self.unmerged.on_verdict(verdict)
        if verdict.is_refusal:
            self._end_hold_for_update()
        returns = verdict.outcome is UpdateOutcome.REJECTED and verdict.reason != Reason.RUN_ID
        if returns and update is not None and update.payload:
            if update.saved_on is not None:
                self._saved_on = update.saved_on
            elif not self.num_updates:  # It was in the outbox at the node's start.
                self._saved_on = update.base_version
            is_stale = verdict.reason == Reason.LAG
            self.work.take_refused(update, self.version, self.policy.max_lag, is_stale=is_stale)
            if self.is_dismissed:
                self._change_duty(
                    TransitionCause.REFUSED_AS_STALE if is_stale else TransitionCause.REFUSED
                )

    def _undo_update(self, now: float) -> None:
        """Undo the update that was just made, and wait before making the next."""
        update, self.in_flight = self.in_flight, None
        assert update is not None, "it was just made"
        self.next_seq, self._saved_on = update.seq, update.saved_on
        self.num_updates -= 1
        self.unmerged.drop(update.seq)
        self.work.restore_update(update)
        self.cadence.on_not_stored(now)
        self._end_hold_for_update()

    def _end_hold_for_update(self) -> None:
        """Train on after an update has failed, because the awaited version still needs one."""
        if self.state is WorkerState.HOLDING and self._sync is None:
            self._change_state(TransitionCause.UPDATE_RETURNED)

    def _at_boundary(self, now: float) -> Ready:
        """Decide what to do between two steps: first publish, then rebase, then train or wait."""
        if self.state is WorkerState.JOINING and self._pending is None:
            return Ready()
        if self.turn.is_long and self.duty is not Duty.TURN:
            self.turn.end_long()
            self._must_restart = True
        publish: Update | None = None
        flushed: int | None = None
        if self.state is WorkerState.FLUSHING and self.in_flight is None:
            publish = self._publish(now, self._sync)
            flushed = self._sync if publish is None else None
            self._change_state(
                TransitionCause.HOLD if self.policy.hold_at_sync else TransitionCause.FLUSHED
            )
        elif self.state is WorkerState.TRAINING and self._is_due(now):
            publish = self._publish(now, None)
            if self.policy.hold_after_update:
                self._change_state(TransitionCause.HOLD)
                self._hold_until = now + HOLD_SECONDS
        self._rebase(now)
        if self._hold_until is not None and now >= self._hold_until:
            self._change_state(TransitionCause.DEADLINE)
        trains_on = self.state is WorkerState.FLUSHING and not self.policy.hold_at_sync
        if self._pauses or (self.state is not WorkerState.TRAINING and not trains_on):
            retry_at = self.cadence.blocked_until
            wake_at = self._hold_until or (retry_at if now < retry_at else None)
            return Ready(publish, flushed, wake_at=wake_at)
        return Ready(publish, flushed, self._train(now))

    @property
    def _pauses(self) -> bool:
        if self.in_flight is not None and self.policy.clock_bound is not None:
            return True  # The verdict is withheld while this node is too far ahead.
        if self.is_dismissed or self.in_flight is None or not self.turn.invited.is_bounded:
            return self.is_dismissed
        sendable_seconds = self.recipe.compression.periods_max * self._pace.period_seconds
        return self.work.seconds >= max(self.recipe.sending.unsent_seconds_max, sendable_seconds)

    def _rebase(self, now: float) -> None:
        """Move onto the pending model, carrying the unsent progress."""
        model, self._pending = self._pending, None
        is_merged = self.unmerged.forget_merged(now)
        if model is None:
            if is_merged:  # The receipt came after its version.
                self.local.rebase(self.local.model, unmerged=self.unmerged.deltas)
                self._must_restart = True
            return
        share = self.work.move_to(model, self.version)
        if self.run_id not in ("", model.config.run_id):
            # Progress and optimiser state would bring back what a rollback has discarded.
            self.work.clear()
            share, self._is_fresh, self.cadence.period_began_at = 0.0, True, now
        self.version, self.run_id = model.version, model.config.run_id
        carried = self.cadence.carried_share(self._pace, self.work.steps) if is_merged else 1.0
        self.local.rebase(model.checkpoint.vector, share, self.unmerged.deltas, carried)
        self._large.on_version(model.config.statistics.get(model.version, Statistics()))
        self.moments.on_model(model)
        self.classes.on_model(model)
        self.cadence.on_rebase()
        self._must_restart = True
        self._is_fresh = self._is_fresh or model.sync is not None
        if self._parameters != model.config.policy.parameters:
            self._parameters = model.config.policy.parameters
            self._is_untried = self.state is not WorkerState.JOINING
            self._is_fresh = self._is_fresh or self._is_untried
        if self.state is WorkerState.JOINING and not self.work.steps:
            # The first update spans a period, as all others do: one of a single step would show the
            # fleet a norm that is usual for nobody. Progress of an earlier life goes at once.
            self.cadence.period_began_at = now
        ends_hold = self.state is WorkerState.HOLDING and self._sync in (None, model.sync)
        if self.state is WorkerState.JOINING or ends_hold:
            self._change_state(TransitionCause.MODEL)

    def _is_due(self, now: float) -> bool:
        if self.in_flight is not None or not self._may_publish(now):
            return False
        if self.duty is Duty.PACED:
            return now >= self.cadence.due_at(self._pace, self.work.steps)
        return self.duty is Duty.RESTING

    def _may_publish(self, now: float) -> bool:
        """Tell whether there is progress, all that it is weighed by, room to store it, and an
        aggregator that takes it.
        """
        has_progress = self.work.steps > 0 and self.examples > 0 and self.work.covers is not None
        return has_progress and not self._is_untried and now >= self.cadence.blocked_until

    def _publish(self, now: float, sync: int | None) -> Update | None:
        """Encode the unsent progress to the tier's byte budget; None: there is none to send."""
        if not self._may_publish(now):
            return None
        assert self.work.covers is not None, "else it may not publish"
        restarts = not self.policy.is_dense
        # What the last update before a rest leaves out waits long, or is lost with the power.
        waited = HOLD_SECONDS if self.is_dismissed else now - self.cadence.period_began_at
        budget = self.policy.budget_bytes(self.tier, self.local.size, waited, recipe=self.recipe)
        encoded = self.local.make_update(
            budget,
            returns=restarts,
            covers=self.work.covers,
            tolerance=self.policy.tolerance(waited, recipe=self.recipe),
            clamp=self._large.clamp(),
            tensors=self.tensors,
        )
        self._must_restart = self._must_restart or restarts or self.local.was_clamped
        extras = self.extras or NO_EXTRAS
        update = Update(
            node=self.node,
            seq=self.next_seq,
            base_version=self.version,
            examples=self.examples,
            steps=self.work.steps,
            layout=self.layout,
            run_id=self.run_id,
            sync=sync,
            integers=plain_integers(self.work.integers),
            covers=self.work.covers,
            moments=self.moments.pop_own(len(encoded.payload)) if extras.moments else b"",
            saved_on=self._saved_on,
            batch_norm=self._batch_norm if extras.batch_norm else self._batch_norm and NO_NEWS,
            classes=self.classes.pop_own() if extras.classes else {},
            payload=encoded.payload,
        )
        if self.policy.awaits_merge:
            self.unmerged.add(update, encoded.decoded, now, is_timed=not self.is_dismissed)
            sent = len(update.payload)
            airtime = self.tier.seconds_for(sent + max(sent, self._version_bytes))
            period, rules = self._pace.period_seconds, self.recipe.compression
            self.cadence.fills_link = restarts and algorithm.fills_link(airtime, period, rules)
        self.next_seq += 1
        self.num_updates += 1
        self.num_clamped += self.local.was_clamped
        self.in_flight, self._saved_on = update, None
        self._batch_norm = self._batch_norm and NO_NEWS
        self.work.clear()
        self.cadence.on_update(now)
        return update

    def _slice(self, now: float) -> tuple[int, int]:
        """Return the steps of the next order, and the most that it may train (0: no limit)."""
        pace = self._pace
        # A large model's slices grow only once the step time is known.
        is_timed = self.num_updates or self.turn.is_extra
        steps = self.cadence.slice_steps(pace, self.local.size if is_timed else 0, now)
        if self.turn.invited.steps is not None:
            left, least = self.turn.steps_left(self.examples), 1
        elif self.policy.pace_steps is not None:
            left = self.policy.pace_steps - self.work.steps
            # While no update can leave, single steps would only keep the agent busy.
            least = max(1, ceil(min(steps, self.cadence.steps_until_ready(pace, now))))
        else:
            return steps, 0
        return max(least, min(steps, left)), max(least, left)

    def _train(self, now: float) -> TrainCommand:
        if self.duty is Duty.TURN:
            self.turn.go_on(awaits_verdict=self.in_flight is not None)
        steps, steps_max = self._slice(now)
        if self._must_restart and is_fixed(self.work.integers):
            # Work from before they were fixed could take a variance to zero.
            for span in statistics_spans(self.model_tensors):
                self.local.vector[span] = self.local.model[span]
        # The other schemes stay as they were published.
        extras = (self.extras or Extras()) if self.policy.awaits_merge else NO_EXTRAS
        is_invited = self.duty is Duty.TURN and self.turn.invited.offsets_classes
        offsets_classes = extras.classes and is_invited
        command = TrainCommand(
            steps=steps,
            steps_max=steps_max,
            is_fresh=self._is_fresh,
            parameters=self._parameters,
            integers=plain_integers(self.work.integers) if self._must_restart else (),
            has_start=self._must_restart,
            version=self.version,
            run_id=self.run_id,
            is_extra=self.turn.is_extra,
            moment_gain=self._moment_gain() if extras.moments else 0.0,
            moments=self.moments.summary_for(self.version),
            reports_batch_norm=extras.batch_norm,
            reports_losses=self.turn.follows_loss,
            offsets_classes=offsets_classes,
            classes=self.classes.for_trainer if offsets_classes else {},
        )
        self._must_restart = self._is_fresh = False
        self.slot.open_command()
        return command

    def _moment_gain(self) -> float:
        if self.duty is not Duty.PACED:
            return self.recipe.second_moment.step_gain
        steps, step_seconds = inf, self.cadence.step_seconds
        if self.policy.pace_steps is None and step_seconds:
            steps = self._pace.period_seconds / step_seconds
        return algorithm.step_gain(steps, self.recipe)

    def with_start(self, command: TrainCommand) -> TrainCommand:
        """Return a command for a trainer that has held another model since its last one."""
        return replace(command, has_start=True, integers=plain_integers(self.work.integers))

    def waiting_for(self) -> Waiting:
        """Say what the node does or waits for, for people and programs."""
        match self.state:
            case WorkerState.JOINING:
                return Waiting("model", "the first model")
            case WorkerState.TRAINING if self.is_dismissed:
                return Waiting("model", "the newest version")
            case WorkerState.TRAINING if self._pauses and self.policy.clock_bound is not None:
                return Waiting("slowest", "the slowest vehicle of its cell")
            case WorkerState.TRAINING if self._pauses:
                return Waiting("verdict", "its last update to be acknowledged")
            case WorkerState.TRAINING:
                return Waiting("nothing", f"trains on version {self.version}")
            case WorkerState.FLUSHING:
                return Waiting("flush", f"the upload of its progress for sync {self._sync}")
            case WorkerState.HOLDING if self._sync is not None:
                return Waiting("sync", f"the model of sync {self._sync}")
            case _:
                return Waiting("version", f"the version after {self.version}")
