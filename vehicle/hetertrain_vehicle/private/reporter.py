"""The state machine of a vehicle in a private job. It never trains, masks or sends itself.

::

             a plan                a call with a place        the version
    WAITING --------> CHECKING --> IDLE -------------> FETCHING ----------> TRAINING
                       ^    |                                                  | delta, or zeros
               verdict |    v a report is pending                              v
                       SENDING <------------------------------------------ MASKING

Nothing is charged before MASKING, so an interrupted turn costs no budget, and its work is dropped.
No step depends on the vehicle's data: a trainer that fails or is late yields zeros.
"""

from dataclasses import dataclass, field, replace
from enum import StrEnum

from hetertrain_core.base.errors import PrivacyError
from hetertrain_core.privacy.learning import step_bound
from hetertrain_core.privacy.plan import PrivacyPlan, Scope, read_plan
from hetertrain_core.privacy.reports import Envelope
from hetertrain_core.privacy.spread import due_batch
from hetertrain_core.protocol.model import Model
from hetertrain_core.protocol.private import STEPS_MAX, Call

MISMATCH = "its task has another model than the job's plan"


class ReporterStage(StrEnum):
    """What the vehicle does."""

    WAITING = "waiting"
    CHECKING = "checking"
    IDLE = "idle"
    FETCHING = "fetching"
    TRAINING = "training"
    MASKING = "masking"
    SENDING = "sending"


@dataclass(frozen=True, slots=True)
class LastTurn:
    """What outlives ignition beside the ledger. No guarantee rests on it."""

    plan: str = ""
    run_id: str = ""
    base_version: int = 0
    next_batch: int = 0
    """The first batch that the next report may join and is due for, if the last has joined the one
    that it was invited to. A new run may count its batches differently."""


@dataclass(frozen=True, slots=True)
class BudgetCheck:
    """Ask the budget for its refusal and its pending report, after settling report ``settles``."""

    plan: PrivacyPlan
    settles: int | None = None


@dataclass(frozen=True, slots=True)
class Train:
    """Have the trainer compute a delta."""

    model: Model
    call: Call
    clip: float

    @property
    def steps(self) -> int:
        """The local steps of the turn, if the trainer is fast enough."""
        return min(self.model.config.policy.pace_steps or self.call.steps, STEPS_MAX)

    @property
    def step_bound(self) -> float | None:
        """The greatest norm of one step; None: the job asks for no bound."""
        is_bounded = self.model.config.policy.pace_steps is not None
        return step_bound(self.call.learning_rate, self.clip) if is_bounded else None


@dataclass(slots=True)
class Reporter:
    """One vehicle's part in one private job."""

    job: str
    last: LastTurn = field(default_factory=LastTurn)
    stage: ReporterStage = ReporterStage.WAITING
    call: Call | None = None
    """The newest of the present cell."""
    plan: PrivacyPlan | None = None
    """The one that ``stage`` is about."""
    layout: tuple[str, int] | None = None
    """Digest and size of the task's own model; None: no trainer has loaded it yet."""
    _refusal: str = ""
    _is_invited: bool = False
    _settles: int | None = None
    _offered: bytes = b""
    """The newest plan that was heard of."""
    _taken: bytes = b""
    _turn: LastTurn = field(default_factory=LastTurn)

    @property
    def refusal(self) -> str:
        """Why the vehicle makes no further report under the plan; empty: it may."""
        if self._refusal or self.plan is None or self.layout is None:
            return self._refusal
        terms = self.plan.terms
        return "" if self.layout == (terms.scope.digest, terms.size) else MISMATCH

    @property
    def is_over(self) -> bool:
        """Whether the aggregator has said that the plan takes no more reports."""
        return self.call is not None and bool(self.call.plan) and not self.call.batch

    @property
    def needs_trainer(self) -> bool:
        """Whether there may be another turn."""
        is_checked = self.stage not in (ReporterStage.WAITING, ReporterStage.CHECKING)
        return is_checked and not self.refusal and not self.is_over

    @property
    def is_busy(self) -> bool:
        """Whether a report is being made or delivered."""
        return self.stage in (
            ReporterStage.FETCHING,
            ReporterStage.TRAINING,
            ReporterStage.MASKING,
            ReporterStage.SENDING,
        )

    @property
    def next_batch(self) -> int | None:
        """The first batch that the vehicle could report for; None: it cannot now."""
        call, plan = self.call, self.plan
        if self.stage is not ReporterStage.IDLE or self.layout is None or not self.needs_trainer:
            return None
        if call is None or plan is None or call.plan != self._taken:
            return None
        is_known = (self.last.plan, self.last.run_id) == (plan.digest, call.run_id)
        return self.last.next_batch if is_known else 0

    def scope(self, plan: PrivacyPlan) -> Scope:
        """Return what the vehicle would report on; before it knows its layout, with the plan's."""
        digest = plan.terms.scope.digest if self.layout is None else self.layout[0]
        return Scope(purpose="training", subject=self.job, digest=digest)

    def take_call(self, call: Call) -> None:
        """Take a call, unless a later one is held. One that comes during a turn starts no other."""
        if self.call is None or call.number > self.call.number:
            self.call, self._offered = call, call.plan
            self._is_invited = call.places > 0 and not self.is_busy

    def moved(self) -> None:
        """Forget the last cell's call."""
        self.call, self._is_invited = None, False

    def advance(
        self, model: Model | None, *, may_train: bool, has_trainer: bool
    ) -> BudgetCheck | Train | None:
        """Return what to do now. ``model``: the version that is held."""
        is_unwanted = not may_train or self.is_over or self._offered != self._taken
        if self.stage in (ReporterStage.FETCHING, ReporterStage.TRAINING) and is_unwanted:
            # The aggregator may miss a short pause, and then never takes the place back.
            self.stage, self._is_invited = ReporterStage.IDLE, bool(self.call and self.call.places)
        if self.stage is ReporterStage.SENDING and self._settles is not None:
            assert self.plan is not None, "a report has one"
            self.stage, number, self._settles = ReporterStage.CHECKING, self._settles, None
            return BudgetCheck(self.plan, number)
        if (
            self.stage in (ReporterStage.WAITING, ReporterStage.IDLE)
            and self._offered != self._taken
        ):
            return self._take_plan()
        if self._is_invited and self.call is not None and may_train:
            first = self.next_batch
            if first is not None and first <= self.call.batch:
                self.stage, self._is_invited = ReporterStage.FETCHING, False
        if self.stage is ReporterStage.FETCHING and has_trainer and model is not None:
            return self._train(model)
        return None

    def _take_plan(self) -> BudgetCheck | None:
        self._taken, self.stage, self.plan, self._refusal = (
            self._offered,
            ReporterStage.WAITING,
            None,
            "",
        )
        if not self._taken:
            return None
        try:
            self.plan = read_plan(self._taken)
        except PrivacyError as error:
            self._refusal = f"the job's plan is refused: {error.problem}"
            return None
        self.stage = ReporterStage.CHECKING
        return BudgetCheck(self.plan)

    def _train(self, model: Model) -> Train | None:
        call, plan = self.call, self.plan
        if call is None or plan is None:
            return None
        is_named = (model.config.run_id, model.version) >= (call.run_id, call.version)
        if not is_named or (model.config.layout, model.checkpoint.vector.size) != self.layout:
            return None
        gap = 1 if plan.terms.correlation is None else plan.terms.correlation.gap
        self._turn = LastTurn(plan.digest, call.run_id, model.version, call.batch + gap)
        self.stage = ReporterStage.TRAINING
        return Train(model, call, plan.terms.clip)

    def trained(self) -> bool:
        """The trainer is done, or has failed; return whether to mask and charge its delta."""
        if self.stage is not ReporterStage.TRAINING:
            return False
        self.stage = ReporterStage.MASKING
        return True

    def answered(self, refusal: str, report: Envelope | None) -> None:
        """Take the budget's answer to a ``BudgetCheck`` or a charge, with the report that is to
        go.
        """
        if self.stage is ReporterStage.MASKING and report is not None:
            assert self.plan is not None, "a report has one"
            due = due_batch(self.plan.terms, report.node, report.number)
            self.last = replace(self._turn, next_batch=max(self._turn.next_batch, due))
        self._refusal, self.stage = (
            refusal,
            ReporterStage.IDLE if report is None else ReporterStage.SENDING,
        )

    def settled(self, number: int) -> None:
        """A report has its verdict. A refused one stays charged, and is not made again."""
        self._settles = number

    def check_again(self) -> None:
        """Retry the budget after a disk failure."""
        if self.stage is ReporterStage.IDLE:
            self._taken = b""
