"""The state machine of an edge gateway: collect a cell's updates, and bring them to the cloud, one
batch at a time.

::

                 enough nodes, or age; a sync's end                 verdict of the cloud
    updates WAIT ----------------------------------> one batch FLIES --------------------> done
         ^                                                 |
         +------------------- refused ---------------------+

An update is acknowledged once it is durable in the gateway's store; from then on it is the
gateway's duty to bring it to the cloud, exactly once. The store is the only queue: after a restart
or a refusal updates simply wait again. Sums are made when a batch goes, by the weights that hold
then and the statistics of the base versions, which come with each version: so a gateway weighs
exactly as the cloud would.

While the cloud is out of reach, a cell may train on local versions. Those updates wait for the
cloud's return, and then go up together, as a chain (``updates.local_merge``). What they have
built on goes first. If the cloud discards any of that, the later chained updates are dropped too.
"""

import math
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from itertools import count

from hetertrain_core import codec
from hetertrain_core.aggregation.collector import Collector
from hetertrain_core.aggregation.gate import Gate, Seen, accept, reject
from hetertrain_core.aggregation.newest_work import Work
from hetertrain_core.aggregation.pacing.fleet_view import FleetView
from hetertrain_core.aggregation.queue import (
    BATCH_UPDATES_MAX,
    CHAIN_UPDATES_MIN,
    BatchLimits,
    Key,
    LocalStep,
    Queued,
    UpdateQueue,
    bases_max,
)
from hetertrain_core.aggregation.update import CONTRIBUTIONS_MAX, Partial, slots_for
from hetertrain_core.base.reasons import Code, Coded
from hetertrain_core.learning.policy import Statistics
from hetertrain_core.protocol.events import NodeGone, Tick, Waiting, waiting_for_updates
from hetertrain_core.protocol.messages import (
    NO_UPDATE,
    QUARANTINED_MAX,
    Flushed,
    NodeState,
    Pull,
    Quarantined,
    Reason,
    Receipt,
    Sync,
    Update,
    UpdateOutcome,
    Verdict,
)
from hetertrain_core.protocol.model import Model

CELL_SHARE = 0.7
"""The share of a synchronisation's deadline that the cell gets; the rest is for the way to the
cloud.
"""
REFUSED_SECONDS = 30.0
"""A batch that was refused goes up again at the next version, at the latest after so long."""
WAITING_MAX = 1 << 18
"""Updates that wait, some 50 MiB of memory beside their contents on the disk."""


Event = Update | NodeState | NodeGone | Flushed | Model | Sync | Pull | Receipt | Verdict | Tick


@dataclass(frozen=True, slots=True)
class ForwardedBatch:
    """Updates that go up together."""

    updates: tuple[Queued, ...]
    run_id: str
    sync: int | None = None
    """The synchronisation that they flush for: the cell has nothing more."""
    is_chain: bool = False
    num_discarded: int = 0
    """The gateway's ``num_discarded`` when the batch left."""
    quarantined: Quarantined = ()
    """Likewise its ``quarantined``."""

    @property
    def keys(self) -> tuple[Key, ...]:
        """Which updates they are."""
        return tuple(each.key for each in self.updates)

    @property
    def bases(self) -> set[int]:
        """The versions that they started from."""
        return {each.base_version for each in self.updates}

    @property
    def num_bytes(self) -> int:
        """What they take, one by one."""
        return sum(each.num_bytes for each in self.updates)


@dataclass(frozen=True, slots=True)
class Ready:
    """What the driver must do after one step, in this order."""

    persist: Update | None = None
    """Durable before the verdict goes out."""
    verdict: Verdict | None = None
    done: tuple[Key, ...] = ()
    """Updates that the cloud has, or whose run has ended: the store forgets them."""
    forward: ForwardedBatch | None = None
    """To be put together, and stored before it is offered to the cloud."""
    flushed: int | None = None
    """The cell has nothing (more) to flush for this synchronisation."""
    sync: Sync | None = None
    """For the cell, with less time than the gateway has."""
    wake_at: float | None = None
    pulls: tuple[str, ...] = ()
    """Nodes to ask for what they have."""
    receipts: tuple[Receipt, ...] = ()
    """For the cell, at once."""


@dataclass(frozen=True, slots=True)
class BatchPolicy:
    """When a gateway's batches go up, where that is its own affair and not the job's."""

    seconds: float
    """After the first update in one."""
    num_bytes: float = math.inf
    """Or once its updates take as much."""


@dataclass(slots=True, kw_only=True)
class Gateway(Collector):
    """One cell's updates and the rules of their forwarding."""

    version: int = -1
    """The newest version known; -1 before the first."""
    waiting: UpdateQueue = field(default_factory=UpdateQueue)
    in_flight: ForwardedBatch | None = None
    bytes_max: float = math.inf
    """What a batch's updates may take; infinite: they go as their sum."""
    batch_policy: BatchPolicy | None = None
    """None: that of the job's cuts."""
    num_orphaned: int = 0
    """Accepted updates of a run that ended before the cloud had them, until ``pop_orphaned``."""
    num_discarded: int = 0
    """Accepted updates that were dropped here, and of which the cloud has not heard."""
    quarantined: Quarantined = ()
    """The newest updates that were quarantined here, and of which the cloud has not heard."""
    _is_offline: bool = False
    """As it came with the last event."""
    _places: Iterator[int] = field(default_factory=count)
    _flying: frozenset[Key] = frozenset()
    """The updates in flight whose nodes have had no receipt."""
    _norm_budget_until: float = -math.inf
    _not_before: float = -math.inf
    """The cloud refused a batch: the next one waits until then, or for a version."""
    _left_at: float = math.inf
    _flight_seconds: float = 0.0
    """From the last batch's departure to its verdict."""
    _first_at: float | None = None
    """Since when updates wait; None: there are none."""
    _sync_closes_at: float | None = None

    def handle(
        self,
        event: Event,
        now: float,
        view: FleetView | None = None,
        *,
        step: LocalStep | None = None,
        is_offline: bool = False,
    ) -> Ready:
        """Take one event.

        Args:
            event: what has happened.
            now: the time, in seconds of any monotonic clock.
            view: how the fleet stands; None: as at the last event.
            step: how the event moves the cell's local version, if it is an update; None: plainly.
            is_offline: whether the cloud is out of reach, so that a backlog may still grow.
        """
        self.view, self._is_offline = view or self.view, is_offline
        persist: Update | None = None
        verdict: Verdict | None = None
        done: tuple[Key, ...] = ()
        sync: Sync | None = None
        pulls: tuple[str, ...] = ()
        receipts = self._receipts(event)
        match event:
            case NodeState() | NodeGone() | Flushed():
                self.members.handle(event)
            case Update():
                verdict = self._accept(event, step or LocalStep(), now)
                persist = event if verdict.outcome is UpdateOutcome.MERGED else None
            case Model():
                done = self._change_run(event)
                pulls = self._learn(event)
            case Sync():
                seconds = event.deadline_seconds * CELL_SHARE
                sync = Sync(sync=event.sync, deadline_seconds=seconds)
                self.members.begin_sync(event.sync)
                self._sync_closes_at = now + seconds
            case Verdict():
                done = self._settle(event, now)
            case Pull():
                self._first_at = None if self._first_at is None else -math.inf
            case Receipt() | Tick():
                pass
        forward, flushed = self._forward(now)
        return Ready(
            persist, verdict, done, forward, flushed, sync, self._wake_at(), pulls, receipts
        )

    def _receipts(self, event: Event) -> tuple[Receipt, ...]:
        """Pass the cloud's receipt for the batch in flight on to its nodes. Where one was lost, or
        an update is not here at all, its node is told not to wait for more than it has.
        """
        keys: Iterable[Key] = ()
        version = max(self.version, 0)
        match event:
            case Receipt():
                keys, self._flying, version = self._flying, frozenset(), event.version
            case Verdict():
                keys, self._flying = () if event.is_refusal else self._flying, frozenset()
            case NodeState(node=node, awaits=int(seq)) if seq != NO_UPDATE:
                is_here = (node, seq) in self.waiting.updates or (node, seq) in self._flying
                keys = () if is_here else ((node, seq),)
        newest = dict(sorted(keys))
        return tuple(Receipt(node=node, seq=seq, version=version) for node, seq in newest.items())

    @property
    def limits(self) -> BatchLimits:
        """What goes up at a time."""
        known = (self.statistics.get(base, Statistics()) for base in self.waiting.bases)
        slots = max((slots_for(each.value_limit) for each in known), default=1)
        num_updates = min(BATCH_UPDATES_MAX, CONTRIBUTIONS_MAX // slots)
        return BatchLimits(bases_max(self.gate.size), self.bytes_max, num_updates)

    def recollect(self, update: Update, now: float, step: LocalStep | None = None) -> bool:
        """Take back an update that was accepted before a restart; return whether there is use for
        it.
        """
        key = (update.node, update.seq)
        is_orphan = update.run_id != self.gate.run_id
        self._orphan(is_orphan)
        if is_orphan or key in self.waiting.updates:
            return False
        self.waiting.add(Queued.of(update, step, next(self._places)))
        self.seen.add(key)
        self.newest_work.add(Work.of(update, update.run_id))
        self._first_at = now
        return True

    def take_off(self, keys: Iterable[Key]) -> None:
        """Learn after a restart which of the updates are in flight, and will have their verdict."""
        batch = [queued for key in keys if (queued := self.waiting.updates.get(key)) is not None]
        self.waiting.remove(batch)
        self.in_flight = ForwardedBatch(tuple(batch), self.gate.run_id)
        self._flying = frozenset(self.in_flight.keys)

    def fits(self, update: Update) -> bool:
        """Tell whether an update that was accepted still has the model's size."""
        sizes = codec.announced_size(update.payload), len(update.integers)
        return sizes == (self.gate.size, self.gate.integer_size)

    def add_to(self, partial: Partial, update: Update) -> None:
        """Add an update that was accepted to a partial, unless the model has changed its size."""
        if not self.fits(update):
            self._orphan(1)
            return
        delta = codec.parse(update.payload, self.gate.size)
        partial.add(update, delta, self.statistics_at(update.base_version), self.recipe)

    def statistics_at(self, base: int) -> Statistics:
        """Return what was usual at a version; if that was lost with a damaged note, what is usual
        now, which the cloud is then told.
        """
        newest = self.statistics[max(self.statistics)] if self.statistics else Statistics()
        return self.statistics.setdefault(base, newest)

    def serve(self, version: int, statistics: Mapping[int, Statistics]) -> None:
        """Note that the cell is served this version until there is another. Where it is older than
        the newest, what starts from it is no laggard's.
        """
        self.version = max(self.version, version)
        lag = self.version - version
        self.gate = replace(self.gate, max_lag=self.policy.max_lag + lag)
        self.statistics = dict(statistics) | self.statistics

    def unsettled(self) -> tuple[Queued, ...]:
        """Return the updates that the cloud is not known to have, the oldest first."""
        flying = () if self.in_flight is None else self.in_flight.updates
        return (*flying, *self.waiting.updates.values())

    def nodes(self) -> set[str]:
        """Return whose work it is that the cloud is not known to have."""
        flying = () if self.in_flight is None else self.in_flight.keys
        return {*self.waiting.nodes, *(node for node, _ in flying)}

    def _accept(self, update: Update, step: LocalStep, now: float) -> Verdict:
        verdict = self._merge(update, step, now)
        self.note(update, verdict, update.base_version)
        if verdict.outcome is UpdateOutcome.QUARANTINED and verdict.reason != Reason.LEFT_OUT:
            entry = update.node, update.seq, str(verdict.reason)
            others = (each for each in self.quarantined if each != entry)
            self.quarantined = (*others, entry)[-QUARANTINED_MAX:]
        return verdict

    def _merge(self, update: Update, step: LocalStep, now: float) -> Verdict:
        """Have an admissible update wait; return the verdict on it."""
        if now >= self._norm_budget_until:
            self._renew_norm_budget(now)
        delta = self.admit(update, self.version, Seen() if self._reuses_number(update) else None)
        if isinstance(delta, Verdict):
            return delta
        if len(self.waiting) >= WAITING_MAX:
            return reject(update, Reason.FULL, "the inbox is full")
        self.waiting.add(Queued.of(update, step, next(self._places)))
        self.newest_work.add(Work.of(update, update.run_id))
        self._first_at = now if self._first_at is None else self._first_at
        return accept(update)

    def _reuses_number(self, update: Update) -> bool:
        """Tell whether an update is new work under a taken number that the backlog has freed."""
        key = update.node, update.seq
        if key not in self.seen or not self.newest_work.precedes(Work.of(update, update.run_id)):
            return False
        flying = () if self.in_flight is None else self.in_flight.keys
        return key not in self.waiting.updates and key not in flying

    def _renew_norm_budget(self, now: float) -> None:
        """The cloud's cuts come so often, though without it none is heard of."""
        self.norm_budget.renew()
        self._norm_budget_until = now + self.policy.cut_seconds

    def _settle(self, verdict: Verdict, now: float) -> tuple[Key, ...]:
        """End the flight; return the updates that are done with. The others of a refused batch wait
        again.
        """
        batch, self.in_flight = self.in_flight, None
        self._flight_seconds = max(0.0, now - self._left_at)
        assert batch is not None, "the verdict is on a batch in flight"
        if not verdict.is_refusal:
            self.num_discarded -= batch.num_discarded
            self.quarantined = tuple(q for q in self.quarantined if q not in batch.quarantined)
        if verdict.outcome is not UpdateOutcome.REJECTED:
            return batch.keys
        if batch.run_id != self.gate.run_id:
            self._orphan(len(batch.updates))
            return batch.keys
        if batch.updates and not verdict.known:
            # The cloud is full, or in a run not known here yet: only a version changes it.
            self._not_before = now + REFUSED_SECONDS
        known = set(verdict.known)
        for queued in batch.updates:
            if queued.key not in known:
                self.waiting.add(queued)
                self._first_at = -math.inf
        done = [each for each in batch.updates if each.key in known]
        if verdict.reason == Reason.LEFT_OUT and done:
            # Later updates partly undo those that are discarded, and would overshoot without them.
            built_on = self.waiting.chained(after=min(each.place for each in done))
            self.waiting.remove(built_on)
            self.num_discarded += len(built_on)
            self._first_at = self._first_at if self.waiting else None
            done += built_on
        return tuple(each.key for each in done)

    def pop_orphaned(self) -> int:
        """Return how many accepted updates have lost their run since the last call."""
        num, self.num_orphaned = self.num_orphaned, 0
        return num

    def _orphan(self, num: int) -> None:
        self.num_orphaned += num
        self.num_discarded += num

    def _change_run(self, model: Model) -> tuple[Key, ...]:
        """Go over to another run of the job, if it is one; return the updates that have nowhere to
        go: the models that they started from no longer exist anywhere.
        """
        before, config, held = self.gate, model.config, model.checkpoint
        sizes = held.vector.size, held.integers.size
        self.gate = Gate(config.layout, *sizes, before.max_lag, config.run_id, before.name_at)
        if config.run_id == before.run_id and sizes == (before.size, before.integer_size):
            return ()
        orphans, self.waiting, self._first_at = tuple(self.waiting.updates), UpdateQueue(), None
        self._orphan(len(orphans))
        self.statistics = {}
        return orphans

    def _learn(self, model: Model) -> tuple[str, ...]:
        """Take the cloud's newest version; return the nodes whose work is too far behind it."""
        config, self.version = model.config, model.version
        self.policy, self.weights = config.policy, config.weights
        self._not_before = self._norm_budget_until = -math.inf
        self.gate = replace(self.gate, max_lag=self.policy.max_lag)
        # Updates may wait for longer than the gate needs the statistics of their bases.
        needed = set(self.waiting.bases)
        if self.in_flight is not None:
            needed |= self.in_flight.bases
        oldest = self.version - self.policy.max_lag
        kept = {v: s for v, s in self.statistics.items() if v >= oldest or v in needed}
        self.statistics = kept | config.statistics
        if model.sync is not None and model.sync == self.members.sync:
            self.members.end_sync()
            self._sync_closes_at = None
        return self.laggards(self.version)

    @property
    def _must_wait(self) -> bool:
        """Whether no batch may leave. An outage's turns go up together, because the cloud would
        count the first in full, and then the others' correction of the same error.
        """
        may_grow = self._is_offline and (self.view.is_apart or self.waiting.num_chained > 0)
        return self.in_flight is not None or may_grow

    def _forward(self, now: float) -> tuple[ForwardedBatch | None, int | None]:
        """Send up what is due; say so when there is nothing to flush."""
        if self._must_wait or now < self._not_before:
            return None, None
        if self.waiting.num_chained >= CHAIN_UPDATES_MIN:
            return self._send(self._next_for_chain(), now), None
        if self.waiting.exceeds(self.limits):
            return self._take_batch(None, now), None
        sync = self.members.sync
        if sync is not None:
            assert self._sync_closes_at is not None, "every sync has a deadline"
            if self.members.share_flushed() < 1 and now < self._sync_closes_at:
                return None, None
            self.members.end_sync()
            self._sync_closes_at = None
            return (self._take_batch(sync, now), None) if self.waiting else (None, sync)
        due_at = self._due_at()
        return (self._take_batch(None, now) if due_at is not None and now >= due_at else None), None

    def _next_for_chain(self) -> ForwardedBatch:
        """Take out the chain, unless it has built on updates that the cloud must accept first."""
        if earlier := self.waiting.under_chain():
            return ForwardedBatch(self.waiting.take(self.limits, earlier), self.gate.run_id)
        return ForwardedBatch(self.waiting.take_chain(self.limits), self.gate.run_id, is_chain=True)

    def _take_batch(self, sync: int | None, now: float) -> ForwardedBatch:
        return self._send(
            ForwardedBatch(self.waiting.take(self.limits), self.gate.run_id, sync), now
        )

    def _send(self, batch: ForwardedBatch, now: float) -> ForwardedBatch:
        self._left_at = now
        self.in_flight = replace(
            batch, num_discarded=self.num_discarded, quarantined=self.quarantined
        )
        self._flying = frozenset(self.in_flight.keys)
        self._not_before = -math.inf
        self._first_at = now if self.waiting else None
        return self.in_flight

    def _due_at(self) -> float | None:
        """Return when what waits goes up by itself; None: nothing does."""
        if self._first_at is None:
            return None
        if self.batch_policy is None:
            seconds = self.policy.cut_seconds * CELL_SHARE
            need = self.policy.nodes_for_cut(self.members.num_active)
            is_enough = len(self.waiting.nodes) >= need
            if is_enough and len(self.waiting.nodes) < self.members.num_active:
                # One batch flies at a time, so whoever just misses it waits for a whole flight.
                return self._first_at + min(seconds, self.policy.cut_gather * self._flight_seconds)
        else:
            seconds = self.batch_policy.seconds
            is_enough = self.waiting.num_bytes >= self.batch_policy.num_bytes
        return self._first_at if is_enough else self._first_at + seconds

    def _wake_at(self) -> float | None:
        if self._must_wait:
            return None
        if self.waiting.num_chained >= CHAIN_UPDATES_MIN:
            return self._not_before
        if self._sync_closes_at is not None:
            return max(self._sync_closes_at, self._not_before)
        due_at = self._due_at()
        return None if due_at is None else max(due_at, self._not_before)

    def waiting_for(self) -> Waiting:
        """Say what the machine waits for, for people and programs."""
        if self.in_flight is not None:
            return Waiting("verdict", "the cloud's verdict on the updates in flight")
        if self._not_before > -math.inf:
            return Waiting("version", "the cloud's next version: it refused the last updates")
        if self.members.sync is not None:
            names = ", ".join(self.members.unflushed()) or "nobody"
            return Waiting("flush", f"updates from {names} for sync {self.members.sync}")
        if not self.members.num_active:
            return Waiting("members", Coded.of(Code.NO_MEMBERS, "no active node is connected"))
        if self.batch_policy is not None:
            text = f"{self.batch_policy.seconds:g} s of updates, {len(self.waiting)} received"
            return Waiting("updates", text)
        need = self.policy.nodes_for_cut(self.members.num_active)
        return waiting_for_updates(need, len(self.waiting.nodes))
