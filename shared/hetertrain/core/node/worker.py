"""The state machine of a training node: train, publish, rebase, flush and hold. It never trains or
sends itself.

::

    JOINING --model--> TRAINING --pace reached, link free--> publish, TRAINING
    (semi-asynchronous)
                          |   ^                          \\-> publish, HOLDING
                          (hold_after_update)
             sync notice  |   |  the sync's model, the next version, or the deadline
                          v   |
                       FLUSHING --flush published, or nothing to flush--> HOLDING

When a version arrives, the node rebases at its next step boundary: unsent progress survives
(``local_model``), and so do updates that the version lacks, which also set the pace (``unmerged``).
A node that is dismissed, or has taken its turn, publishes what it has and trains no more until it
is invited (``turns``).
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from enum import StrEnum
from math import ceil, inf

import numpy as np

from hetertrain import codec
from hetertrain.core.aggregation.relay import plain_integers
from hetertrain.core.aggregation.update import Model
from hetertrain.core.events import Tick, Waiting
from hetertrain.core.layout import Integers, Range, Vector
from hetertrain.core.messages import (
    Outcome,
    Pull,
    Reason,
    Receipt,
    Sync,
    TrainCommand,
    Trained,
    Update,
    Verdict,
)
from hetertrain.core.node.large_values import LargeValues
from hetertrain.core.node.local_model import LocalModel
from hetertrain.core.node.unmerged import Unmerged
from hetertrain.core.pacing.turns import TURN_STEPS
from hetertrain.core.policy import (
    BUDGET_SHARE,
    HOLD_SECONDS,
    LATE_DAMPING,
    PERIODS_MAX,
    Statistics,
    SyncPolicy,
    WeightPolicy,
)
from hetertrain.core.retry import RetryDelay
from hetertrain.core.tiers import Tier

SLICE_SECONDS = 0.25
"""How much training is ordered at a time; a step boundary is at most one step away in any case."""
SLICE_VALUES_PER_SECOND, SLICE_SECONDS_MAX = 1e6, 10.0
"""Each slice ends with a copy of the model, so a large model has longer ones."""
DRAFT_VALUES_PER_SECOND = 200_000
"""A draft costs as much CPU time and flash as an update, so a large model has few."""
TURN_SECONDS_MAX = 120.0
"""A turn ends after so much training, however few its steps: the trip may be short."""
UNSENT_SECONDS_MAX = 300.0
"""Training pauses when so much of it waits for the link."""
FRESH_LAG = 16
"""Unsent progress that is further behind is discounted by its staleness."""
SETTLE_PERIODS = 0.6
"""A node trains on the version with its last update for this share of its period at least."""
CARRIED_PERIODS = 1.5
"""Of what a node learns while it waits for that version, so many periods' worth is kept. The rest
is mostly drift towards its own data."""


class State(StrEnum):
    """What a worker is doing."""

    JOINING = "joining"
    TRAINING = "training"
    FLUSHING = "flushing"
    HOLDING = "holding"


@dataclass(frozen=True, slots=True)
class TrainerReplaced:
    """The trainer failed, and another one is ready: steps since the last report are lost."""


@dataclass(frozen=True, slots=True)
class NotStored:
    """The disk did not take the update that was just made: it was not sent, and is no more."""


@dataclass(frozen=True, slots=True)
class Invited:
    """Train: one update of so many ``steps``, or without them at the policy's pace."""

    steps: int | None = None
    is_bounded: bool = False
    """Pause when much work waits for the link."""


@dataclass(frozen=True, slots=True)
class Dismissed:
    """Publish what there is, and rest."""


Notice = Sync | Pull | Receipt | Invited | Dismissed
Event = Model | Trained | TrainerReplaced | Verdict | NotStored | Notice | Tick


@dataclass(frozen=True, slots=True)
class Progress:
    """What a node has learnt and has in no update."""

    delta: Vector
    integers: Integers
    steps: int
    examples: int
    version: int = -1
    """What it was learnt on; -1: not known."""


@dataclass(frozen=True, slots=True)
class Draft:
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
    state: State = State.JOINING
    version: int = -1
    run_id: str = ""
    num_updates: int = 0
    num_clamped: int = 0
    """How many of its updates had values cut off (``large_values``)."""
    num_steps: int = 0
    local: LocalModel = field(default_factory=LocalModel)
    unmerged: Unmerged = field(default_factory=Unmerged)
    is_dismissed: bool = False
    tensors: tuple[codec.Tensor, ...] | None = None
    """As for ``codec.encode``: None until the aggregator is known to read scales."""
    _fills_link: bool = False
    """The last update was cut to the link's budget. What follows is mostly the rest of the same
    work, so it does not wait for a version."""
    _invited: Invited = field(default_factory=Invited)
    _weights: WeightPolicy = field(default_factory=WeightPolicy)
    _large: LargeValues = field(default_factory=LargeValues)
    _learnt_on: int = -1
    """The version of the newest unsent step."""
    _seconds_unsent: float = 0.0
    _turn_steps: int = 0
    """Made since the invitation."""
    _is_late: bool = False
    """Work came back as too stale: it waits for the next invitation, and so for a newer base."""
    _integers: Integers = field(default_factory=lambda: np.empty(0, np.int64))
    _pending: Model | None = None
    _is_training: bool = False
    _is_interrupted: bool = False
    _must_restart: bool = False
    _is_fresh: bool = False
    _parameters: str = "{}"
    _is_untried: bool = False
    """No step was made with changed parameters yet: an update would pass for work with them."""
    _covers: Range | None = None
    """Which values the trainer trains; None: it has not said so yet."""
    _steps_unsent: int = 0
    _published_at: float = 0.0
    _store_delay: RetryDelay = field(default_factory=RetryDelay)
    _store_at: float = 0.0
    """No update is made before: there is no room for it."""
    _has_sent: bool = False
    """An update was made on the present model."""
    _refused_until: float = 0.0
    """No update is made on the present model before: it would be refused."""
    _step_seconds: float = SLICE_SECONDS
    _is_pulled: bool = False
    _sync: int | None = None
    _hold_until: float | None = None
    _wake_at: float | None = None
    """The timer that was asked for last. Each ``Ready`` replaces the driver's timer."""

    def handle(self, event: Event, now: float) -> Ready:
        """Take one event at time ``now`` (seconds of any monotonic clock)."""
        match event:
            case Model():
                self._note_model(event)
                self.unmerged.on_model(event, now)
            case Trained():
                self._handle_progress(event)
            case TrainerReplaced():
                self._is_training = self._is_interrupted = False
                self._must_restart = True
            case Verdict():
                self._settle(event, now)
            case NotStored():
                self._take_back(now)
            case Sync() if self._sits_out(event):
                return Ready(flushed=event.sync, wake_at=self._wake_at)
            case Tick():
                pass
            case _:
                self._handle_notice(event, now)
        if self._is_training:
            interrupt = not self._is_interrupted and self._should_interrupt(now)
            self._is_interrupted = self._is_interrupted or interrupt
            return Ready(interrupt=interrupt)
        ready = self._at_boundary(now)
        self._wake_at = ready.wake_at
        return ready

    def _sits_out(self, sync: Sync) -> bool:
        """Tell whether the node only answers a synchronisation: it takes turns, or its flush would
        miss the deadline.
        """
        is_far = self.unmerged.delay_seconds > sync.deadline_seconds
        return self.is_dismissed or self._invited.steps is not None or is_far

    def _handle_notice(self, notice: Notice, now: float) -> None:
        match notice:
            case Receipt():
                self.unmerged.on_receipt(notice, now)
            case Sync():
                self._begin_flush(notice, now)
            case Pull():
                self._is_pulled = True
            case Dismissed():
                self.is_dismissed = True
            case Invited():
                if self.is_dismissed and not self._steps_unsent:
                    self._published_at, self._is_pulled = now, False
                self._turn_steps, self._is_late = 0, False
                self._invited, self.is_dismissed = notice, False

    def _note_model(self, model: Model) -> None:
        """Keep a new version until the next step boundary."""
        before = self._pending
        leads_on = before is None or before.checkpoint.vector is self.local.model
        difference = model.difference
        if difference is not None and not difference.has_grids and leads_on and self.version != -1:
            self.local.follow(model.checkpoint.vector, difference)
        self._pending, self.policy = model, model.config.policy

    def _begin_flush(self, notice: Sync, now: float) -> None:
        if self.state is not State.JOINING:
            self._sync = notice.sync
            self._hold_until = now + min(notice.deadline_seconds, HOLD_SECONDS)
            self.state = State.FLUSHING

    @property
    def rests_on_work(self) -> bool:
        """Whether it rests with steps that are in no update."""
        return self.is_dismissed and not self._is_training and self._steps_unsent > 0

    def unsent(self) -> Progress | None:
        """Return what is in no update, the residual included; None: there is nothing. Not while the
        trainer is at work.
        """
        if self.version == -1:
            return None
        delta = self.local.unsent()
        if not self._steps_unsent and not delta.any():
            return None
        return Progress(delta, self._integers, self._steps_unsent, self.examples, self.version)

    def draft(self, now: float) -> Draft | None:
        """Return how to save the unsent progress; None unless a long period holds it back."""
        is_paced = self.in_flight is None and self._invited.steps is None and not self.is_dismissed
        if self.policy.stretch == 1 or not is_paced or not self._steps_unsent:
            return None
        policy = replace(self.policy, pace_seconds=self.policy.budget_seconds)
        seconds = policy.period_seconds(self.tier.rate_bits_per_second, self.local.size)
        seconds = max(seconds, self.local.size / DRAFT_VALUES_PER_SECOND)
        waited = now - self._published_at
        if waited < seconds or seconds >= self._period_seconds():
            return None
        return Draft(seconds, policy.tolerance(waited))

    def restore(self, progress: Progress) -> None:
        """Have what an earlier life had not sent; the first model is to come."""
        assert self.version == -1, "only who has no model yet begins with progress"
        self.local.learn(codec.Decoded(progress.delta.size, progress.delta))
        self._integers = progress.integers
        self._steps_unsent += progress.steps
        self._learnt_on = progress.version
        self.examples = self.examples or progress.examples

    take_up = restore  # Its name up to 0.3.0.

    def _should_interrupt(self, now: float) -> bool:
        if self.is_dismissed:
            return True
        is_pulled = self._is_pulled and self._invited.steps is None and now >= self._ready_at()
        is_asked = self.state is State.FLUSHING or is_pulled
        can_answer = is_asked and self.in_flight is None
        must_hold = self.state is State.FLUSHING and self.policy.hold_at_sync
        return self._pending is not None or can_answer or must_hold or self._is_due(now)

    def _handle_progress(self, report: Trained) -> None:
        self._is_training = self._is_interrupted = False
        self._integers = np.asarray(report.integers, np.int64)
        self._steps_unsent += report.steps
        self.num_steps += report.steps
        self.examples = report.examples or self.examples
        self._covers = report.covers
        if report.steps:
            self._large.on_loss(report.loss)
            self._is_untried = False
            self._step_seconds = report.seconds / report.steps
            self._learnt_on = self.version
            self._seconds_unsent += report.seconds
            self._turn_steps += report.steps
            if (turn := self._invited.steps) is not None:
                is_long = self._seconds_unsent >= TURN_SECONDS_MAX
                self.is_dismissed |= self._turn_steps >= turn or is_long

    def keep_nothing_refused(self) -> None:
        """Let the update in flight not return if it is refused: another aggregator, to which it was
        offered before, may have counted it.
        """
        if self.in_flight is not None:
            self.in_flight = replace(self.in_flight, payload=b"")

    def _settle(self, verdict: Verdict, now: float) -> None:
        """End the flight; a rejected delta returns, discounted, to the unsent progress, unless its
        run has ended.

        A node that holds for the next version while its update was refused trains on: the version
        waits for an update of it.
        """
        update, self.in_flight = self.in_flight, None
        self._store_delay = RetryDelay()
        self.unmerged.on_verdict(verdict)
        self._large.on_verdict(verdict)
        if verdict.is_refusal and self.state is State.HOLDING and self._sync is None:
            self._resume()
        if verdict.outcome is not Outcome.REJECTED:
            return
        if self._has_sent:
            # Only another model changes that, and a long download is to halve nothing twice. But
            # the version that a stepwise node holds for may wait for an update of it.
            wait = 0.0 if self.policy.hold_after_update else HOLD_SECONDS
            self._refused_until = now + wait
        if update is not None and update.payload and verdict.reason != Reason.RUN_ID:
            refused = codec.parse(update.payload, codec.announced_size(update.payload))
            is_stale = verdict.reason == Reason.LAG
            self._is_late = is_stale and self.is_dismissed
            factor = self._discount(update.base_version) if is_stale else LATE_DAMPING
            self.local.learn(refused.scaled(factor))
            if not self._steps_unsent:
                self._learnt_on = update.base_version if is_stale else self.version
            self._steps_unsent = max(self._steps_unsent + update.steps * is_stale, 1)

    def _discount(self, base: int) -> float:
        """Return what work that began on version ``base`` counts for on the present one."""
        lag = self.version - base
        is_stale = base >= 0 and lag > min(FRESH_LAG, self.policy.max_lag)
        return self._weights.discount(lag) if is_stale else 1.0

    def _take_back(self, now: float) -> None:
        """Have an update's progress again as if it had not been made, and wait before the next."""
        update, self.in_flight = self.in_flight, None
        assert update is not None, "it was just made"
        self.next_seq = update.seq
        self.unmerged.drop(update.seq)
        self.num_updates -= 1
        self._steps_unsent += update.steps
        self.local.learn(codec.parse(update.payload, self.local.size))
        self._store_at = now + self._store_delay.failed()
        if self.state is State.HOLDING and self._sync is None:
            self._resume()

    def _at_boundary(self, now: float) -> Ready:
        """Decide what to do between two steps."""
        if self.state is State.JOINING and self._pending is None:
            return Ready()
        publish: Update | None = None
        flushed: int | None = None
        if self.state is State.FLUSHING and self.in_flight is None:
            publish = self._publish(now, self._sync)
            flushed = self._sync if publish is None else None
            if self.policy.hold_at_sync:
                self.state = State.HOLDING
            else:
                self._resume()
        elif self.state is State.TRAINING and self.in_flight is None and self._is_due(now):
            publish = self._publish(now, None)
            if self.policy.hold_after_update:
                self.state = State.HOLDING
                self._hold_until = now + HOLD_SECONDS
        self._rebase(now)
        if self.state in (State.HOLDING, State.FLUSHING) and self._is_hold_over(now):
            self._resume()
        trains_on = self.state is State.FLUSHING and not self.policy.hold_at_sync
        if self._pauses or (self.state is not State.TRAINING and not trains_on):
            retry_at = max(self._store_at, self._refused_until)
            wake_at = self._hold_until or (retry_at if now < retry_at else None)
            return Ready(publish, flushed, wake_at=wake_at)
        return Ready(publish, flushed, self._train(now))

    @property
    def _pauses(self) -> bool:
        if self.in_flight is not None and self.policy.clock_bound is not None:
            return True  # The verdict is withheld while this node is too far ahead.
        if self.is_dismissed or self.in_flight is None or not self._invited.is_bounded:
            return self.is_dismissed
        return self._seconds_unsent >= max(UNSENT_SECONDS_MAX, PERIODS_MAX * self._period_seconds())

    def _rebase(self, now: float) -> None:
        """Move onto the pending model, carrying the unsent progress."""
        model, self._pending = self._pending, None
        is_merged = self.unmerged.forget_merged(now)
        if model is None:
            if is_merged:  # The receipt came after its version.
                self.local.rebase(self.local.model, unmerged=self.unmerged.deltas)
                self._must_restart = True
            return
        checkpoint = model.checkpoint
        ends_hold = self._sync is None or model.sync == self._sync
        self._weights = model.config.weights
        self._large.on_version(model.config.statistics.get(model.version, Statistics()))
        before = self._discount(self._learnt_on)
        is_other_run = self.run_id not in ("", model.config.run_id)
        self.version, self.run_id = model.version, model.config.run_id
        share = min(1.0, self._discount(self._learnt_on) / before) if self._steps_unsent else 1.0
        if is_other_run:
            # Progress and optimiser state would bring back what a rollback has discarded.
            share, self._steps_unsent, self._seconds_unsent = 0.0, 0, 0.0
            self._is_fresh, self._published_at = True, now
        carried = self._carried_share() if is_merged else 1.0
        self.local.rebase(checkpoint.vector, share, self.unmerged.deltas, carried)
        self._has_sent, self._refused_until = False, 0.0
        is_first = self._integers.shape != checkpoint.integers.shape
        integers = checkpoint.integers
        self._integers = integers if is_first else np.maximum(integers, self._integers)
        self._must_restart = True
        self._is_fresh = self._is_fresh or model.sync is not None
        if self._parameters != model.config.policy.parameters:
            self._parameters = model.config.policy.parameters
            self._is_untried = self.state is not State.JOINING
            self._is_fresh = self._is_fresh or self._is_untried
        if self.state is State.JOINING and not self._steps_unsent:
            # The first update spans a period, as all others do: one of a single step would show the
            # fleet a norm that is usual for nobody. Progress of an earlier life goes at once.
            self._published_at = now
        if self.state is State.JOINING or (self.state is State.HOLDING and ends_hold):
            self._resume()

    def _carried_share(self) -> float:
        """Return what is kept of the progress made while the last update was on its way; a turn's
        worth of steps at least, which is too little to drift.
        """
        delay, seconds = self.unmerged.delay_seconds, CARRIED_PERIODS * self._period_seconds()
        if self._fills_link or delay <= seconds or self._steps_unsent <= TURN_STEPS:
            return 1.0
        return max(seconds / delay, TURN_STEPS / self._steps_unsent)

    def _resume(self) -> None:
        self.state = State.TRAINING
        self._sync = None
        self._hold_until = None

    def _is_hold_over(self, now: float) -> bool:
        return self._hold_until is not None and now >= self._hold_until

    def _is_due(self, now: float) -> bool:
        if self.in_flight is not None or not self._may_publish(now):
            return False
        if self.is_dismissed or self._invited.steps is not None:
            return self.is_dismissed and not self._is_late
        if now < self._ready_at():
            return False
        if self._is_pulled:
            return True
        policy = self.policy
        if policy.pace_steps is not None and self._steps_unsent >= policy.pace_steps:
            return True
        return now >= self._paced_at()

    def _paced_at(self) -> float:
        """Return when the policy's pace in seconds asks for the next update."""
        if self.policy.pace_seconds is None:
            return inf
        return self._published_at + self._period_seconds()

    def _ready_at(self) -> float:
        """Return when the earlier updates allow the next. A pace in steps may be far shorter than
        the period, so only the delay then says how long to train on the new version.
        """
        seconds = 0.0 if self.policy.pace_steps else SETTLE_PERIODS * self._period_seconds()
        return self.unmerged.ready_at(seconds, waits=not self._fills_link)

    def _may_publish(self, now: float) -> bool:
        """Tell whether there is progress, all that it is weighed by, room to store it, and an
        aggregator that takes it.
        """
        has_progress = self._steps_unsent > 0 and self.examples > 0 and self._covers is not None
        return (
            has_progress
            and not self._is_untried
            and now >= max(self._store_at, self._refused_until)
        )

    def _period_seconds(self) -> float:
        rate = self.tier.rate_bits_per_second
        return self.policy.period_seconds(rate, self.local.size)

    def _publish(self, now: float, sync: int | None) -> Update | None:
        """Encode the unsent progress to the tier's byte budget; None: there is none to send."""
        if not self._may_publish(now):
            return None
        assert self._covers is not None, "else it may not publish"
        restarts = not self.policy.is_dense
        # What the last update before a rest leaves out waits long, or is lost with the power.
        waited = HOLD_SECONDS if self.is_dismissed else now - self._published_at
        budget = self.policy.budget_bytes(
            self.tier, self.local.size, waited, is_flush=sync is not None
        )
        encoded = self.local.make_update(
            budget,
            returns=restarts,
            covers=self._covers,
            tolerance=self.policy.tolerance(waited),
            clamp=self._large.clamp(),
            tensors=self.tensors,
        )
        self._must_restart = self._must_restart or restarts or self.local.was_clamped
        update = Update(
            node=self.node,
            seq=self.next_seq,
            base_version=self.version,
            examples=self.examples,
            steps=self._steps_unsent,
            layout=self.layout,
            run_id=self.run_id,
            sync=sync,
            integers=plain_integers(self._integers),
            covers=self._covers,
            payload=encoded.payload,
        )
        if self.policy.awaits_merge:
            self.unmerged.add(update, encoded.decoded, now, is_timed=not self.is_dismissed)
            airtime = self.tier.seconds_for(len(update.payload))
            self._fills_link = restarts and 2 * airtime > BUDGET_SHARE * self._period_seconds()
        self.next_seq += 1
        self.num_updates += 1
        self.num_clamped += self.local.was_clamped
        self.in_flight, self._has_sent = update, True
        self._steps_unsent, self._seconds_unsent = 0, 0.0
        self._published_at = now
        self._is_pulled = False
        return update

    def _train(self, now: float) -> TrainCommand:
        seconds, left = SLICE_SECONDS, max(self._ready_at(), self._paced_at()) - now
        if self.num_updates:  # The step time is known by now.
            longer = min(self.local.size / SLICE_VALUES_PER_SECOND, SLICE_SECONDS_MAX)
            seconds = max(seconds, longer)
        if 0 < left < seconds:  # Nodes that are alike then stay in step.
            seconds = left + self._step_seconds / 2
        steps = max(1, round(seconds / max(self._step_seconds, 1e-6)))
        steps_max = 0
        if self._invited.steps is not None:
            steps_max = max(1, self._invited.steps - self._turn_steps)
            steps = min(steps, steps_max)
        elif self.policy.pace_steps is not None and now >= self._ready_at():
            steps_max = max(1, self.policy.pace_steps - self._steps_unsent)
            steps = min(steps, steps_max)
        elif self.policy.pace_steps is not None:
            # No update can leave for now, so single steps would only keep the agent busy.
            waiting = ceil(min(steps, (self._ready_at() - now) / max(self._step_seconds, 1e-6)))
            steps = max(waiting, min(steps, self.policy.pace_steps - self._steps_unsent))
            steps_max = max(1, steps, self.policy.pace_steps - self._steps_unsent)
        command = TrainCommand(
            steps=steps,
            steps_max=steps_max,
            is_fresh=self._is_fresh,
            parameters=self._parameters,
            integers=plain_integers(self._integers) if self._must_restart else (),
            has_start=self._must_restart,
            version=self.version,
            run_id=self.run_id,
        )
        self._must_restart = self._is_fresh = False
        self._is_training = True
        return command

    def with_start(self, command: TrainCommand) -> TrainCommand:
        """Return a command for a trainer that has held another model since its last one."""
        return replace(command, has_start=True, integers=plain_integers(self._integers))

    def waiting_for(self) -> Waiting:
        """Say what the node does or waits for, for people and programs."""
        match self.state:
            case State.JOINING:
                return Waiting("model", "the first model")
            case State.TRAINING if self.is_dismissed:
                return Waiting("model", "the newest version")
            case State.TRAINING if self._pauses and self.policy.clock_bound is not None:
                return Waiting("slowest", "the slowest vehicle of its cell")
            case State.TRAINING if self._pauses:
                return Waiting("verdict", "its last update to be acknowledged")
            case State.TRAINING:
                return Waiting("nothing", f"trains on version {self.version}")
            case State.FLUSHING:
                return Waiting("flush", f"sync {self._sync}: the flush of its progress")
            case State.HOLDING if self._sync is not None:
                return Waiting("sync", f"sync {self._sync}: the synchronisation's model")
            case _:
                return Waiting("version", f"the version after {self.version}")
