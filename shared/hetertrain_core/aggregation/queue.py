"""Which updates a gateway has accepted and the cloud has not, and which of them go up next.

Their contents are on the gateway's disk. Here is only what it takes to choose a *batch*: updates of
the oldest base versions first, so that the sums of one batch are of few versions.
"""

from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass, field

from hetertrain_core.aggregation.update import GROUPS_MAX
from hetertrain_core.protocol.messages import CELL_NODES_MAX, Update

BATCH_UPDATES_MAX = 1 << 15
"""A partial's head names each contribution, in 128 bytes at most; more do not fit into a frame."""
SUMS_BYTES_MAX = 1 << 28
"""A partial's sums take no more, but for those of one base version: its content is in memory twice
when it is written, and SQLite takes 10**9 bytes in one record."""
UPDATE_HEAD_BYTES = 512
"""An update takes no more beside its payload, its integer buffers apart."""

CHAIN_UPDATES_MIN = 3
"""Fewer updates have hardly built on each other, and count for more if they go up as they are."""

Key = tuple[str, int]
"""An update: (node, seq)."""


@dataclass(frozen=True, slots=True)
class LocalStep:
    """How an update moves a cell's local version. It depends on who was online when the update
    arrived, so it is stored with the update, and a restart repeats the same steps.
    """

    nodes: float = 1.0
    """The step's divisor is the examples of so many mean nodes; a multiple of 1/16."""
    span: int = 0
    """The ``ServerStep.turn_span`` of its momentum, below 128; 0: the step is plain."""
    is_chained: bool = False
    """The cloud is to get the update as part of a chain (``updates.local_merge``)."""

    @property
    def number(self) -> int:
        """All of it as one integer, for the store."""
        return round(16 * self.nodes) << 8 | self.span << 1 | self.is_chained

    @classmethod
    def of(cls, number: int) -> LocalStep:
        """Read a ``number``. Up to 0.7.0, the store has 0."""
        return cls((number >> 8) / 16, number >> 1 & 127, bool(number & 1))


@dataclass(frozen=True, slots=True)
class Queued:
    """What is known here of an update."""

    key: Key
    base_version: int
    num_bytes: int
    step: LocalStep = LocalStep()
    place: int = 0
    """Grows with the order of arrival, in which local versions have taken the updates."""

    @classmethod
    def of(cls, update: Update, step: LocalStep | None = None, place: int = 0) -> Queued:
        """Describe an update."""
        num_bytes = len(update.payload) + UPDATE_HEAD_BYTES + 9 * len(update.integers)
        key = update.node, update.seq
        return cls(key, update.base_version, num_bytes, step or LocalStep(), place)


@dataclass(frozen=True, slots=True)
class BatchLimits:
    """What a batch may have, at the least one update."""

    num_bases: int
    num_bytes: float
    """Of its updates, one by one; infinite: they go as their sum."""
    num_updates: int


@dataclass(slots=True)
class UpdateQueue:
    """The updates that wait, in the order of their arrival."""

    updates: dict[Key, Queued] = field(default_factory=dict)
    nodes: Counter[str] = field(default_factory=Counter)
    """How many updates of each node wait."""
    bases: Counter[int] = field(default_factory=Counter)
    """How many wait that started from each version."""
    num_bytes: int = 0
    num_chained: int = 0

    def __len__(self) -> int:
        return len(self.updates)

    def add(self, queued: Queued) -> None:
        """Have an update wait."""
        self.updates[queued.key] = queued
        self.nodes[queued.key[0]] += 1
        self.bases[queued.base_version] += 1
        self.num_bytes += queued.num_bytes
        self.num_chained += queued.step.is_chained

    def exceeds(self, limits: BatchLimits) -> bool:
        """Tell whether more waits than one batch takes."""
        return len(self.updates) > 1 and (
            len(self.updates) > limits.num_updates
            or len(self.nodes) > CELL_NODES_MAX
            or len(self.bases) > limits.num_bases
            or self.num_bytes > limits.num_bytes
        )

    def take(
        self, limits: BatchLimits, among: Iterable[Queued] | None = None
    ) -> tuple[Queued, ...]:
        """Take out the next batch: of the oldest base versions, each in the order of arrival. It is
        chosen ``among`` these updates, or by default among all.
        """
        among = self.updates.values() if among is None else among
        batch: list[Queued] = []
        nodes, bases, num_bytes = set[str](), set[int](), 0
        for each in sorted(among, key=lambda queued: queued.base_version):
            nodes.add(each.key[0])
            bases.add(each.base_version)
            num_bytes += each.num_bytes
            is_over = (
                len(batch) == limits.num_updates
                or len(nodes) > CELL_NODES_MAX
                or len(bases) > limits.num_bases
                or num_bytes > limits.num_bytes
            )
            if batch and is_over:
                break
            batch.append(each)
        self.remove(batch)
        return tuple(batch)

    def take_chain(self, limits: BatchLimits) -> tuple[Queued, ...]:
        """Take out the chained updates, in the order of arrival. They go as one move, so neither
        their bytes nor their base versions matter.
        """
        batch = tuple(self.chained()[: min(limits.num_updates, CELL_NODES_MAX)])
        self.remove(batch)
        return batch

    def chained(self, after: int = -1) -> list[Queued]:
        """Return the chained updates in the order of arrival, or those ``after`` a place."""
        found = (each for each in self.updates.values() if each.step.is_chained)
        return sorted((each for each in found if each.place > after), key=lambda each: each.place)

    def under_chain(self) -> list[Queued]:
        """Return the updates that are not chained, but that a chained one has built on."""
        end = max((each.place for each in self.chained()), default=-1)
        return [q for q in self.updates.values() if not q.step.is_chained and q.place < end]

    def remove(self, updates: Iterable[Queued]) -> None:
        """Have some updates wait no more."""
        for each in updates:
            del self.updates[each.key]
            self.num_bytes -= each.num_bytes
            self.num_chained -= each.step.is_chained
            _count_down(self.nodes, each.key[0])
            _count_down(self.bases, each.base_version)


def _count_down[K](counts: Counter[K], item: K) -> None:
    counts[item] -= 1
    if not counts[item]:
        del counts[item]


def bases_max(num_parameters: int) -> int:
    """Return how many base versions a partial of such a model may have."""
    return max(1, min(GROUPS_MAX, SUMS_BYTES_MAX // (8 * num_parameters)))
