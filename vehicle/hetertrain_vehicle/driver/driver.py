"""One vehicle's machines and stores as a whole, driven by events and time: no thread, no clock, no
socket.

The agent drives it with a real connection and a trainer process; the simulator drives the same with
a virtual clock. An update is in the outbox before its first publish and leaves it with the
aggregator's verdict only.
"""

from dataclasses import replace
from math import inf

from hetertrain_core.aggregation.pacing.budget import Budget
from hetertrain_core.aggregation.pacing.turns import AWAITS_BUDGET
from hetertrain_core.base.errors import FrameError, LayoutError, StoreError
from hetertrain_core.base.logging import Logger
from hetertrain_core.base.reasons import Code, Coded, reasons_in, recoded
from hetertrain_core.base.text import without_middle
from hetertrain_core.learning.tiers import Tier
from hetertrain_core.link.uplink.evaluation_client import Fetched
from hetertrain_core.link.uplink.received import DownloadCause
from hetertrain_core.link.uplink.uplink import Heard, Uplink
from hetertrain_core.link.uplink.version_floor import SavedVersionFloor
from hetertrain_core.link.upstream import Link
from hetertrain_core.protocol import topics
from hetertrain_core.protocol.code_mark import is_other_code
from hetertrain_core.protocol.description import ModelDescription, differing_text
from hetertrain_core.protocol.events import Tick
from hetertrain_core.protocol.exchanges.planes import Fetch
from hetertrain_core.protocol.frames import pack, unpack_as
from hetertrain_core.protocol.messages import (
    NOT_ELIGIBLE,
    STANDBY,
    Assignment,
    Invitation,
    JobOrder,
    Mode,
    Need,
    News,
    TrainCommand,
    Trained,
    Update,
    UpdateOutcome,
    Verdict,
    WantedJob,
)
from hetertrain_core.protocol.model import Model
from hetertrain_core.protocol.private import PRIVATE, Call
from hetertrain_core.protocol.rules.recording import AWAITED
from hetertrain_core.storage.outbox import Outbox
from hetertrain_core.storage.writer import Writer
from hetertrain_core.transport import mqtt
from hetertrain_core.transport.pipes.pipe import TrainerReady
from hetertrain_vehicle.driver.evaluation import CandidateEvaluations
from hetertrain_vehicle.driver.interface import NO_JOB, Driver, TrainerPort
from hetertrain_vehicle.driver.participation import Participation
from hetertrain_vehicle.driver.saved_progress import SavedProgress
from hetertrain_vehicle.rules.job_traffic import JobTraffic
from hetertrain_vehicle.worker.trainer_slot import Activity, TrainerPresence
from hetertrain_vehicle.worker.worker import Event, NotStored, Ready, TrainerReplaced, Worker

CODE_NOTE = "code"
FAILURE_CHARACTERS_MAX = 240
"""A heartbeat stays small."""
AWAITS_WASTED_BUDGET = Coded.of(
    Code.OVERHEAD, f"{AWAITS_BUDGET}, mostly for heartbeats, changes of cell or code"
)


class VehicleDriver(Driver):
    """One vehicle at work, between its trainer and its link."""

    def __init__(
        self,
        worker: Worker,
        uplink: Uplink,
        outbox: Outbox,
        link: Link,
        trainer: TrainerPort,
        log: Logger,
        code: WantedJob | None = None,
    ) -> None:
        """``code`` is the assignment that names the trainer's task; None if the owner names it."""
        super().__init__(uplink, outbox.store, link, trainer, log)
        self._code = code
        self._has_other_code = False
        """The newest version is of another package than the trainer's."""
        self.worker, self.slot = worker, worker.slot
        self._outbox = outbox
        self._newest = SavedVersionFloor(self.store, uplink)
        self._progress = SavedProgress(outbox, uplink.state.job, log, recipe=worker.recipe)
        self._step_seconds = 0.0
        self._worker_wakes_at: float | None = None
        self._evaluations = CandidateEvaluations(uplink.evaluation, worker, log)
        self.participation = Participation(worker, uplink, self.store, self._step, log)
        self._traffic = JobTraffic(self.store, uplink.state.job, link.bytes_up + link.bytes_down)
        self._base_for: Fetch | None = None
        """The fetch whose base the trainer writes, while its activity is ``BUILDING``."""
        self._ready: TrainerReady | None = None
        self._matched: ModelDescription | None = None
        self._described: ModelDescription | None = None
        """The job's description, as it was compared with the trainer's, and given to it."""
        self._proximal_mu = 0.0
        self._differing: tuple[str, ...] = ()
        self._label = uplink.state.label
        self._has_code = True
        self._train_failures = 0
        self._redacted_failure = self._unredacted_failure = ""
        self._skipped_batches, self._skip_cause = 0, ""
        self._skipped_data: tuple[int, int] | None = None
        self._rate_collapsed_after = 0
        self._offset_failure: str | None = None
        self._silence = ""
        """The disk has not answered for long, and for how long; empty: it has."""
        self._disk_failure = ""
        """Why the last update could not be stored; empty: it was."""
        self._is_storing = False
        """An update is on its way to the disk."""
        self._has_returned = False
        """The next update has a refused one in it, which the disk may still have, too."""
        self._connecting: mqtt.Connected | None = None
        """The connection stands, and the aggregator is not spoken to yet."""
        self._is_ordered_to_rest = False
        self._has_job = uplink.state.job != topics.NO_JOB
        self._refusal = ""
        """Why the vehicle may not train now by its rules; empty: it may."""
        self._entered_at = -inf
        """When it started in its present cell, or moved there."""

    def recover(self, now: float, writer: Writer | None = None) -> None:
        """Offer again what was under way when the vehicle last ended. From now on ``writer`` writes
        to the disk; None: who calls ``tick`` does.
        """
        self._entered_at = now
        self._drop_earlier_code()
        pending = self._outbox.pending()
        if pending is not None:
            try:
                self.worker.in_flight = unpack_as(Update, pending.content)
            except FrameError as error:  # The disk has damaged it.
                self._log.error("update_damaged", seq=pending.seq, error=str(error))
                self._outbox.settle()
            else:
                self._offer(pending.seq, pending.content, now)
        self.participation.recover(now)
        self.store.start(writer, now)

    def _drop_earlier_code(self) -> None:
        """Forget the unsent work of other code, which would pass for the present code's."""
        if self._code is None:
            return
        code, noted = f"{self._code.task} {self._code.package}", self.store.noted(CODE_NOTE)
        if noted not in (None, code):
            self._log.info("progress_dropped", reason="the job's code has changed")
            self._progress.discard()
            self._outbox.settle()
        if noted != code:
            self.store.note(CODE_NOTE, code)

    @property
    def rests(self) -> bool:
        """Whether the vehicle may not train now."""
        may_not = self._is_ordered_to_rest or bool(self._refusal)
        return may_not or not self._has_job or not self._has_code

    @property
    def is_idle(self) -> bool:
        """Whether the job is paused, stopped or completed."""
        return self._is_ordered_to_rest

    @property
    def num_updates(self) -> int:
        """How many updates it has made since its start."""
        return self.worker.num_updates

    @property
    def awaits_aggregator(self) -> bool:
        """Whether the vehicle could work, and nobody in its cell has answered."""
        return self.worker.version == -1 and not self.rests and not self.uplink.invitation

    def permit(self, refusal: str, now: float) -> None:
        """Train on where ``refusal`` is empty; else rest, and say so."""
        before, self._refusal = self.rests, refusal
        self._rest_or_work(before, now)

    def await_code(self, has_code: bool, now: float) -> None:
        """Rest until the task's code has come."""
        before, self._has_code = self.rests, has_code
        self._rest_or_work(before, now)

    def may_move(self, now: float) -> bool:
        """Tell whether a change of cell is worth its bytes now. Under a job's budget, an idle
        vehicle mostly stays while it has a link, or while it has nothing to spare for one.
        """
        uplink, participation = self.uplink, self.participation
        limits = None if uplink.invitation is None else uplink.invitation.budget
        if limits is None or not participation.is_idle or self.worker.in_flight is not None:
            return True
        budget = Budget(*limits)
        if now >= self._entered_at + budget.move_pause_seconds:
            return True
        wall_seconds = participation.wall_seconds(now)
        return not uplink.is_connected and budget.has_spare(uplink.state, wall_seconds)

    def move(self, cell: str, now: float) -> None:
        """Go over to another cell's aggregator."""
        if self.uplink.is_connected and self._outbox.offer_in(cell):
            self.store.then(lambda now: self.move(cell, now), now)
            return
        self._log.info("cell_changed", before=self.uplink.state.cell, cell=cell)
        self._entered_at = now
        self.upstream.apply(self.uplink.move(cell, now), now)
        self._follow(now)

    def hold(self, model: Model, now: float) -> None:
        """Begin with a model that the vehicle has from elsewhere: installed with it, or kept."""
        self.uplink.hold(model)
        self._on_message(model, now)

    @property
    def wakes_at(self) -> float:
        """When to call ``tick``, if nothing happens before."""
        if self.store.is_due:
            return 0.0
        works_at = inf if self._worker_wakes_at is None else self._worker_wakes_at
        return min(self.upstream.wakes_at, works_at, self.participation.offline_at)

    def handle(self, event: mqtt.Event, now: float) -> None:
        """Take what happened on the link.

        Raises:
            TransportError: the connection ended for good.
        """
        match event:
            case mqtt.Connected():
                self._connecting = event
                self._connect(now)
                return
            case mqtt.Disconnected():
                self._connecting = None
            case mqtt.Received(_, frame):
                self._traffic.on_frame(frame)
        self.upstream.take(event, now)

    def _connect(self, now: float) -> None:
        """Speak to the cell's aggregator once it is durable that the update under way is offered
        there too.
        """
        if self._connecting is None:
            return
        if self._outbox.offer_in(self.uplink.state.cell):
            self.store.then(self._connect, now)
            return
        event, self._connecting = self._connecting, None
        self.report()
        self.upstream.take(event, now)

    def _not_written(self, error: StoreError, now: float) -> None:
        """Go on without the disk: an update that it did not take is progress again."""
        super()._not_written(error, now)
        self._disk_failure = str(error)
        self._progress.not_saved()
        if self._is_storing and self.worker.in_flight is not None:
            self._is_storing = False
            self._outbox.not_stored(self.worker.in_flight.seq)
            self._step(NotStored(), now)
        self._connect(now)

    def trained(self, report: Trained, now: float) -> None:
        """Take the trainer's report."""
        activity = self.slot.finish()
        if activity is not Activity.BUILDING:
            if report.differing and report.differing != self._differing:
                self._log.error("frozen_tensors_differ", tensors=report.differing)
            self._differing = report.differing
        match activity:
            case Activity.BUILDING:
                assert self._base_for is not None, "it was noted with the order"
                self._base_for.awaits_base, self._base_for = False, None
                self.upstream.apply(self.uplink.tick(now), now)
            case Activity.EVALUATING:
                self._evaluations.end(report)
                self.upstream.apply(self.uplink.tick(now), now)
            case _:
                self._take_steps(report, now)
        self._order()

    def _take_steps(self, report: Trained, now: float) -> None:
        # The fleet's period waits for the first step time; a turn has no period.
        is_news = not self._step_seconds and self.participation.mode != Mode.TURN
        if report.steps:
            self._step_seconds = report.seconds / report.steps
            self._rate_collapsed_after = report.rate_collapsed_after
            self._skipped_data = report.skipped_data
            self._offset_failure = report.offset_failure
        if report.skipped_batches:
            self._skipped_batches += min(report.skipped_batches, 1 << 20)
            self._skip_cause = without_middle(report.skip_cause, FAILURE_CHARACTERS_MAX)
        self.participation.take_report(report)
        if report.examples and report.examples != self.worker.examples:
            self.participation.plateau.on_data(report.examples, str(report.examples))
        if is_news and self._step_seconds:
            self.beat(None, now)
        self._step(report, now)
        self._follow(now)

    def data_changed(self, examples: int, stamp: str, now: float) -> None:
        """Learn how many examples the node holds; ``stamp`` changes whenever they do."""
        self.worker.examples = examples
        self.participation.take_data(examples, stamp)
        self.notice(now)

    def await_trainer(self) -> None:
        """There is no trainer yet: what comes before it is ready waits for it."""
        self.slot.presence = TrainerPresence.LOADING
        self.uplink.evaluation.has_trainer = True

    def introduce(self, trainer: TrainerReady) -> None:
        """Learn from the first trainer what its task is.

        Raises:
            LayoutError: the job's model, which came meanwhile, is another task's.
        """
        # A loop of the user's own says with its first report how many it has.
        self.worker.examples = trainer.examples or self.worker.examples
        self.worker.layout = trainer.layout
        self._label, self._ready = trainer.label, trainer
        if trainer.description and not self.uplink.evaluation.tensors:
            own = ModelDescription.from_bytes(trainer.description)
            self.uplink.evaluation.tensors = own.layout.tensors()
        self._match_layout()
        self.uplink.require_layout(self.worker.layout)

    def _match_layout(self) -> None:
        """Compare the trainer's tensors with the job's, once both are known.

        Raises:
            LayoutError: those of a loop of the user's own differ; it would wait for ever.
        """
        job, trainer = self.uplink.evaluation.description, self._ready
        if job is None or job is self._matched or trainer is None or not trainer.description:
            return
        self._matched, own = job, ModelDescription.from_bytes(trainer.description).layout
        self.uplink.mismatch = job.mismatch(own, adapts=trainer.adapts)
        if not self.uplink.mismatch:
            self.worker.layout = self.uplink.layout = job.layout.digest
        elif trainer.adapts:
            raise LayoutError(f"the arrays do not fit the job's layout: {self.uplink.mismatch}")

    def trainer_failed(self, reason: str, now: float, *, unredacted: str = "") -> None:
        """There is no trainer for a while; the aggregator is told why at once."""
        self._redacted_failure, self._unredacted_failure = (
            recoded(without_middle(text, FAILURE_CHARACTERS_MAX), reason)
            for text in (reason, unredacted or reason)
        )
        if self.slot.activity is Activity.EVALUATING:  # Else it would end the next trainer too.
            self._evaluations.end(Trained(steps=0, seconds=0.0, failure=self._failure))
        self.slot.on_failure()
        # A version may be what repairs the trainer, so none waits for it.
        self.uplink.evaluation.has_trainer, self._base_for = False, None
        while (fetch := self.uplink.baseless) is not None:
            fetch.awaits_base = False
        self._train_failures += 1
        self._log.error("train_failed", reason=unredacted or reason)
        self.beat(None, now)

    @property
    def _failure(self) -> str:
        """The last failure, with as much of an exception's message as may leave the vehicle."""
        share = self.uplink.log_share
        is_shared = share.read is not None and share.is_plain
        return self._unredacted_failure if is_shared else self._redacted_failure

    def trainer_released(self) -> None:
        """An idle trainer is ending; the next order waits for another one."""
        self.await_trainer()

    def trainer_replaced(self, now: float) -> None:
        """There is a trainer again: it goes on from what the last one reported."""
        self._described = self._base_for = None
        self.uplink.evaluation.has_trainer = True
        self._step(TrainerReplaced(), now)
        self._order()
        self.beat(None, now)

    def tick(self, now: float) -> None:
        """Do what is due."""
        self._silence = self.store.silence(now)
        self._count_traffic(now)
        if now >= self.upstream.wakes_at:
            self.notice(now)
        if now >= self.participation.offline_at:
            is_able = self._need() in (Need.LEARNING, Need.NEW_DATA) and self._has_trainer
            if (model := self.participation.begin_offline(now, is_able=is_able)) is not None:
                self._take_model(model, now)
        if self.worker.rests_on_work:
            self._progress.tick(self.worker, now, self.circumstances.room_bytes)
        if self.participation.may_keep(now):
            self.participation.keep_model(now, self.circumstances.room_bytes)
        if self._worker_wakes_at is not None and now >= self._worker_wakes_at:
            self._step(Tick(), now)
        self._newest.tick(now)
        self._commit(now)

    def _count_traffic(self, now: float) -> None:
        link, received = self.upstream.link, self.circumstances.received
        releases = 0 if received is None else received.of(DownloadCause.RELEASE)
        num_bytes = link.bytes_up + link.bytes_down - releases
        self._traffic.count(num_bytes, self.participation.wall_seconds(now))

    def beat(self, doing: str | None, now: float) -> None:
        """Tell the aggregator at once what the vehicle does."""
        self.report(doing)
        self.upstream.apply(self.uplink.beat(now), now)

    def keep_progress(self, now: float) -> None:
        """Have on disk what is learnt and not sent: the vehicle is about to end."""
        self._progress.save(self.worker, now, self.circumstances.room_bytes)
        self.participation.keep_model(now, self.circumstances.room_bytes, is_last=True)

    def close(self, now: float) -> None:
        """Write what is left, and close the store."""
        self._newest.write()
        super().close(now)

    @property
    def _has_trainer(self) -> bool:
        return self.slot.presence is TrainerPresence.READY

    def _need(self) -> Need | None:
        if not self.participation.takes_turns:
            return None
        if self.rests:
            return Need.NOTHING
        has_failed = self.slot.presence is TrainerPresence.FAILED
        return Need.REPAIR if has_failed else self.participation.plateau.need

    def _activity(self) -> tuple[str, str]:
        """Say what the vehicle does, and what it waits for."""
        worker, invitation = self.worker, self.uplink.invitation
        doing_now, waiting_for = str(worker.state), worker.waiting_for().text
        if not self._has_job:
            doing_now, waiting_for = NO_JOB, "an eligible job"
        elif not self._has_code:
            held_by = self.circumstances.package_held_by
            doing_now = NOT_ELIGIBLE if held_by else "loading"
            waiting_for = held_by or "its task's code"
        elif self._is_ordered_to_rest:
            doing_now, waiting_for = "resting", "the job's start"
        elif self._has_other_code:
            doing_now, waiting_for = "loading", "the job's new code"
        elif self._refusal:
            doing_now, waiting_for = NOT_ELIGIBLE, self._refusal
        elif self.slot.presence is TrainerPresence.FAILED:
            doing_now, waiting_for = "train_failed", f"another trainer: {self._failure}"
        elif self.slot.presence is TrainerPresence.LOADING:
            doing_now, waiting_for = "loading", "the trainer, which loads the task"
        elif self._disk_failure or self._silence:
            why = self._silence or self._disk_failure
            waiting_for = f"the disk, before it can send updates: {why}"[:500]
        elif invitation is not None and self.participation.is_idle:
            doing_now, waiting_for = STANDBY, self._awaited_turn(invitation)
        return doing_now, waiting_for

    def _awaited_turn(self, invitation: Invitation) -> str:
        if invitation.reason == AWAITS_BUDGET and self._traffic.is_mostly_overhead:
            return AWAITS_WASTED_BUDGET
        return invitation.reason or "its next turn"

    def report(self, doing: str | None = None) -> None:
        """Bring the figures of the next heartbeat up to date."""
        worker, own = self.worker, self.circumstances
        latitude, longitude = own.position or (None, None)
        # A label is data, and the job may yet turn out to be private.
        is_plain = worker.version != -1 or self.uplink.invitation is not None
        self.uplink.log_share.is_plain = is_plain or self._code is not None
        (doing_now, waiting_for), misfit = self._activity(), self._misfit()
        self.uplink.report(
            replace(
                self.uplink.state,
                active=int(self._has_trainer and self._works),
                mode=self.participation.mode,
                need=self._need(),
                wants_short_turns=self.participation.ballot.wants_short_turns,
                deferring=int(self.participation.plateau.news is not News.MUCH),
                worked_at=self.participation.worked_at,
                spent=self._traffic.spent,
                spent_evaluating=self._traffic.evaluation_bytes,
                awaits=worker.unmerged.awaited,
                doing=doing or doing_now,
                waiting_for=waiting_for[:500],
                reasons=reasons_in(waiting_for, misfit or self._failure),
                label=self._label if is_plain else "",
                steps=worker.num_steps,
                step_seconds=self._step_seconds,
                updates=worker.num_updates,
                bytes_up=self.upstream.link.bytes_up,
                # Read before the total, which another thread raises first.
                received=own.received.counts if own.received else (),
                bytes_down=self.upstream.link.bytes_down,
                metrics=self._evaluations.metrics,
                measured=self._evaluations.version,
                budgets=own.budgets[:500],
                month_bytes=own.month_bytes,
                backlog_updates=int(self._outbox.num_bytes > 0),
                backlog_bytes=self._outbox.num_bytes,
                train_failures=self._train_failures,
                failure=misfit or self._failure,
                skipped_batches=self._skipped_batches,
                skip_cause=self._skip_cause,
                skipped_data=self._skipped_data,
                rate_collapsed_after=self._rate_collapsed_after,
                offset_failure=self._offset_failure,
                rss_mib=own.rss_mib,
                inventory=own.inventory,
                refused_jobs=own.refused_jobs,
                recording=own.recording,
                spans=own.spans or None,
                releases=own.releases,
                latitude=latitude,
                longitude=longitude,
            )
        )

    def _misfit(self) -> str:
        """Say how the trainer's model is not the job's; empty: it is."""
        text = self.uplink.mismatch
        if self._differing:
            own, job = (x.torch_version if x else "" for x in (self._ready, self._matched))
            text = differing_text(self._differing, own, job)
        return text and Coded.of(Code.MODEL_MISMATCH, without_middle(text, FAILURE_CHARACTERS_MAX))

    def _on_message(self, event: Heard, now: float) -> None:
        match event:
            case Call():
                self.needs_driver_switch |= bool(event.plan)
            case Model() if event.config.policy.name == PRIVATE:
                self.needs_driver_switch = True
            case Model():
                self._take_model(event, now)
                self.participation.take_model(event, now)
                self._follow(now)
            case Invitation():
                self.participation.take_invitation(event, now)
                self._traffic.budget_bytes = event.budget[0] if event.budget else 0
                self._count_traffic(now)
                self._follow(now, must_beat=True)
            case Fetched():
                self._match_layout()
                self._order()
            case JobOrder():
                self._obey(event, now)
            case Assignment():
                self.on_order(event)
            case Tier():
                self._log.info("tier_changed", before=self.worker.tier.name, tier=event.name)
                self.worker.tier = event
            case Verdict():
                self._settle(event, now)
            case _:
                self._step(event, now)

    def _take_model(self, model: Model, now: float) -> None:
        had_other_code, package = self._has_other_code, self._code.package if self._code else ""
        self._has_other_code = is_other_code(model.config.run_id, package)
        if self._has_other_code:
            return
        self.parameters = model.config.policy.parameters
        if self.worker.version == -1:
            self._take_up_progress(model)
        self._step(replace(model, difference=None) if had_other_code else model, now)
        if had_other_code:
            self._order()

    def _settle(self, verdict: Verdict, now: float) -> None:
        """Let an update go that has its verdict, or have it back."""
        self._log.debug("update_settled", seq=verdict.seq, outcome=str(verdict.outcome))
        if verdict.is_refusal:
            reason, detail = verdict.reason, verdict.detail
            self._log.warning("update_refused", seq=verdict.seq, reason=reason, detail=detail)
        returns = verdict.outcome is UpdateOutcome.REJECTED
        if returns and not self._outbox.cells <= {self.uplink.state.cell}:
            # Another cell's aggregator may have counted what this one refuses.
            self.worker.keep_nothing_refused()
            returns = False
        self._has_returned |= returns
        # What returns before there is a model is nowhere else on the disk until then.
        if not returns or self.worker.version != -1:
            self._outbox.settle()
        self._step(verdict, now)

    def _take_up_progress(self, model: Model) -> None:
        config, held = model.config, model.checkpoint
        progress = self._progress.load(config.layout, config.run_id)
        if progress is None:
            return
        if (progress.delta.size, progress.integers.size) == (held.vector.size, held.integers.size):
            self.worker.restore(progress)
        else:
            self._log.error("progress_unusable", size=progress.delta.size)

    def _obey(self, order: JobOrder, now: float) -> None:
        """Rest or train on, as an operator wants, and by which rules."""
        self._log.info("job_state_changed", state=order.state)
        self.job_rules = (order.train_when, order.send_when)
        before, self._is_ordered_to_rest = self.rests, not order.trains
        self._rest_or_work(before, now)

    def _rest_or_work(self, rested: bool, now: float) -> None:
        """Work so far is kept, and goes on from there; versions are of no use meanwhile."""
        if self.rests is rested:
            return
        reason = f"it waits for {AWAITED}" if self._refusal == AWAITED else self._refusal
        self._log.info("training_paused" if self.rests else "training_resumed", reason=reason)
        if self.rests:
            self._trainer.rest()
        else:
            self._trainer.resume()
            self._order()
        self._follow(now, must_beat=True)

    @property
    def _works(self) -> bool:
        return not self.rests and not self.participation.is_idle

    def _follow(self, now: float, *, must_beat: bool = False) -> None:
        """Take versions only while they are trained on, and tell the aggregator of a change."""
        said, follows = self.uplink.state, self._works and not self.participation.is_quiet
        has_ended_turn = said.is_in_quiet_turn and not self._works
        if must_beat or has_ended_turn or follows != said.follows:
            self.report()
            self.upstream.apply(self.uplink.follow(follows, now), now)

    def _step(self, event: Event, now: float) -> None:
        self.worker.tensors, self.worker.tier = self.uplink.tensors, self.uplink.measured_tier
        self.worker.moments.fleet, known = self.uplink.moments, self.uplink.evaluation
        self.worker.classes.fleet = self.uplink.classes
        self.worker.model_tensors = known.tensors
        self.participation.follow(known.description)
        self.worker.turn.cpu_seconds_left = self.circumstances.processor_seconds_left
        self._apply_worker(self.worker.handle(event, now), now)

    def _apply_worker(self, ready: Ready, now: float) -> None:
        self._worker_wakes_at = ready.wake_at
        if ready.publish is not None:
            self._publish(ready.publish, now)
        if ready.flushed is not None:
            self.upstream.apply(self.uplink.flushed(ready.flushed, now), now)
        if ready.train is not None:
            self._train(ready.train, now)
        if ready.interrupt and self._has_trainer and self.slot.activity is not Activity.EVALUATING:
            self._trainer.interrupt()

    def _train(self, command: TrainCommand, now: float) -> None:
        # Only now is the local model the worker's to read.
        self._progress.tick(self.worker, now, self.circumstances.room_bytes)
        self.slot.waiting = command
        self._order()

    def _order(self) -> None:
        """Give a trainer that is free its next order: evaluating goes before training."""
        slot = self.slot
        if self.rests or not slot.is_free or self._command_base() or self._has_other_code:
            return
        has_joined = self.worker.version != -1 or self.participation.is_idle
        if has_joined and (order := self._evaluations.begin()):
            command, vector = order
        elif slot.waiting is not None:
            command, vector, slot.waiting = slot.waiting, self.worker.local.vector, None
            command = self.worker.with_start(command) if slot.holds_other_model else command
            if self.participation.plateau.is_resumed:
                command = replace(command, is_resumed=True)
        else:
            return
        slot.begin(Activity.EVALUATING if command.measures else Activity.TRAINING)
        if self._matched is not None and self._matched is not self._described:
            self._described = self._matched
            command = replace(command, description=self._matched.to_bytes())
        self._trainer.command(command if command.measures else self._with_anchor(command), vector)

    def _command_base(self) -> bool:
        """Order the free trainer to write the base that a fetch awaits; return whether it does."""
        while fetch := self.uplink.baseless:
            ready, vector = self._ready, fetch.replica.vector
            if ready is None or (ready.builds and ready.size == vector.size):
                self._base_for = fetch
                self.slot.begin(Activity.BUILDING)
                self._trainer.command(TrainCommand(steps=0, is_fresh=False, builds=True), vector)
                return True
            fetch.awaits_base, self.upstream.wakes_at = False, 0.0
        return False

    def _with_anchor(self, command: TrainCommand) -> TrainCommand:
        """Add what FedProx needs: the version itself, without this node's progress."""
        before, job = self._proximal_mu, self.uplink.evaluation.description
        self._proximal_mu = before if job is None else job.proximal_mu
        if not self._proximal_mu:
            return command
        anchor = self.worker.local.model.data.cast("B") if command.has_start or not before else b""
        return replace(command, proximal_mu=self._proximal_mu, anchor=anchor)

    def _publish(self, update: Update, now: float) -> None:
        """Store an update, and then offer it."""
        content = pack(self.participation.published(update, now))
        # One copy of the payload is enough.
        self.worker.in_flight = unpack_as(Update, content, is_verified=True)
        self._traffic.on_training(len(content))
        self._is_storing = True
        self._outbox.put(
            update.seq, content, self.uplink.state.cell if self.uplink.is_connected else ""
        )

        def offer(now: float) -> None:
            self._is_storing, self._disk_failure = False, ""
            self._progress.update_stored(now)
            self._offer(update.seq, content, now)

        # A power cut must not bring back what this update has in it.
        must_be_durable = self._progress.is_on_disk or self._has_returned
        self._has_returned = False
        (self.store.then if must_be_durable else self.store.soon)(offer, now)

    def _offer(self, seq: int, content: bytes, now: float) -> None:
        self.upstream.apply(self.uplink.offer(seq, content, now), now)
