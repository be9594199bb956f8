"""The state machine of a private job's batches. It does no I/O.

::

    reports WAIT --a batch of distinct vehicles--> CHOSEN --the key holder's answer--> used
               ^                                     |
               +---- too few were left, or too soon -+

It refuses what the key holder would, so that a batch is full when it is opened. The key holder's
ledger decides: this one may be behind it, after a restore or damage.

Reports are spread over the job (``privacy.spread``) by the batch's *position*: its number plus a
lead, which grows when the vehicles that are due do not fill it.

The gap of correlated noise is counted in batches, and cannot be relaxed. If too few vehicles take
part, all of them would sit out for ever. *Blank* batches, which have no vehicle's report, then
advance the count.
"""

import hashlib
from collections.abc import Collection, Iterable
from dataclasses import dataclass, field
from itertools import islice

from hetertrain_core.aggregation.gate import accept, duplicate, quarantine
from hetertrain_core.base.errors import PrivacyError
from hetertrain_core.privacy.plan import PrivacyPlan
from hetertrain_core.privacy.reports import REASONS, Report
from hetertrain_core.privacy.spread import due_batch
from hetertrain_core.protocol.events import Waiting
from hetertrain_core.protocol.messages import Reason, Verdict
from hetertrain_core.protocol.private import Key, MaskedReport

NEVER = 1 << 61
OVERDUE_SECONDS = 86_400.0
"""Only time tells a parked vehicle from one that has left, or that refuses the plan."""
TAG_BYTES = 4
"""A tag only tells a retry from another report under the same number; neither counts."""


@dataclass(frozen=True, slots=True)
class Held:
    """A report that waits for its batch."""

    report: Report
    base_version: int
    record: int
    """Its id in the journal."""

    @property
    def key(self) -> Key:
        """Its vehicle and number."""
        return self.report.envelope.node, self.report.envelope.number


@dataclass(slots=True)
class _Account:
    """What one vehicle has sent."""

    tags: bytes = b""
    """For each number, the tag of its report; zeros: none has come."""
    earliest: int = 0
    """The first batch that it may join."""
    due: int = 0
    """The first position for which it is invited."""
    queued: int = 0
    """It comes after the vehicles that have been ready since before this position."""
    waiting: int = 0

    def tag(self, number: int) -> bytes:
        return self.tags[(number - 1) * TAG_BYTES : number * TAG_BYTES].strip(b"\0")

    @property
    def count(self) -> int:
        return (len(self.tags) - self.tags.count(0)) // TAG_BYTES


def tag_of(report: Report) -> bytes:
    """Return a short digest of a report's envelope, without a zero byte."""
    digest = hashlib.blake2b(report.envelope.sealed, digest_size=TAG_BYTES).digest()
    return digest.replace(b"\0", b"\1")


@dataclass(slots=True)
class ReportBatches:
    """The reports of one plan."""

    plan: PrivacyPlan
    size: int
    """Vehicles in a batch."""
    opened: int = 0
    """The number of the last batch that the key holder has answered."""
    most_reports: int = 0
    """Of any one vehicle, by the key holder's ledger."""
    planned: int = 0
    """The size of the fleet."""
    lead: int = 0
    num_blank: int = 0
    """How many of the opened batches were blank."""
    excluded: dict[str, str] = field(default_factory=dict)
    """Vehicles whose reports are refused, with the reason."""
    is_ended: bool = False
    """No more are opened, though the plan has further batches."""
    waiting: dict[Key, Held] = field(default_factory=dict)
    chosen: tuple[Key, ...] = ()
    _accounts: dict[str, _Account] = field(default_factory=dict)
    _eligible: dict[str, Key] = field(default_factory=dict)
    """By vehicle, its oldest report that may join the next batch."""

    @property
    def total(self) -> int:
        """The plan's number of batches."""
        return self.plan.terms.batches or NEVER

    @property
    def is_over(self) -> bool:
        """Whether the budget is spent."""
        return self.is_ended or self.opened >= self.total

    @property
    def lacking(self) -> int:
        """How many reports the next batch needs; none while one is with the key holder."""
        return 0 if self.chosen or self.is_over else max(0, self.size - len(self._eligible))

    @property
    def position(self) -> int:
        """The next batch's place in the spread, which calls give as its number."""
        return self.opened + 1 + self.lead

    def share_left(self, num_chosen: int) -> float:
        """Return the share of the known vehicles' reports that no batch before this one has used.
        With one report each, those vehicles say nothing of what is to come.
        """
        each, accounts = self.plan.terms.reports, self._accounts
        unsent = sum(each - own.count for n, own in accounts.items() if n not in self.excluded)
        left = unsent + len(self.waiting) + num_chosen
        return 1.0 if each == 1 else left / (each * len(accounts))

    def earliest(self, node: str) -> int:
        """Return the first position for which a vehicle may be invited."""
        account = self._accounts.get(node, _Account())
        if node in self.excluded or account.count >= self.plan.terms.reports:
            return NEVER
        first = max(account.earliest, self.opened + 2 if account.waiting else 0)
        return max(first and first + self.lead, account.due, min(account.queued, self.position))

    def relax(self, *, is_overdue: bool) -> bool:
        """Move the spread ahead, if it holds vehicles back: by one batch for one that is overdue,
        and at once as far as even the whole fleet needs to fill it. Return whether it has moved.
        """
        held = sorted(self._accounts[node].due for node in self._held())
        if not held:
            return False
        missing = self.size - max(self.planned, len(self._accounts)) + len(self._out())
        needed = held[:missing][-1] - self.position if missing > 0 else 0
        self.lead += (step := max(needed, int(is_overdue)))
        return step > 0

    def blanks_needed(self, batches_max: int) -> int:
        """Return how many blank batches would free half of the vehicles that sit out, and at least
        a batch of them. It is 0 if no real batch could follow within the next ``batches_max``.
        """
        last, reports = min(self.total, self.opened + batches_max), self.plan.terms.reports
        free_at = sorted(
            each.earliest
            for node, each in self._accounts.items()
            if node not in self.excluded and each.earliest <= last
            if each.waiting or each.count < reports
        )
        waits = [at - self.opened - 1 for at in free_at if at > self.opened + 1]
        if self.plan.terms.correlation is None or len(free_at) < self.size or not waits:
            return 0
        return waits[: max(len(waits) // 2, self.size)][-1]

    def _out(self) -> list[str]:
        """Return the vehicles that have reported, and are not invited to the next batch."""
        position = self.position
        return [
            n for n in self._accounts if n not in self._eligible and self.earliest(n) > position
        ]

    def _held(self) -> list[str]:
        """Return the vehicles whose next report is not due yet."""
        position, accounts = self.position, self._accounts.items()
        early = (node for node, each in accounts if each.due > position and not each.waiting)
        return [node for node in early if self.earliest(node) < NEVER]

    def examine(self, content: MaskedReport) -> tuple[Verdict, Report | None]:
        """Judge the content of an authenticated vehicle; return its report if that is to wait."""
        try:
            report = Report.decode(content.payload)
        except PrivacyError as error:
            return quarantine(content, Reason.REPORT, error.detail), None
        node, number, fault = report.envelope.node, report.envelope.number, ""
        if node != content.node:
            fault = f"its envelope names {node}"
        elif not report.fits(self.plan):
            fault = "it belongs to another plan, or has the wrong size"
        elif not 1 <= number <= self.plan.terms.reports:
            fault = REASONS["number"]
        if fault:
            return quarantine(content, Reason.REPORT, f"report {number}: {fault}"), None
        if known := self._accounts.get(node, _Account()).tag(number):
            if known == tag_of(report):
                return duplicate(content), None
            detail = f"report {number}: the vehicle has already used this number"
            return quarantine(content, Reason.REPEATED, detail), None
        if node in self.excluded:
            detail = f"report {number}: the vehicle is excluded: {self.excluded[node]}"
            return quarantine(content, Reason.BATCH_NORM, detail), None
        if self.is_over:
            return quarantine(content, Reason.ENDED, f"report {number}: the plan has ended"), None
        return accept(content), report

    def add(self, held: Held) -> None:
        """Have a report wait."""
        node, number = held.key
        account = self.note(node, number, tag_of(held.report))
        self.waiting[held.key] = held
        account.waiting += 1
        if account.earliest <= self.opened + 1:
            self._eligible.setdefault(node, held.key)

    def note(self, node: str, number: int, tag: bytes) -> _Account:
        """Note that a vehicle has used a number."""
        account, start = self._accounts.setdefault(node, _Account()), (number - 1) * TAG_BYTES
        tags = account.tags.ljust(start, b"\0")
        account.tags = tags[:start] + tag + tags[start + TAG_BYTES :]
        account.due = max(account.due, due_batch(self.plan.terms, node, number))
        return account

    def joined(self, nodes: Iterable[str], batch: int) -> None:
        """Note which vehicles were in a batch."""
        correlation = self.plan.terms.correlation
        self.defer(nodes, batch + (1 if correlation is None else correlation.gap))

    def defer(self, nodes: Iterable[str], batch: int) -> None:
        """Keep vehicles out of the batches before this one."""
        for node in nodes:
            account = self._accounts.setdefault(node, _Account())
            account.earliest = max(account.earliest, batch)

    def scatter(self, nodes: Iterable[str], batch: int) -> None:
        """Queue the members of a dropped batch for different ones. In a fleet that is always online
        they would stay together, and the one that has spoilt it could not be told from the others.
        """
        width = -(-max(self.planned, len(self._accounts)) // self.size) + 1
        for node in nodes:
            draw = int.from_bytes(hashlib.sha256(f"{batch} {node}".encode()).digest()[:4])
            self._accounts[node].queued = batch + self.lead + 1 + draw % width

    def choose(self, *, may_be_short: bool = False) -> tuple[Key, ...]:
        """Choose the next batch, of the oldest reports, if it is full; else return nothing. A short
        one needs only the plan's ``batch_min``.
        """
        least = self.plan.terms.batch_min if may_be_short else self.size
        if self.chosen or self.is_over or len(self._eligible) < least:
            return ()
        self.chosen = tuple(islice(self._eligible.values(), self.size))
        return self.chosen

    def close(self, used: Iterable[Key]) -> None:
        """End the chosen batch; those of its reports that are not ``used`` wait on."""
        self.chosen = ()
        for key in used:
            del self.waiting[key]
            self._accounts[key[0]].waiting -= 1
        self._eligible = {}
        for key in self.waiting:
            if self._accounts[key[0]].earliest <= self.opened + 1:
                self._eligible.setdefault(key[0], key)

    def waiting_for(self, under_way: int, others: Collection[str], idle_seconds: float) -> Waiting:
        """Say what the next batch waits for. ``others``: vehicles that are known, by name.
        ``idle_seconds``: since the last report.
        """
        batch, count = self.opened + 1, min(len(self._eligible), self.size)
        text = f"batch {batch} of {self.total} has {count} of its {self.size} reports"
        is_overdue = idle_seconds >= OVERDUE_SECONDS
        if under_way and not is_overdue:
            return Waiting("reports", f"{text}; {under_way} more under way")
        fleet = {*self._accounts, *others}
        if len(fleet) < self.size:
            advice = (
                "add vehicles, or create a job with fewer privacy.vehicles or a lower batch_min. "
                "A vehicle behind a gateway reports only while that gateway's uplink is up"
            )
            return Waiting(
                "fleet_small", f"{text}, and the job knows only {len(fleet)} vehicles: {advice}"
            )
        out, held, planned = self._out(), len(self._held()), self.planned
        spent = sum(self.earliest(node) == NEVER for node in out)
        banned = sum(node in self.excluded for node in out)
        why = f"{spent - banned} have sent all {self.plan.terms.reports} reports"
        if resting := len(out) - spent - held:
            why += f" and {resting} must sit this batch out, unless blank batches end their wait"
        if held:
            why += f"; {held} save their reports for later batches, unless this one is overdue"
        if (absent := planned - len(self._accounts)) > 0:
            why += f"; {absent} of the {planned} planned vehicles have never reported"
        why = f"of {len(fleet)} vehicles, {why}"
        stop = "lower deadline_days, or stop the job and use its versions"
        if len(fleet) - spent < self.size:
            return Waiting("reports_spent", f"{text}; {why}: add vehicles, {stop}")
        if is_overdue:
            text += f", and no report has arrived for {idle_seconds // 3600:.0f} hours"
            advice = f"see why the others do not report, add vehicles, {stop}"
            return Waiting("reports_overdue", f"{text}; {why}: {advice}")
        return Waiting("reports", f"{text}; no vehicle that is online can report now; {why}")
