"""The owner's privacy budget, over all jobs and statistics: the only way to make a report.

The vehicle takes nothing on the cloud's word. It computes a report's cost from the signed plan, at
the owner's δ. The charge and the report are committed together before the report is returned, and
nothing is ever refunded. Calls wait for the disk, and may come from any thread.
"""

import math
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any

import msgpack
from numpy.typing import ArrayLike

from hetertrain_core.base.errors import LedgerError, PrivacyError, StoreError
from hetertrain_core.base.reasons import Code, Coded, opted_out
from hetertrain_core.privacy.accounting import DELTA, compose, epsilon_of, mu_of, plain_epsilon
from hetertrain_core.privacy.masking import make_report
from hetertrain_core.privacy.plan import PrivacyPlan, Scope, read_plan
from hetertrain_core.privacy.records import Record
from hetertrain_core.privacy.reports import Report
from hetertrain_core.storage.counts import CLOCK_SET
from hetertrain_core.storage.ledger import LedgerStore, part_name

PLANS_MAX = 4096
"""No plan is ever forgotten, so further ones are refused."""
PENDING_MAX = 8
"""Plans with an unsent report. The oldest report is dropped, and stays charged."""
YEAR_SECONDS = 365 * 86_400.0


@dataclass(frozen=True, slots=True, kw_only=True)
class PrivacyRules:
    """What the owner has set."""

    fingerprint: str | None = None
    """Of the only key holder whose plans are accepted; None: any."""
    max_epsilon: float | None = None
    delta: float = DELTA
    max_epsilon_per_year: float | None = None
    is_default: bool = False
    """Whether the owner has set no budget, and so needs to hear which setting would help."""
    """Over the plans whose last report is less than 365 days old."""


@dataclass(frozen=True, slots=True)
class Balance:
    """What a vehicle may say of its budget, as the fields of ``PrivateState``."""

    spent: float | None = None
    left: float | None = None


class Account(Record):
    """What was spent on one plan."""

    node: str
    purpose: str
    subject: str
    reports: int
    mu: float | None
    """Of all these reports; None: they had no noise."""
    pending_part: str = ""
    pending_plan: bytes = b""
    charged_at: float | None = None
    """Unix time of the last report, or later; None: unknown, so it counts as today's."""

    @property
    def cost(self) -> float:
        """Its μ."""
        return float("inf") if self.mu is None else self.mu

    def settled(self) -> Account:
        """Return it without its pending report."""
        return self.model_copy(update={"pending_part": "", "pending_plan": b""})


class Accounts(Record):
    """The vehicle's ledger."""

    plans: dict[str, Account]
    """By digest; the one that was charged last is last."""

    def encode(self) -> bytes:
        """Return the ledger as MessagePack, without the fields that have their defaults."""
        encoded: bytes = msgpack.packb(self.model_dump(exclude_defaults=True))
        return encoded


class PrivacyBudget:
    """Decides which plans a vehicle joins, and makes and charges its reports.

    Methods raise ``LedgerError`` if the ledger is damaged, and ``StoreError`` if the disk fails;
    only ``refusal`` returns these as its reason.
    """

    def __init__(
        self,
        store: LedgerStore,
        node: str,
        rules: PrivacyRules | None = None,
        wall_seconds: Callable[[], float] = time.time,
    ) -> None:
        self._store, self._node, self._rules = store, node, rules or PrivacyRules()
        self._wall_seconds = wall_seconds

    def refusal(self, plan: PrivacyPlan, scope: Scope) -> str:
        """Say why no report may leave under a plan; empty: the pending or the next one may.

        ``scope`` is what the vehicle itself would compute the report from. Ask before reading any
        data: the answer depends on none.
        """
        try:
            with self._store.locked():
                return self._refusal(self._read(), plan, scope)
        except LedgerError:
            return "its privacy ledger is damaged: see hetertrain vehicle inspect"
        except StoreError:
            return "its privacy ledger cannot be read: see hetertrain vehicle inspect"

    def report(self, plan: PrivacyPlan, scope: Scope, values: ArrayLike) -> Report:
        """Charge and return the next report, of ``values`` with shape ``(size,)``.

        Until ``settle``, this returns the same report again and ignores ``values``.

        Raises:
            PrivacyError: ``plan_refused`` with the ``refusal``, or ``size``. Nothing is charged.
        """
        with self._store.locked():
            accounts = self._read()
            pending = self._pending(accounts, plan)
            if reason := self._refusal(accounts, plan, scope):
                raise PrivacyError("plan_refused", reason)
            if pending is not None:
                return pending
            at, before = self._stamp(accounts), accounts.pop(plan.digest, None)
            number = 1 if before is None else before.reports + 1
            report = make_report(plan, self._node, number, values)
            encoded = report.encode()
            accounts[plan.digest] = Account(
                node=self._node,
                purpose=scope.purpose,
                subject=scope.subject,
                reports=number,
                mu=plan.terms.mu(number) if plan.terms.noise_multiplier else None,
                pending_part=part_name(encoded),
                pending_plan=plan.encoded,
                charged_at=at,
            )
            for digest in [d for d, each in accounts.items() if each.pending_part][:-PENDING_MAX]:
                accounts[digest] = accounts[digest].settled()
            self._commit(accounts, encoded)
            return report

    def pending(self) -> list[tuple[PrivacyPlan, Report]]:
        """Return the reports that are not settled and that the owner's rules still let leave."""
        found = []
        with self._store.locked():
            accounts = self._read()
            for encoded in [each.pending_plan for each in accounts.values() if each.pending_part]:
                plan = read_plan(encoded)
                report = self._pending(accounts, plan)
                if report is not None and not self._refusal(accounts, plan, plan.terms.scope):
                    found.append((plan, report))
        return found

    def settle(self, plan: str, number: int) -> None:
        """Drop a pending report, by its plan's digest and its number. It stays charged, whether
        the cloud took it or refused it.
        """
        with self._store.locked():
            accounts = self._read()
            account = accounts.get(plan)
            if account is not None and account.pending_part and account.reports == number:
                self._commit(accounts | {plan: account.settled()})

    def balance(self) -> Balance:
        """Return what is spent and left; both are unknown if the ledger cannot be used. Charges
        without a time get the present one, so that they expire a year from now.
        """
        try:
            with self._store.locked():
                accounts = self._read()
                undated = [name for name, each in accounts.items() if each.charged_at is None]
                if undated and (at := self._stamp(accounts)) is not None:
                    for name in undated:
                        accounts[name] = accounts[name].model_copy(update={"charged_at": at})
                    self._commit(accounts)
        except StoreError:
            return Balance()
        spent = epsilon_of(compose(each.cost for each in accounts.values()), self._rules.delta)
        return Balance(spent if math.isfinite(spent) else None, self._left(accounts))

    def _left(self, accounts: dict[str, Account]) -> float | None:
        delta = self._rules.delta
        squares = [
            mu_of(limit, delta) ** 2 - compose(each.cost for each in counted.values()) ** 2
            for limit, _, counted in self._limits(accounts)
        ]
        if not squares:
            return None
        return round(epsilon_of(math.sqrt(max(0.0, min(squares))), delta), 4)

    def _limits(
        self, accounts: dict[str, Account]
    ) -> Iterator[tuple[float, str, dict[str, Account]]]:
        """Yield each of the owner's limits, its period in words, and the accounts it counts."""
        if self._rules.max_epsilon is not None:
            yield self._rules.max_epsilon, "", accounts
        if self._rules.max_epsilon_per_year is not None:
            since = self._wall_seconds() - YEAR_SECONDS
            recent = {d: a for d, a in accounts.items() if (a.charged_at or math.inf) > since}
            yield self._rules.max_epsilon_per_year, " a year", recent

    def _stamp(self, accounts: dict[str, Account]) -> float | None:
        """Return the time of a charge; None: no rule needs it, or the clock is not set. It is never
        before an earlier charge, since a clock that lags would let it expire early.
        """
        now = self._wall_seconds()
        if self._rules.max_epsilon_per_year is None or now < CLOCK_SET.timestamp():
            return None
        return max([now, *(each.charged_at or now for each in accounts.values())])

    def describe(self) -> dict[str, Any]:
        """Return the rules and what was spent, as plain values; each ε is at the owner's δ."""
        with self._store.locked():
            accounts = self._read()
        rules = self._rules
        spent = epsilon_of(compose(each.cost for each in accounts.values()), rules.delta)
        return {
            "key_holder_fingerprint": rules.fingerprint,
            "max_epsilon": rules.max_epsilon,
            "max_epsilon_per_year": rules.max_epsilon_per_year,
            "epsilon_left": self._left(accounts),
            "delta": rules.delta,
            "epsilon_spent": plain_epsilon(spent),
            "plans": [
                {"plan": digest}
                | each.model_dump(include={"purpose", "subject", "reports"})
                | {"epsilon": plain_epsilon(epsilon_of(each.cost, rules.delta))}
                | {"is_pending": bool(each.pending_part)}
                for digest, each in accounts.items()
            ],
        }

    def _refusal(self, accounts: dict[str, Account], plan: PrivacyPlan, scope: Scope) -> str:
        rules, terms, account = self._rules, plan.terms, accounts.get(plan.digest)
        if rules.fingerprint not in (None, plan.fingerprint):
            return opted_out(
                f"its owner has pinned another key holder than {plan.fingerprint[:16]}"
            )
        if terms.scope != scope:
            return "the plan is for another purpose, job, layout or query"
        if account is None and len(accounts) >= PLANS_MAX:
            return f"its privacy ledger is full, with {PLANS_MAX} plans"
        # The key holder keeps the gap between a vehicle's batches by its name.
        if account is not None and account.node != self._node:
            return f"it has joined this plan as {account.node}"
        number = 1 if account is None else account.reports + (not account.pending_part)
        if number > terms.reports:
            return Coded.of(
                Code.REPORTS_SENT, f"it has sent all {terms.reports} reports of the plan"
            )
        for limit, period, counted in self._limits(accounts):
            others = [each.cost for digest, each in counted.items() if digest != plan.digest]
            epsilon = epsilon_of(compose([*others, terms.mu(number)]), rules.delta)
            if epsilon > limit:
                allows = f"its owner allows ε = {limit:g}{period} at δ = {rules.delta:g}"
                setting = "allow_without_noise" if math.isinf(epsilon) else "max_epsilon_per_year"
                remedy = f"; its owner can set {setting}" if rules.is_default else ""
                return opted_out(f"{allows}; this report would bring it to {epsilon:.4g}{remedy}")
        return ""

    def _pending(self, accounts: dict[str, Account], plan: PrivacyPlan) -> Report | None:
        """Return a plan's pending report. A damaged one is dropped: its charge is intact."""
        account = accounts.get(plan.digest)
        if account is None or not account.pending_part:
            return None
        try:
            return Report.decode(self._store.part(account.pending_part))
        except LedgerError:
            accounts[plan.digest] = account.settled()
            self._commit(accounts)
            return None

    def _read(self) -> dict[str, Account]:
        content = self._store.read()
        try:
            return dict(Accounts.decode(content).plans) if content else {}
        except PrivacyError as error:
            raise LedgerError(f"this is not a vehicle's privacy ledger: {error}") from error

    def _commit(self, accounts: dict[str, Account], *parts: bytes) -> None:
        self._store.commit(Accounts(plans=accounts).encode(), parts)
        self._store.sweep({each.pending_part for each in accounts.values()})
