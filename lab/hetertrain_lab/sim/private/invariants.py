"""What must hold in every simulation of a private job.

The ledger follows each report from its vehicle's budget over the wire and the key holder into a
version. It keeps its own counts, and takes none from the parties that it checks.
"""

from collections import Counter
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field
from itertools import pairwise
from math import inf

import numpy as np
from numpy.typing import ArrayLike

from hetertrain_cloud.store.history import JobHistory
from hetertrain_cloud.store.records.privacy_record import privacy_of
from hetertrain_core.privacy.accounting import compose, epsilon_of
from hetertrain_core.privacy.masking import quantise
from hetertrain_core.privacy.plan import PrivacyPlan
from hetertrain_core.privacy.records import sha256
from hetertrain_core.privacy.reports import WORD, Answer, Envelope, Report
from hetertrain_core.protocol.exchanges.reports import LogLines
from hetertrain_core.protocol.frames import unpack
from hetertrain_core.protocol.messages import Begin, Chunk, Missing, UpdateOutcome, Verdict
from hetertrain_core.protocol.private import Key, MaskedReport, PrivateState
from hetertrain_core.protocol.transfer import Receiver
from hetertrain_lab.sim.invariants import ViolationError
from hetertrain_vehicle.rules.privacy import PrivacyRules

UNDISCLOSED = (
    *("label", "metrics", "steps", "step_seconds", "train_failures", "budgets", "rss_mib"),
    *("latitude", "longitude", "votes", "skipped_batches", "skip_cause", "skipped_data"),
    *("rate_collapsed_after", "offset_failure"),
)
"""Fields of a heartbeat that depend on the vehicle's data or signals."""
TOLERANCE = 1 + 1e-9
"""Of ε, which is found by bisection."""


@dataclass(slots=True)
class Charge:
    """A report that a vehicle's budget has made."""

    plan: str
    key: Key
    at: float
    acknowledged_at: float = inf
    is_answered: bool = False
    """Its vehicle has had a verdict, of any kind."""
    is_forgiven: bool = False
    """A lost disk may have taken it along."""


@dataclass(slots=True)
class OpenedUnderPlan:
    """What the key holder has opened under one plan."""

    plan: PrivacyPlan
    batches: dict[int, tuple[bytes, list[Key]]] = field(default_factory=dict)
    """By number: the answer, and the batch's reports in sorted order."""
    batch_of: dict[Key, int] = field(default_factory=dict)
    counts: Counter[str] = field(default_factory=Counter)
    last_batch: dict[str, int] = field(default_factory=dict)
    epsilons: dict[int, float] = field(default_factory=lambda: {0: 0.0})
    """After each batch, of the vehicle with the most reports; infinite without noise."""


@dataclass(slots=True)
class ReportLedger:
    """Every report from its charge on. Methods raise ``ViolationError`` for a broken promise."""

    epsilon: float | None
    """What the job promises each vehicle; None: it has no noise."""
    charges: dict[str, Charge] = field(default_factory=dict)
    """By the digest of the report's bytes."""
    plans: dict[str, OpenedUnderPlan] = field(default_factory=dict)
    _costs: dict[str, dict[str, tuple[int, float]]] = field(default_factory=dict)
    """By vehicle and plan: its reports, and their μ."""
    _transfers: dict[str, Receiver] = field(default_factory=dict)
    _sent: dict[tuple[str, int], Charge] = field(default_factory=dict)
    """By vehicle and transfer."""

    def charged(
        self, plan: PrivacyPlan, report: Report, values: ArrayLike, rules: PrivacyRules, now: float
    ) -> None:
        """Check a report that a budget has made of ``values`` against its plan and its owner."""
        node, number, terms = report.envelope.node, report.envelope.number, plan.terms
        if (digest := sha256(report.encode())) in self.charges:
            return
        self.charges[digest] = Charge(plan.digest, (node, number), now)
        levels = quantise(values, terms.clip).astype(WORD)
        # A mask leaves one word in 2^32 as it is.
        if 2 * np.count_nonzero(np.frombuffer(report.masked, WORD) == levels) > levels.size:
            raise ViolationError(f"report {number} of {node} is not masked")
        if rules.fingerprint not in (None, plan.fingerprint):
            raise ViolationError(f"{node} reports to a key holder that its owner has not pinned")
        costs = self._costs.setdefault(node, {})
        count = costs.get(plan.digest, (0, 0.0))[0] + 1
        if count > terms.reports:
            raise ViolationError(f"{node} has made {count} reports; the plan has {terms.reports}")
        costs[plan.digest] = count, terms.mu(count)
        if rules.max_epsilon is not None:
            spent = epsilon_of(compose(mu for _, mu in costs.values()), rules.delta)
            if spent > rules.max_epsilon * TOLERANCE:
                limit = f"its owner allows {rules.max_epsilon:g}"
                raise ViolationError(f"{node} has spent ε = {spent:.4g}; {limit}")

    def published(self, node: str, frame: bytes) -> None:
        """Check a frame that leaves a vehicle: it has no data, other than in a charged report."""
        match message := unpack(frame):
            case PrivateState():
                if told := [name for name in UNDISCLOSED if getattr(message, name)]:
                    raise ViolationError(f"the heartbeat of {node} discloses {told[0]}")
            case Begin():
                self._transfers[node] = Receiver(message)
            case Chunk():
                self._on_chunk(node, message)
            case Missing() | LogLines(is_shared=False):
                pass
            case _:
                raise ViolationError(f"{node} sends {type(message).__name__} in a private job")

    def _on_chunk(self, node: str, chunk: Chunk) -> None:
        receiver = self._transfers.get(node)
        if receiver is None or receiver.begin.seq != chunk.seq:
            if (node, chunk.seq) not in self._sent:
                raise ViolationError(f"{node} sends a chunk of content that it has not announced")
        elif (content := receiver.take(chunk, 0.0)) is not None:
            del self._transfers[node]
            found = unpack(content)
            digest = sha256(bytes(found.payload)) if isinstance(found, MaskedReport) else ""
            if digest not in self.charges:
                raise ViolationError(f"{node} sends content that is no charged, masked report")
            self._sent[node, chunk.seq] = self.charges[digest]

    def answered(self, verdict: Verdict, now: float) -> None:
        """Note a verdict that reaches its vehicle."""
        if (charge := self._sent.get((verdict.node, verdict.seq))) is not None:
            charge.is_answered = True
            if verdict.outcome in (UpdateOutcome.MERGED, UpdateOutcome.DUPLICATE):
                charge.acknowledged_at = min(charge.acknowledged_at, now)

    def opened(self, plan: PrivacyPlan, envelopes: Sequence[Envelope], answer: Answer) -> None:
        """Check an answer of the key holder, whether or not it reaches the cloud."""
        spending, terms = self.plans.setdefault(plan.digest, OpenedUnderPlan(plan)), plan.terms
        number, keys = answer.number, sorted((each.node, each.number) for each in envelopes)
        if number in spending.batches:
            if spending.batches[number] != (answer.encoded, keys):
                raise ViolationError(f"batch {number} is opened twice, with different answers")
            return
        spending.batches[number] = answer.encoded, keys
        if len(keys) < terms.batch_min:
            raise ViolationError(f"batch {number} is opened with only {len(keys)} reports")
        gap = 1 if terms.correlation is None else terms.correlation.gap
        for node, seq in keys:
            if (node, seq) in spending.batch_of:
                raise ViolationError(f"report {seq} of {node} is opened twice")
            if number - spending.last_batch.get(node, -gap) < gap:
                raise ViolationError(f"{node} is in batch {number}, too soon after its last")
            spending.batch_of[node, seq] = spending.last_batch[node] = number
            spending.counts[node] += 1
        spent = spending.epsilons[number] = terms.epsilon(max(spending.counts.values()))
        if self.epsilon is not None and spent > self.epsilon * TOLERANCE:
            raise ViolationError(f"batch {number} spends ε = {spent:.4g} of {self.epsilon:g}")

    def check_versions(self, history: JobHistory) -> None:
        """Check that each version is one opened batch, once, and shows all of its ε."""
        rows, counted = history.after(-1), set[int]()
        costs = privacy_of(history, [row["version"] for row in rows])
        for row in rows:
            version, keys = row["version"], sorted((n, seq) for n, seq, *_ in row["contributions"])
            if not keys:
                continue
            cost = costs.get(version)
            spending = None if cost is None else self.plans.get(cost.plan)
            number = 0 if spending is None else spending.batch_of.get(keys[0], 0)
            if not (cost and spending and number and spending.batches[number][1] == keys):
                raise ViolationError(f"version {version} has other reports than an opened batch")
            if number in counted:
                raise ViolationError(f"batch {number} is counted twice, now in version {version}")
            counted.add(number)
            if (inf if cost.epsilon is None else cost.epsilon) < spending.epsilons[number]:
                raise ViolationError(f"version {version} shows less ε than was spent")
        shown = [cost.epsilon or 0.0 for _, cost in sorted(costs.items())]
        if any(later < earlier for earlier, later in pairwise(shown)):
            raise ViolationError(f"the versions' ε falls: {shown}")

    def check_kept(self, plan: PrivacyPlan, waiting: Collection[Key], before: float) -> None:
        """Check that each report acknowledged before a time is opened, or ``waiting``."""
        opened = self.plans.get(plan.digest, OpenedUnderPlan(plan)).batch_of
        for each in self.charges.values():
            is_owed = each.plan == plan.digest and each.acknowledged_at < before
            if is_owed and not (each.is_forgiven or each.key in opened or each.key in waiting):
                node, number = each.key
                raise ViolationError(f"report {number} of {node} was acknowledged and is lost")

    def check_answered(self, before: float) -> None:
        """Check that each report charged before a time has had its verdict."""
        for each in self.charges.values():
            if each.at < before and not (each.is_answered or each.is_forgiven):
                raise ViolationError(
                    f"report {each.key[1]} of {each.key[0]} gets no acknowledgement"
                )

    def forgive(self, nodes: Collection[str]) -> None:
        """Let these vehicles' reports so far be lost, as with a disk that held them."""
        for each in self.charges.values():
            each.is_forgiven |= each.key[0] in nodes

    def forget_budget(self, node: str) -> None:
        """Reset the spending of a vehicle that lost its ledger; the key holder keeps its count."""
        self._costs.pop(node, None)
