"""Which of a data centre's cells a vehicle uses. Pure: the agent brings events and the time.

::

    favourite --lost or draining--> second --> third --> the cloud's broker --lost--> favourite
        ^                                                        |
        +---- it serves again, by a newer list; or after a while +

A move costs a handshake and often a model. So a vehicle stays where it is served, and tries a cell
that it gave up only once that has started again, or from the cloud's broker.
"""

import hashlib
from math import inf

from hetertrain_core.base.retry import retry_seconds
from hetertrain_core.protocol import topics
from hetertrain_core.protocol.exchanges.shards import (
    CANDIDATES,
    CellAddress,
    CellList,
    CellPresence,
    gateway_name,
    ranked,
)

ARRIVAL_SECONDS = 5.0
"""What a broker retains comes within this time. It is acted on at once: arrivals are spread."""
RESTING_SECONDS_MAX = 60.0
"""Over which time the vehicles that rest return to a cell, and then leave a lost one."""
UNANSWERED_PATIENCES = 8
"""A gateway that calls itself present may ignore an update for so long, beyond its airtime."""
OUTAGE_PATIENCES_MAX = 8
RETRY_SECONDS, RETRY_SECONDS_MAX = 300.0, 3600.0
"""From the cloud's broker, cells are tried again with exponential backoff."""


class Roaming:
    """One vehicle's choice of a cell for one job. Times are seconds of any monotonic clock."""

    def __init__(self, node: str, job: str, cells: CellList, patience_seconds: float) -> None:
        self.cells = cells
        """The newest list."""
        self._node, self._job, self._patience_seconds = node, job, patience_seconds
        self._turn = int.from_bytes(hashlib.sha256(node.encode()).digest()[:4]) / (1 << 32)
        """When this vehicle acts within a spread, from 0 to 1."""
        self._given_up: set[CellAddress] = set()
        self._refusers: set[tuple[str, str, int] | None] = set()
        """The brokers that have refused our credential since the last connection."""
        self._num_outages = self._num_fallbacks = 0
        self._retry_at = inf
        self.address: CellAddress | None = None
        """The present cell; None: the cloud's broker."""
        self._enter(self._best())

    def _enter(self, address: CellAddress | None) -> None:
        self.address = address
        self._connected_at: float | None = None
        self._is_present = self._was_served = self._fetches = False
        self._troubled_at = self._unanswered_at = inf
        self._leave_at = self._review_at = self._fetch_at = inf

    @property
    def cell(self) -> str:
        """The present cell in topics: the name of its gateway for our job."""
        if self.address is None:
            return topics.CLOUD_CELL
        return gateway_name(self.address.name, self._job)

    @property
    def subscriptions(self) -> tuple[str, ...]:
        """What to listen to; in a cell, to the list only while it has a newer one."""
        if self.address is None:
            return (topics.CELLS,)
        return (topics.presence(self._job, self.cell), *([topics.CELLS] * self._fetches))

    def return_seconds(self, *, is_working: bool) -> float:
        """Return within which time to connect to a cell again, so as to try before giving up."""
        return self._patience_seconds / 3 if is_working else self._resting_seconds

    @property
    def _resting_seconds(self) -> float:
        return min(self.cells.spread_seconds, RESTING_SECONDS_MAX)

    def connected(self, now: float) -> None:
        """The link stands."""
        self._connected_at, self._is_present = now, False
        if (self._num_outages or self._is_barred) and self._given_up:  # The fault was our own.
            self._given_up.clear()
            self._review_at = now
        if self._num_outages:  # The cell's presence is still to come.
            self._troubled_at = inf
        self._num_outages = 0
        self._refusers.clear()

    def disconnected(self, *, is_refusal: bool = False) -> None:
        """The link broke, or was closed; ``is_refusal``: the broker refuses our credential."""
        self._connected_at, self._is_present = None, False
        if is_refusal:
            self._refusers.add(place_of(self.address))

    @property
    def _is_barred(self) -> bool:
        """Whether a cell and the cloud's broker refuse us, as after a revocation. One connection
        then backs off to hours; each move would begin with new handshakes.
        """
        return self.address is None and None in self._refusers and len(self._refusers) > 1

    def heard(self) -> None:
        """The gateway has said something to this vehicle."""
        self._unanswered_at = inf

    def take_list(self, cells: CellList, now: float) -> bool:
        """Take a list whose signature is right; False: it is no newer than ours."""
        if cells.number <= self.cells.number:
            return False
        due_at = now if self._fetches else self._due_at(cells.spread_seconds, now)
        self.cells, self._review_at = cells, min(self._review_at, due_at)
        self._fetches, self._fetch_at = False, inf
        self._given_up &= set(cells.cells)
        return True

    def take_presence(self, presence: CellPresence, now: float, *, is_working: bool) -> None:
        """Take what the present cell's gateway says of itself."""
        self._is_present = presence.is_serving or presence.is_draining
        due_at = self._due_at(presence.spread_seconds, now)
        if presence.is_draining:  # Versions wait for those that work, and they are few.
            self._leave_at = min(self._leave_at, now if is_working else due_at)
        elif presence.is_serving:
            self._leave_at, self._num_fallbacks = inf, 0
        if presence.list_number > self.cells.number:
            self._fetch_at = min(self._fetch_at, due_at)

    def _due_at(self, spread_seconds: float, now: float) -> float:
        has_arrived = self._connected_at is not None and now < self._connected_at + ARRIVAL_SECONDS
        return now if has_arrived else now + self._turn * spread_seconds

    def look(
        self, now: float, *, is_open: bool, is_working: bool, airtime_seconds: float | None
    ) -> None:
        """Move if that is due. ``is_open``: the link may be used; ``airtime_seconds``: of the
        update that awaits its verdict, None: there is none.
        """
        if self._is_barred:
            return
        is_served = self._connected_at is not None and (self._is_present or self.address is None)
        self._was_served |= is_served
        self._troubled_at = inf if is_served or not is_open else min(self._troubled_at, now)
        awaits = is_served and self.address is not None and airtime_seconds is not None
        self._unanswered_at = min(self._unanswered_at, now) if awaits else inf
        answer_seconds = UNANSWERED_PATIENCES * self._patience_seconds + 3 * (airtime_seconds or 0)
        lost_at = self._troubled_at + self._trouble_seconds(is_working=is_working)
        if now >= min(lost_at, self._unanswered_at + answer_seconds, self._leave_at):
            self._give_up(now)
        elif now >= min(self._review_at, self._retry_at):
            if now >= self._retry_at:
                self._given_up.clear()
            self._go(now)
        self._fetches = now >= self._fetch_at

    def _trouble_seconds(self, *, is_working: bool) -> float:
        """Return how long the present cell may fail to serve."""
        if self._num_outages and not self._given_up:
            # Without any link, the favourite is where to be when the link returns.
            longest = OUTAGE_PATIENCES_MAX * self._patience_seconds
            return retry_seconds(self._num_outages, 2 * self._patience_seconds, longest)
        if self.address is None and self._was_served:
            return RETRY_SECONDS  # The cloud's broker restarts, and its fleet returns slowly.
        may_wait = self._was_served and not is_working
        return self._patience_seconds + may_wait * (1 + self._turn) * self._resting_seconds

    def _give_up(self, now: float) -> None:
        if self.address is None:
            self._given_up.clear()
            self._num_outages += 1
        else:
            self._given_up.add(self.address)
        self._troubled_at = self._unanswered_at = self._leave_at = inf
        self._go(now)

    def _go(self, now: float) -> None:
        best, self._review_at = self._best(), inf
        if best is not None or not self._given_up:
            self._retry_at = inf
        elif self._retry_at == inf:
            self._num_fallbacks += 1
            seconds = retry_seconds(self._num_fallbacks, RETRY_SECONDS, RETRY_SECONDS_MAX)
            self._retry_at = now + seconds * (1 + self._turn) / 2
        if place_of(best) == place_of(self.address):
            self.address = best
        else:
            self._enter(best)

    def _best(self) -> CellAddress | None:
        candidates = ranked(self.cells, self._node)[:CANDIDATES]
        return next((cell for cell in candidates if cell not in self._given_up), None)


def place_of(address: CellAddress | None) -> tuple[str, str, int] | None:
    """Return what a connection depends on: a new epoch is no reason to make another."""
    return None if address is None else (address.name, address.host, address.port)
