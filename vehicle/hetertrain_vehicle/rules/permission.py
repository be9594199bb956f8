"""May the vehicle train now, may it use its link, and if not, why not?

The rules are the job's and the owner's (``rules.eligibility``), over what the vehicle knows of
itself (``signals``); what may be used up is the owner's alone (``budgets``).

A pinned vehicle follows only some of a job's rules. Its heartbeat shows whether they hold, so a
cloud that may choose any rule could read any signal by bisection.
"""

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from fnmatch import fnmatchcase

from hetertrain._data.live.table import POSITION, Position, SignalsHeard, SignalTable
from hetertrain_core.link.uplink.received import ReceivedBytes
from hetertrain_core.protocol.messages import ReleaseState
from hetertrain_core.protocol.rules.eligibility import (
    CELL,
    NETWORK,
    TIME,
    Condition,
    Rule,
    Signals,
    Value,
    names_in,
    parse_rules,
)
from hetertrain_vehicle.rules.allowance import Transfers
from hetertrain_vehicle.rules.budgets import BudgetLedger
from hetertrain_vehicle.rules.network_type import network_type


@dataclass(frozen=True, slots=True)
class Permission:
    """Why the vehicle may not train, and not use its link; empty: it may."""

    train: str
    send: str
    install: str = ""
    """Why no other released model may go to work now; empty: it may."""
    is_jobs_alone: bool = False
    """Nothing but the job's rule is against the link. It may have another one by now."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Circumstances:
    """What a vehicle says of itself beside its training."""

    budgets: str = ""
    """What it has used of its owner's budgets; for people."""
    month_bytes: int = 0
    rss_mib: int = 0
    position: Position | None = None
    """Where its owner lets it say so."""
    room_bytes: float = math.inf
    """How much more its state may take on its disk."""
    package_held_by: str = ""
    """The budget that keeps it from fetching its job's package."""
    refused_jobs: dict[str, str] = field(default_factory=dict)
    releases: tuple[ReleaseState, ...] = ()
    recording: dict[str, str] = field(default_factory=dict)
    refused_rule: str = ""
    """Why it does not follow one of the job's rules; it quotes no signal's value."""
    received: ReceivedBytes | None = None
    """Its link's running counts; None: causes are not counted."""
    spans: dict[str, tuple[int, int]] = field(default_factory=dict)
    """As in ``NodeState``."""
    processor_seconds_left: float = math.inf
    """The CPU time that its owner's budget still allows today."""
    inventory: int = 0
    """As in ``NodeState``."""


class Permissions:
    """Judges, whenever something has changed. The agent's thread owns it, except that ``hear``
    runs in the signal source's thread.
    """

    def __init__(
        self,
        train_when: tuple[str, ...],
        send_when: tuple[str, ...],
        table: SignalTable,
        ledger: BudgetLedger,
        link_type: Callable[[], str] = network_type,
        install_when: tuple[str, ...] = (),
        job_signals: Sequence[str] = ("*",),
    ) -> None:
        """Begin with the owner's rules; ``link_type`` looks at the link itself. ``job_signals``:
        what a job's rules may use, as for ``forbidden_signal``.
        """
        self._job_signals = job_signals
        self._network_and_time: dict[str, Value] = {}
        """As last judged."""
        self._source_has_network = False
        self.refused_rule = ""
        """Why the vehicle does not train under the job's rules, whatever its signals say."""
        self._own = (parse_rules(train_when), parse_rules(send_when))
        self._install = parse_rules(install_when)
        self._job: tuple[tuple[Rule, ...], tuple[Rule, ...]] = ((), ())
        self._table = table
        self._link_type = link_type
        self.ledger = ledger

    def take_job_rules(self, train_when: tuple[str, ...], send_when: tuple[str, ...]) -> None:
        """Go by these rules of the job from now on.

        Raises:
            ValueError: one cannot be read; the ones before stand.
        """
        train, send = parse_rules(train_when), parse_rules(send_when)
        names = (forbidden_signal(rule, self._job_signals) for rule in (*train, *send))
        name = next(filter(None, names), "")
        self.refused_rule = name and f"its owner does not list {name} in job_rule_signals"
        # The link stays open, or the vehicle would never hear of a better rule.
        allowed = tuple(rule for rule in send if not forbidden_signal(rule, self._job_signals))
        self._job = ((), allowed) if name else (train, send)

    @property
    def names(self) -> frozenset[str]:
        """The signals that matter."""
        return names_in(
            [rule for rules in (*self._own, *self._job, self._install) for rule in rules]
        )

    def hear(self, heard: SignalsHeard, now: float) -> bool:
        """Take what a source says; tell whether that changes a decision.

        No other change is worth a check, which takes time, and whose time the cloud can see.
        """
        before = self._decisions(now)
        self._source_has_network |= NETWORK in heard.values
        self._table.take(heard, now, self.names | {CELL, NETWORK} | POSITION)
        return self._decisions(now) != before

    def _decisions(self, now: float) -> object:
        """Return whether the rules for training, sending and installing hold, and the link."""
        signals = self._that_matter(now) | self._network_and_time
        kinds = (self._own[0] + self._job[0], self._own[1] + self._job[1], self._install)
        holds = [not unmet(rules, signals) for rules in kinds]
        return holds, self._table.known(now, [CELL, NETWORK])

    def _that_matter(self, now: float) -> dict[str, Value]:
        return self._table.known(now, self.names | {CELL, NETWORK})

    def cell(self, now: float) -> str:
        """Return the cell that the vehicle is in, by its signals; empty: they don't say."""
        cell = self._table.known(now, [CELL]).get(CELL, "")
        return cell if isinstance(cell, str) else ""

    def network(self, now: float) -> str:
        """Return the type of the link. A source's word counts more than what the agent sees."""
        return str(self._table.known(now, [NETWORK]).get(NETWORK) or self._link_type())

    def judge(
        self,
        network: str,
        now: float,
        wall: datetime,
        transfers: Transfers | None = None,
        *,
        is_late: bool = False,
    ) -> Permission:
        """Decide for a type of link, monotonic time ``now`` and the vehicle's local time ``wall``.
        The time of day is the agent's word alone. ``is_late``: the source may have newer values
        than it has reported, so none of its signals is known.
        """
        self._network_and_time = {NETWORK: network, TIME: 60.0 * wall.hour + wall.minute}
        signals = self._that_matter(now) | self._network_and_time
        if is_late:
            own = (TIME,) if self._source_has_network else (TIME, NETWORK)
            signals = {name: signals[name] for name in own}
        train = self.refused_rule or unmet((*self._own[0], *self._job[0]), signals)
        owners = unmet(self._own[1], signals) or self.ledger.send_refusal(network, wall)
        jobs = unmet(self._job[1], signals)
        ahead = self.ledger.allowance_refusal(network, wall, transfers or Transfers())
        return Permission(
            train or self.ledger.train_refusal(now, wall) or ahead,
            owners or jobs,
            unmet(self._install, signals),
            is_jobs_alone=bool(jobs) and not owners,
        )


def unmet(rules: Sequence[Rule], signals: Signals) -> str:
    """Describe the first rule that does not hold; empty if all do."""
    for rule in rules:
        if not any(_holds(condition, signals) for condition in rule.conditions):
            return rule.shown(signals)
    return ""


def _holds(condition: Condition, signals: Signals) -> bool:
    """Read a text signal as the kind of value that the condition compares it with."""
    value = signals.get(condition.signal)
    if not isinstance(value, str):
        return condition.holds(signals)
    readings = (_read_like(value, expected) for expected in condition.values)
    return any(condition.holds({condition.signal: reading}) for reading in readings)


def _read_like(text: str, expected: Value) -> Value:
    folded = text.strip().casefold()
    if isinstance(expected, str):
        return expected if folded == expected.casefold() else text
    if isinstance(expected, bool):
        return {"true": True, "false": False}.get(folded, text)
    try:
        number = float(folded)
    except ValueError:
        return text
    return number if math.isfinite(number) else text


def forbidden_signal(rule: Rule, allowed: Sequence[str]) -> str:
    """Return the first signal that a job's rule may not use as it does; empty: there is none.

    ``allowed``: the owner's patterns of signals that jobs may use beyond ordinary conditions.
    """
    for condition in rule.conditions:
        name = condition.signal
        is_allowed = any(fnmatchcase(name, pattern) for pattern in allowed)
        if not (is_allowed or condition.is_ordinary):
            return name
    return ""
