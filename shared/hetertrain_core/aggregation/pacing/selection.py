"""Which nodes of a cell are invited to report in a private job.

A report costs budget, so no more are invited than the open batch lacks. These *places* go to the
vehicles that are online and have waited longest, at random among equals. A batch waits for its
reports as long as it takes, so vehicles need never be online together. A gateway counts as the
vehicles that it says are ready, and hands its places on in the same way.

No guarantee rests on this state: vehicle and key holder enforce the plan themselves.
"""

from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field, replace
from math import inf

import numpy as np

from hetertrain_core.aggregation.pacing.turns import REVIEW_NODES, REVIEW_SECONDS, STUCK_SECONDS
from hetertrain_core.protocol.messages import GATEWAY_ROLE, NodeState
from hetertrain_core.protocol.private import READY_MAX, Call, PrivateState

REPEAT_SECONDS = 2.0
"""A heartbeat that names another call so soon has merely crossed the last one."""


@dataclass(slots=True)
class _Guest:
    """A node that is online."""

    state: NodeState
    most: int
    """How many vehicles it may speak for."""
    number: int = 0
    """Of the last call that it was sent."""
    told_at: float = -inf
    places: int = 0
    moved_at: float = inf
    """When it began to owe reports, or last delivered one."""

    @property
    def current(self) -> PrivateState | None:
        """Its heartbeat, if that answers the last call."""
        state = self.state
        return state if isinstance(state, PrivateState) and state.call == self.number > 0 else None

    @property
    def busy(self) -> int:
        return 0 if self.current is None else min(self.current.busy, self.most)

    @property
    def load(self) -> int:
        """The reports that are expected of it."""
        return max(self.places, self.busy)


@dataclass(slots=True)
class Selection:
    """One aggregator's invitations. Times are seconds of any monotonic clock."""

    random: np.random.Generator
    earliest: Callable[[str], int] = lambda _node: 0
    """The first batch that a vehicle may join, as far as the aggregator itself knows."""
    terms: Call | None = None
    """What all calls say; ``places``: the reports that are wanted. None: there is no plan yet."""
    wake_at: float = inf
    _guests: dict[str, _Guest] = field(default_factory=dict)
    _untold: dict[str, None] = field(default_factory=dict)
    _review_after: float = -inf

    def want(self, terms: Call, now: float) -> None:
        """Invite on these terms from now on."""
        before, self.terms = self.terms, terms
        if terms == before:
            return
        self._changed(now)
        if before is None or _epoch(before) != _epoch(terms):
            self._untold = dict.fromkeys(self._guests)
        elif (before.batch, before.version) != (terms.batch, terms.version):
            gateways = (n for n, g in self._guests.items() if g.state.role == GATEWAY_ROLE)
            self._untold |= dict.fromkeys(gateways)

    def on_heartbeat(self, state: NodeState, most: int, now: float) -> None:
        """Take the heartbeat of a node that stands for ``most`` vehicles at most."""
        guest = self._guests.setdefault(state.node, _Guest(state, most))
        before = guest.current, guest.most
        guest.state, guest.most = state, most
        current = guest.current
        if current is None:
            if now >= guest.told_at + REPEAT_SECONDS:
                self._untold[state.node] = None
        elif before[0] is None or _offer(before[0], before[1]) != _offer(current, most):
            self._changed(now)

    def gone(self, node: str, now: float) -> None:
        """A node is offline: its places are free."""
        self._untold.pop(node, None)
        if (guest := self._guests.pop(node, None)) is not None and guest.load:
            self._changed(now)

    def delivered(self, node: str, count: int, now: float) -> None:
        """Take back the places of reports that came from a node, whatever their verdicts. Its next
        call must go out before those: else it would fill the places again.
        """
        if (guest := self._guests.get(node)) is not None:
            guest.places, guest.moved_at = max(0, guest.places - count), now
            self._tell(guest)
        self._changed(now)

    def under_way(self, now: float) -> int:
        """Count the reports that are expected."""
        return sum(g.load for g in self._guests.values() if now < g.moved_at + STUCK_SECONDS)

    def ready(self) -> dict[int, int]:
        """Count the vehicles that wait for a place, as ``PrivateState.ready`` does."""
        counts: Counter[int] = Counter()
        for node, guest in self._guests.items():
            if guest.current is not None and not guest.load and guest.current.ready:
                counts[max(min(guest.current.ready), self.earliest(node))] += 1
        return dict(sorted(counts.items())[:READY_MAX])

    def due(self, now: float) -> Iterator[Call]:
        """Yield the calls to send now."""
        if self.terms is None:
            self.wake_at = inf
            return
        if now >= self.wake_at:
            self._review(self.terms, now)
        untold, self._untold = self._untold, {}
        for node in untold:
            guest = self._guests[node]
            # A greater number is that of an aggregator before this one.
            held = guest.state.call if isinstance(guest.state, PrivateState) else 0
            guest.number, guest.told_at = min(max(guest.number, held) + 1, 1 << 61), now
            yield replace(
                self.terms,
                node=node,
                number=guest.number,
                places=guest.places,
                online=len(self._guests),
            )

    def _tell(self, guest: _Guest) -> None:
        guest.number += 1  # What it has said so far is outdated.
        self._untold[guest.state.node] = None

    def _changed(self, now: float) -> None:
        self.wake_at = min(self.wake_at, max(now, self._review_after))

    def _review(self, terms: Call, now: float) -> None:
        """Take back the places that stay empty, and give out those that are free."""
        self._review_after = now + REVIEW_SECONDS * (1 + len(self._guests) / REVIEW_NODES)
        self.wake_at, free = inf, terms.places
        offers: list[tuple[_Guest, list[tuple[int, int]]]] = []
        for guest in self._guests.values():
            classes = self._eligible(guest, terms.batch) if terms.places else []
            usable = guest.busy + sum(count for _, count in classes)
            if guest.current is not None and guest.places > usable:
                guest.places = usable
                self._tell(guest)
            guest.moved_at = min(guest.moved_at, now) if guest.load else inf
            if now < guest.moved_at + STUCK_SECONDS:
                free -= guest.load
                self.wake_at = min(self.wake_at, guest.moved_at + STUCK_SECONDS)
                if classes and guest.current is not None:
                    offers.append((guest, classes))
        if free > 0 and offers:
            self._invite(offers, free, now)

    def _eligible(self, guest: _Guest, batch: int) -> list[tuple[int, int]]:
        """Return a node's vehicles that may join a batch: since which batch, and how many."""
        current = guest.current
        if current is None or min(current.ready, default=inf) > batch:
            return []
        known, room, found = self.earliest(guest.state.node), guest.most - guest.busy, []
        for said, count in sorted(current.ready.items()):
            if max(said, known) <= batch and min(count, room) > 0:
                found.append((max(said, known), min(count, room)))
                room -= count
        return found

    def _invite(
        self, offers: list[tuple[_Guest, list[tuple[int, int]]]], free: int, now: float
    ) -> None:
        rows = []
        for index, (guest, classes) in enumerate(offers):
            covered = guest.load - guest.busy  # Its first vehicles have places already.
            for since, count in classes:
                rows.append((index, since, max(0, count - covered)))
                covered = max(0, covered - count)
        table = np.array(rows, np.int64)
        owners, since_batch = np.repeat(table[:, :2], table[:, 2], axis=0).T
        first = np.lexsort((self.random.random(owners.size), since_batch))[:free]
        for index, count in Counter(owners[first].tolist()).items():
            guest = offers[index][0]
            guest.places, guest.moved_at = guest.load + count, min(guest.moved_at, now)
            self.wake_at = min(self.wake_at, guest.moved_at + STUCK_SECONDS)
            self._tell(guest)


def _epoch(terms: Call) -> tuple[bytes, str, bool]:
    """Return what every node must hear of when it changes."""
    return terms.plan, terms.run_id, terms.batch > 0


def _offer(state: PrivateState, most: int) -> tuple[dict[int, int], int, int]:
    return state.ready, state.busy, most
