"""A vehicle in a private job as a whole, driven by events and time: no thread, clock or socket.

The budget's ledger is its outbox: a report is charged and durable there before its first publish.
Whatever the trainer says beside its delta goes to the vehicle's own log at most.
"""

from __future__ import annotations

import json
from collections.abc import Callable
from dataclasses import asdict, dataclass, replace
from math import inf

import numpy as np

from hetertrain.core.aggregation.relay import plain_integers
from hetertrain.core.layout import Vector
from hetertrain.core.local_model import Memory, array
from hetertrain.core.messages import (
    NOT_ELIGIBLE,
    STANDBY,
    Assignment,
    JobOrder,
    Need,
    Trained,
    Verdict,
)
from hetertrain.core.private import Call, PrivateCommand, PrivateState
from hetertrain.errors import LedgerError, PrivacyError, StoreError
from hetertrain.link.upstream import Link, Upstream
from hetertrain.logging import Logger
from hetertrain.privacy.plan import Plan
from hetertrain.privacy.reports import Report
from hetertrain.storage.store import Store
from hetertrain.storage.writer import Done, Writer
from hetertrain.transport import mqtt
from hetertrain.transport.pipe import TrainerReady
from hetertrain.wire import topics
from hetertrain.wire.private import report_frame
from hetertrain.wire.uplink import Heard
from hetertrain_vehicle.driver import NO_JOB, TrainerPort
from hetertrain_vehicle.private.reporter import MISMATCH, Check, LastTurn, Reporter, Stage, Train
from hetertrain_vehicle.private.uplink import PrivateUplink
from hetertrain_vehicle.rules.permission import Circumstances
from hetertrain_vehicle.rules.privacy import PrivacyBudget

NOTE = "private turn"
RETRY_SECONDS = 60.0
"""After the ledger's disk has failed."""
UNTOLD = "the vehicle's own log says why"
DAMAGED_PACKAGE = "package_damaged"
LEDGER_FAILED = "its privacy ledger cannot be used: see hetertrain vehicle inspect"
_DOING = {
    Stage.WAITING: (STANDBY, "a private job's plan"),
    Stage.CHECKING: (STANDBY, "its privacy ledger"),
    Stage.IDLE: (STANDBY, "an invitation to report"),
    Stage.FETCHING: ("joining", "the newest version"),
    Stage.TRAINING: ("training", "its masked report to be made"),
    Stage.MASKING: ("training", "its masked report to be made"),
    Stage.SENDING: ("flushing", "its masked report to be acknowledged"),
}


@dataclass(slots=True)
class _Answer:
    """What the budget said, on the disk's thread."""

    refusal: str = ""
    report: Report | None = None
    failure: StoreError | None = None


class PrivateDriver:
    """One vehicle at work, between its trainer, its privacy budget and its link."""

    def __init__(
        self,
        uplink: PrivateUplink,
        store: Store,
        budget: PrivacyBudget,
        link: Link,
        trainer: TrainerPort,
        log: Logger,
        *,
        first_seq: int,
        plain_refusal: str = "",
        new_memory: Callable[[int], Memory] = array,
    ) -> None:
        """``first_seq`` numbers the first transfer. ``plain_refusal``: why the vehicle takes no
        plain job; empty: it does, with another driver.
        """
        self.uplink, self.store = uplink, store
        self.upstream = Upstream(uplink, link, self._hear, log)
        self.machine = Reporter(uplink.state.job, LastTurn(**json.loads(store.noted(NOTE) or "{}")))
        self._budget, self._trainer, self._log = budget, trainer, log
        self._seq, self._plain_refusal, self._new_memory = first_seq, plain_refusal, new_memory
        self.job_rules: tuple[tuple[str, ...], tuple[str, ...]] = ((), ())
        self.on_order: Callable[[Assignment], None] = lambda _order: None
        self.circumstances = Circumstances()
        self.num_updates = 0
        self._memory: Memory = array(0)
        self._number = 0
        """Of the report that is being sent."""
        self._has_code, self._is_ordered_to_rest, self._is_forbidden = True, False, False
        self._has_trainer = self._is_training = self._is_paused = False
        self._cannot_load = False
        """The last trainer has failed to load, so turns do not wait for one."""
        self._failure = ""
        """Why the task's model is not known yet. Other failures may depend on the data."""
        self._retry_at = inf
        self._said: object = None

    @property
    def is_misplaced(self) -> bool:
        """Whether the job has turned out to be a plain one, which the vehicle would take."""
        return self._is_plain and not self._plain_refusal

    @property
    def _is_plain(self) -> bool:
        return self.machine.call is not None and not self.machine.call.plan

    @property
    def refusal(self) -> str:
        """Why the vehicle has nothing more to send under the job's plan; empty: it may have."""
        return "" if self.machine.is_busy or self._retry_at < inf else self.machine.refusal

    @property
    def awaits_aggregator(self) -> bool:
        """Whether the vehicle could work, and nobody in its cell has answered."""
        return self._may_train and self.machine.call is None

    @property
    def _may_train(self) -> bool:
        has_job = self.machine.job != topics.NO_JOB
        return has_job and self._has_code and not (self._is_ordered_to_rest or self._is_forbidden)

    @property
    def rests(self) -> bool:
        """Whether no trainer is to be started now."""
        return not self._may_train or not self.machine.needs_trainer

    @property
    def wakes_at(self) -> float:
        """When to call ``tick``, if nothing happens before."""
        return 0.0 if self.store.is_due else min(self.upstream.wakes_at, self._retry_at)

    def recover(self, now: float, writer: Writer | None = None) -> None:
        """From now on ``writer`` uses the disk. A pending report waits for its plan's call."""
        self.store.start(writer, now)

    def permit(self, refusal: str, now: float) -> None:
        """Train only while ``refusal`` is empty. Its text, which may quote a signal, stays here."""
        if self._is_forbidden != bool(refusal):
            self._is_forbidden = bool(refusal)
            self._log.info("rests" if refusal else "works", reason=refusal)
            self._advance(now)

    def await_code(self, has_code: bool, now: float) -> None:
        """Rest until the task's code has come."""
        if has_code != self._has_code:
            self._has_code = has_code
            self._advance(now)

    def move(self, cell: str, now: float) -> None:
        """Go over to another cell. The cloud counts a report once, however many cells have it."""
        self._log.info("cell_changed", before=self.uplink.state.cell, cell=cell)
        self.machine.moved()
        self._report()
        self.upstream.apply(self.uplink.move(cell, now), now)

    def take(self, event: mqtt.Event, now: float) -> None:
        """Take what happened on the link.

        Raises:
            TransportError: the connection ended for good.
        """
        if isinstance(event, mqtt.Connected):
            self._report()
        self.upstream.take(event, now)

    def written(self, done: Done, now: float) -> None:
        """Learn from the writer how a job for the disk ended."""
        try:
            self.store.take(done, now)
        except StoreError as error:  # It has only the note of the last turn.
            self._log.error("store_failed", error=str(error))

    def tick(self, now: float) -> None:
        """Do what is due."""
        if now >= self._retry_at:
            self._retry_at = inf
            self.machine.check_again()
            self._advance(now)
        if now >= self.upstream.wakes_at:
            self.notice(now)
        try:
            self.store.commit(now)
        except StoreError as error:
            self._log.error("store_failed", error=str(error))

    def notice(self, now: float) -> None:
        """Have news go out soon."""
        self._report()
        self.upstream.apply(self.uplink.tick(now), now)

    def await_trainer(self) -> None:
        """There is no trainer yet."""

    def introduce(self, trainer: TrainerReady) -> None:
        """Learn from the first trainer which model it trains, and nothing of its data."""
        self.learn_layout(trainer.layout, trainer.size)

    def learn_layout(self, digest: str, size: int) -> None:
        """Learn the task's model. From now on the vehicle reports, even if its data do not load."""
        self.machine.layout, self._failure = (digest, size), ""
        self.uplink.layout = digest

    def data_changed(self, examples: int, stamp: str, now: float) -> None:
        """Ignore it: neither may have an effect outside the report."""

    def trainer_replaced(self, now: float) -> None:
        """There is a trainer again."""
        self._has_trainer, self._is_training, self._cannot_load = True, False, False
        self._advance(now)

    def trainer_failed(self, reason: str, now: float) -> None:
        """There is no trainer for a while. A turn ends with a report of zeros: the cloud could
        choose weights that fail on a certain record, and watch who stays silent.
        """
        self._log.error("train_failed", reason=reason)
        is_damaged = reason.startswith(DAMAGED_PACKAGE)
        self._cannot_load = not (self._has_trainer or is_damaged)
        self._has_trainer = self._is_training = False
        if self.machine.layout is None:
            self._failure = DAMAGED_PACKAGE if is_damaged else UNTOLD
        if self.machine.trained():
            self._charge(np.zeros(self._memory.size, np.float32), now)
        self._advance(now)

    def trained(self, _report: Trained, now: float) -> None:
        """Take the trainer's delta, and none of its figures."""
        self._is_training = False
        if self.machine.trained():
            self._charge(np.array(self._memory[:]), now)
        self._advance(now)

    def keep_progress(self, now: float) -> None:
        """Keep nothing: what is in no report is dropped."""

    def close(self, now: float) -> None:
        """Write what is left, and close the store."""
        try:
            self.store.close(now)
        except StoreError as error:
            self._log.error("store_failed", error=str(error))

    def _hear(self, event: Heard, now: float) -> None:
        match event:
            case Call():
                self.machine.take_call(event)
            case JobOrder():
                self._log.info("job_ordered", state=event.state)
                self.job_rules = (event.train_when, event.send_when)
                self._is_ordered_to_rest = not event.trains
            case Assignment():
                self.on_order(event)
            case Verdict():
                if event.is_refusal:
                    self._log.warning("report_refused", reason=event.reason, detail=event.detail)
                self.machine.settled(self._number)
        self._advance(now)

    def _advance(self, now: float) -> None:
        """Do what the machine asks for, and tell the aggregator at once of a change."""
        if self._is_paused is self._may_train:
            self._is_paused = not self._may_train
            (self._trainer.rest if self._is_paused else self._trainer.resume)()
        has_trainer = self._cannot_load or (self._has_trainer and not self._is_training)
        effect = self.machine.advance(
            self.uplink.model, may_train=self._may_train, has_trainer=has_trainer
        )
        match effect:
            case Check():
                self._check(effect, now)
            case Train() if self._cannot_load:
                self.machine.trained()
                self._charge(np.zeros_like(effect.model.checkpoint.vector), now)
            case Train():
                self._train(effect)
        state = self._report()
        said = state.call, state.ready, state.busy, state.doing, state.refused_jobs
        follows = self.machine.stage is Stage.FETCHING and has_trainer
        if said != self._said or follows != state.follows:
            self._said = said
            self.upstream.apply(self.uplink.follow(follows, now), now)

    def _train(self, order: Train) -> None:
        checkpoint = order.model.checkpoint
        if self._memory.size != checkpoint.vector.size:
            self._memory = self._new_memory(checkpoint.vector.size)
        self._memory[:], self._is_training = checkpoint.vector, True
        command = PrivateCommand(
            steps=order.call.steps,
            learning_rate=order.call.learning_rate,
            is_fresh=True,
            parameters=order.model.config.policy.parameters,
            integers=plain_integers(checkpoint.integers),
            has_start=True,
            version=checkpoint.version,
        )
        self._trainer.order(command, self._memory)

    def _check(self, check: Check, now: float) -> None:
        budget, plan, scope = self._budget, check.plan, self.machine.scope(check.plan)

        def ask(answer: _Answer) -> None:
            if check.settles is not None:
                budget.settle(plan.digest, check.settles)
            pending = {each.digest: report for each, report in budget.pending()}
            answer.refusal = budget.refusal(plan, scope)
            answer.report = None if answer.refusal else pending.get(plan.digest)

        self._ask(plan, ask, now)

    def _charge(self, delta: Vector, now: float) -> None:
        plan = self.machine.plan
        assert plan is not None, "a turn has one"
        scope = self.machine.scope(plan)

        def ask(answer: _Answer) -> None:
            answer.report = self._budget.report(plan, scope, delta)

        self._ask(plan, ask, now)

    def _ask(self, plan: Plan, ask: Callable[[_Answer], None], now: float) -> None:
        """Use the budget beside the agent's thread, and then send its report, if it has one."""
        answer = _Answer()

        def do() -> None:
            try:
                ask(answer)
            except PrivacyError as error:
                answer.refusal = error.detail
            except StoreError as error:
                answer.refusal, answer.failure = LEDGER_FAILED, error

        def go_on(now: float) -> None:
            machine, last = self.machine, self.machine.last
            if answer.failure is not None:
                self._log.error("privacy_ledger_failed", error=str(answer.failure))
                is_final = isinstance(answer.failure, LedgerError)
                self._retry_at = inf if is_final else now + RETRY_SECONDS
            elif answer.refusal:
                self._log.info("no_more_reports", reason=answer.refusal)
            machine.answered(answer.refusal, has_report=answer.report is not None)
            if machine.last != last:
                self.num_updates += 1
                self.store.note(NOTE, json.dumps(asdict(machine.last)))
            if answer.report is not None:
                self._offer(plan, answer.report, now)
            self._advance(now)

        self.store.write_file(do, now, go_on)

    def _offer(self, plan: Plan, report: Report, now: float) -> None:
        state, last = self.uplink.state, self.machine.last
        self._number, self._seq = report.envelope.number, self._seq + 1
        base_version = last.base_version if last.plan == plan.digest else 0
        frame = report_frame(
            state.node, self._seq, base_version, report.encode(), state.job, self.uplink.sign
        )
        self._log.info("report_offered", plan=plan.digest[:8], number=self._number)
        self.upstream.apply(self.uplink.offer(self._seq, frame, now), now)

    def _activity(self) -> tuple[str, str]:
        """Say what the vehicle does, and what it waits for, in words that quote no data."""
        machine = self.machine
        if machine.job == topics.NO_JOB:
            return NO_JOB, "a job that it is wanted for"
        if machine.stage is Stage.SENDING:
            return _DOING[machine.stage]
        if not self._has_code:
            return "loading", "its task's code"
        if self._is_ordered_to_rest or machine.is_over:
            return "resting", "the job's start"
        if self._is_forbidden:
            return NOT_ELIGIBLE, "its rules or budgets, which do not let it train now"
        if refusal := self._plain_refusal if self._is_plain else machine.refusal:
            return NOT_ELIGIBLE, refusal[:500]
        if machine.needs_trainer and machine.layout is None:
            loading = "loading", "the trainer, which loads the task"
            return (
                ("train_failed", f"another trainer: {self._failure}") if self._failure else loading
            )
        return _DOING[machine.stage]

    def _report(self) -> PrivateState:
        """Bring the next heartbeat up to date, and return it."""
        machine, uplink, own = self.machine, self.uplink, self.circumstances
        state = uplink.state
        assert isinstance(state, PrivateState), "it was made as one"
        first = machine.next_batch if self._may_train else None
        doing, waiting_for = self._activity()
        is_refused = self._is_plain and bool(self._plain_refusal)
        state = replace(
            state,
            call=0 if machine.call is None else machine.call.number,
            ready={} if first is None else {first: 1},
            busy=int(machine.is_busy),
            active=int(machine.is_busy),
            need=Need.NOTHING,
            doing=doing,
            waiting_for=waiting_for,
            failure=MISMATCH if machine.refusal == MISMATCH else self._failure,
            updates=self.num_updates,
            backlog_updates=int(uplink.offered_bytes > 0),
            backlog_bytes=uplink.offered_bytes,
            bytes_up=self.upstream.link.bytes_up,
            bytes_down=self.upstream.link.bytes_down,
            refused_jobs={machine.job: self._plain_refusal} if is_refused else own.refused_jobs,
            releases=own.releases,
        )
        uplink.report(state)
        return state
