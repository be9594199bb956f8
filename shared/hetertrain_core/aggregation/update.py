"""The algebra that merges updates into versions: exact, order-free, crash-proof.

A vehicle's update, a gateway's partial and the cloud's open version are one commutative monoid at
different sizes: ``Partial`` holds, per base version, the weighted sum of deltas as *fixed-point
int64*, and who contributed. Each term ``weight · delta`` is rounded once to the grid of 2**-32;
then integers add, so the model of a version is bit for bit the same whatever the order of arrival,
the tree of gateways between, or a crash and replay in the middle.

Overflow is impossible by construction: an update takes one *slot* for each ``DELTA_MAX`` = 2**10 of
its largest value, a weight is at most 1, and a partial has ``CONTRIBUTIONS_MAX`` = 2**20 slots, so
|sum| <= 2**62.
"""

import hashlib
from bisect import bisect_left
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from math import ceil, sqrt

import numpy as np
from numpy.typing import NDArray

from hetertrain_core import codec
from hetertrain_core.aggregation.bound import keep_variances, shortening
from hetertrain_core.aggregation.fleet_step import Apart, Phase, norm_of
from hetertrain_core.aggregation.server_step import MeanDelta, ServerOptimizer, server_step
from hetertrain_core.learning import algorithm
from hetertrain_core.learning.batch_norm.layers import (
    Decision,
    Layer,
    is_fixed,
    merge_integers,
    settle,
)
from hetertrain_core.learning.layout import WHOLE, Integers, Range, Vector
from hetertrain_core.learning.policy import Statistics, WeightPolicy
from hetertrain_core.learning.recipe import RECIPE, Recipe
from hetertrain_core.protocol.messages import Update
from hetertrain_core.protocol.model import Checkpoint

DELTA_MAX = codec.VALUE_MAX
CONTRIBUTIONS_MAX = 1 << 20
GROUPS_MAX = 16
"""A gateway's partial has so many base versions at most: each takes a model's memory, twice over,
of whoever merges it."""
OPEN_GROUPS_MAX = 128
"""An open version holds at most this many base versions, unless ``max_lag`` needs more."""
LATE_VERSIONS = 64
"""Each version of lag lowers a single update's threshold by one part in this many. Journals are
replayed with it, so a change needs a new recipe."""
RUN_VALUES = 1 << 16
"""A cut computes so many values at a time, which stay in the cache."""


def slots_for(peak: float) -> int:
    """Return how much of a partial's room values of this magnitude take."""
    return max(1, ceil(peak / DELTA_MAX))


@dataclass(frozen=True, slots=True, order=True)
class Contribution:
    """What is remembered of an update after its delta went into a sum."""

    node: str
    seq: int
    base_version: int
    examples: int
    mass: int
    """Examples after the cap: what the update adds to the divisor."""
    steps: int
    norm: float
    covers: Range = WHOLE
    """What its node trains."""


@dataclass(slots=True)
class Mass:
    """Examples of nodes, each node counted once: what sums are divided by to give a mean."""

    nodes: dict[str, tuple[int, Range]] = field(default_factory=dict)
    """By node, the most that one of its updates counted for, and what they cover together."""

    def count(self, node: str, examples: int, covers: Range) -> None:
        """Take one update of a node."""
        most, (start, end) = self.nodes.get(node, (0, covers))
        self.nodes[node] = max(most, examples), (min(start, covers[0]), max(end, covers[1]))

    @property
    def total(self) -> int:
        """Of all nodes, whatever they cover."""
        return sum(examples for examples, _ in self.nodes.values())


def divisors(
    size: int, *masses: tuple[float, Mass], recipe: Recipe = RECIPE
) -> Iterator[tuple[int, int, float]]:
    """Say by what the sums of ``size`` values are to be divided: return pieces of them, each with
    its first value, the one after its last, and the largest of the masses that cover it, times its
    factor. A mass is at least ``ServerStep.part_share_min`` of its total.
    """
    counted = []
    for factor, mass in masses:
        ranges: Counter[Range] = Counter()
        for examples, covers in mass.nodes.values():
            ranges[covers] += examples
        counted.append((factor, ranges))
    ends = (min(end, size) for _, ranges in counted for covers in ranges for end in covers)
    bounds = sorted({0, size, *ends})
    largest = np.zeros(len(bounds) - 1)
    for factor, ranges in counted:
        changes = np.zeros(len(bounds), np.int64)
        for (start, end), examples in ranges.items():
            changes[bisect_left(bounds, min(start, size))] += examples
            changes[bisect_left(bounds, min(end, size))] -= examples
        least = recipe.server_step.part_share_min * ranges.total()
        largest = np.maximum(largest, factor * np.maximum(changes.cumsum()[:-1], least))
    return zip(bounds[:-1], bounds[1:], largest.tolist(), strict=True)


def blocks(
    size: int, *masses: tuple[float, Mass], recipe: Recipe = RECIPE
) -> Iterator[tuple[slice, float]]:
    """Yield the pieces of ``divisors`` in blocks of at most ``RUN_VALUES``."""
    for first, end, divisor in divisors(size, *masses, recipe=recipe):
        for start in range(first, end, RUN_VALUES):
            yield slice(start, min(start + RUN_VALUES, end)), divisor


@dataclass(slots=True)
class BaseGroup:
    """The weighted sum of the deltas that started from one version."""

    examples_cap: int
    """How many examples a weight of 1 stands for: the cap of the base version's statistics."""
    sums: NDArray[np.int64]
    """Shape (layout.size,), in units of 2**-32."""

    def peak(self) -> float:
        """Return the largest magnitude of the sums, as a value."""
        most = max(int(self.sums.max(initial=0)), -int(self.sums.min(initial=0)))
        return most * 2.0**-codec.FRACTION_BITS

    def shortening(
        self, items: Sequence[Contribution], usual: Statistics, recipe: Recipe, lag: int = 0
    ) -> float:
        """Return ``bound.shortening`` for these sums of ``items``.

        What the updates have in common repeats what the ``lag`` versions since their base have
        corrected. Once those are as many as the updates, the bound is one usual update for each
        node. A single update's threshold shrinks to that more slowly.
        """
        if not usual.norm_median:
            return 1.0
        masses = {item.node: item.mass for item in items}.values()
        mass = max(
            sum(item.mass for item in items) * (1 - lag / len(items)),
            max(masses) * (1 - lag / LATE_VERSIONS),
            sum(masses) / recipe.weighing.norm_limit_medians,
        )
        rounded = len(items) * sqrt(self.sums.size)  # Each term was rounded to the grid.
        norm = max(0.0, norm_of(self.sums) - rounded) * 2.0**-codec.FRACTION_BITS
        return shortening(norm, mass / self.examples_cap, usual, recipe)


@dataclass(slots=True)
class Partial:
    """The weighted sum of many updates: a commutative monoid under ``absorb``."""

    groups: dict[int, BaseGroup] = field(default_factory=dict)
    integers: Integers | None = None
    contributions: dict[tuple[str, int], Contribution] = field(default_factory=dict)
    moves: dict[str, NDArray[np.float64]] = field(default_factory=dict)
    """By gateway, how far its chain has moved the model (``local_merge``). The chain's updates are
    among the contributions, but in no group."""
    chained: dict[str, list[Contribution]] = field(default_factory=dict)
    """By gateway, the updates of its move."""
    mass: Mass = field(default_factory=Mass, init=False)
    """Of the contributions, after the cap."""
    slots: int = field(default=0, init=False, compare=False)
    """Those that are taken; at least one for each contribution."""

    def __post_init__(self) -> None:
        self._count(self.contributions.values())
        peaks = (slots_for(group.peak()) for group in self.groups.values())
        self.slots = max(len(self.contributions), max(peaks, default=0))

    def has_room(self, slots: int) -> bool:
        """Tell whether so many more slots can be taken."""
        return self.slots + slots <= CONTRIBUTIONS_MAX

    def _count(self, items: Iterable[Contribution]) -> None:
        for item in items:
            self.mass.count(item.node, item.mass, item.covers)

    def add(
        self, update: Update, delta: codec.Decoded, statistics: Statistics, recipe: Recipe = RECIPE
    ) -> None:
        """Add one admitted update, weighed by the statistics of its base version."""
        key = (update.node, update.seq)
        assert key not in self.contributions, "an update enters a partial at most once"
        slots = slots_for(delta.peak())
        assert self.has_room(slots), "sums could overflow"
        self.slots += slots
        group = self.groups.get(update.base_version)
        if group is None:
            group = BaseGroup(statistics.examples_cap, np.zeros(delta.size, np.int64))
            self.groups[update.base_version] = group
        weight = statistics.weight(update.examples, delta.norm(), recipe)
        codec.add_into(group.sums, delta, weight)
        self._raise_integers(np.asarray(update.integers, np.int64))
        item = Contribution(
            update.node,
            update.seq,
            update.base_version,
            update.examples,
            min(update.examples, statistics.examples_cap),
            update.steps,
            delta.norm(),
            update.covers,
        )
        self.contributions[key] = item
        self._count((item,))

    def absorb(self, other: Partial) -> None:
        """Merge a disjoint partial into this one, in place."""
        assert not self.contributions.keys() & other.contributions.keys(), "partials are disjoint"
        assert self.has_room(other.slots), "sums could overflow"
        self.slots += other.slots
        for version, theirs in other.groups.items():
            mine = self.groups.get(version)
            if mine is None:
                self.groups[version] = BaseGroup(theirs.examples_cap, theirs.sums.copy())
            else:
                assert mine.examples_cap == theirs.examples_cap, "one base version has one cap"
                mine.sums += theirs.sums
        for gateway, move in other.moves.items():
            self.moves[gateway] = self.moves.get(gateway, 0.0) + move
            self.chained.setdefault(gateway, []).extend(other.chained[gateway])
        if other.integers is not None:
            self._raise_integers(other.integers)
        self.contributions.update(other.contributions)
        self._count(other.contributions.values())

    def as_chain(self, gateway: str) -> Partial:
        """Return what a gateway's partial with ``is_chain`` stands for."""
        (group,), items = self.groups.values(), self.contributions
        mean_mass = sum(item.mass for item in items.values()) / len(items)
        move = group.sums * (group.examples_cap / mean_mass * 2.0**-codec.FRACTION_BITS)
        moves = {gateway: np.asarray(move, np.float64)}
        return Partial({}, self.integers, items, moves, {gateway: list(items.values())})

    def grouped(self) -> dict[int, list[Contribution]]:
        """Return the contributions of each group in order, by base version."""
        chained = Counter(item for items in self.chained.values() for item in items)
        found: dict[int, list[Contribution]] = {base: [] for base in self.groups}
        for item in (Counter(self.in_order()) - chained).elements():
            found[item.base_version].append(item)
        return found

    def vacate(self, keys: Iterable[tuple[str, int]]) -> None:
        """Make room for other updates with these nodes and numbers.

        One of two such updates is forged, but a term cannot be taken out of the sums. The earlier
        one therefore stays, under a key that no update has.
        """
        for spare, key in enumerate(keys, len(self.contributions)):
            if key in self.contributions:
                self.contributions[key[0], -spare] = self.contributions.pop(key)

    def free_sums(self) -> None:
        """Release the memory of the sums. The list of contributions stays valid."""
        for group in self.groups.values():
            group.sums = np.empty(0, np.int64)

    def _raise_integers(self, integers: Integers) -> None:
        if self.integers is None:
            self.integers = integers.copy()
        else:
            np.maximum(self.integers, integers, out=self.integers)

    def in_order(self) -> list[Contribution]:
        """Return the contributions by node and sequence number."""
        return [self.contributions[key] for key in sorted(self.contributions)]

    def nodes(self) -> set[str]:
        """Return the nodes that contributed."""
        return set(self.mass.nodes)

    @property
    def num_nodes(self) -> int:
        """How many nodes contributed."""
        return len(self.mass.nodes)

    def digest(self) -> str:
        """Return a digest of the exact content, equal for equal partials."""
        hasher = hashlib.blake2b(digest_size=16)
        for version, group in sorted(self.groups.items()):
            hasher.update(f"{version} {group.examples_cap}".encode())
            hasher.update(np.ascontiguousarray(group.sums).data)
        hasher.update(b"" if self.integers is None else self.integers.tobytes())
        for item in self.in_order():
            hasher.update(repr(item).encode())
        return hasher.hexdigest()


def aggregate(
    checkpoint: Checkpoint,
    partial: Partial,
    weights: WeightPolicy,
    *,
    mean_discount: float,
    max_lag: int,
    fleet_mass: Mass | None = None,
    variances: NDArray[np.intp] | None = None,
    optimizer: ServerOptimizer | None = None,
    phase: Phase = None,
    recipe: Recipe = RECIPE,
    layers: Iterable[Layer] = (),
    decision: Decision | None = None,
    shares: Mapping[str, float] | None = None,
    usual: Statistics | None = None,
    frees_sums: bool = False,
) -> Checkpoint:
    """Merge ``partial`` into the next version: ``checkpoint + η · Σ w·delta / Σ mass``.

    A cut of a small part of the fleet does not move the model all the way to that part's mean: the
    divisor is at least ``weights.fleet_share`` of ``fleet_mass``. So a pass over the fleet moves
    the model as far in many small cuts as in a few large ones. Where nodes train only a part of the
    model, each value is divided by the mass of those that train it.

    The divisor is the mass without discounts: dividing by Σ w would cancel an update's discount
    whenever it is alone. ``mean_discount`` is the running mean of s(lag): a fleet's usual lag
    counts as 1. A partial that was admitted in time and delayed afterwards counts with the discount
    of ``max_lag``.

    Work on older versions is shortened to what is ``usual`` at ``checkpoint`` (``bound``). Turns
    that repeat a correction count for less.

    ``variances`` are the places of running variances, which stay above zero. The fixed statistics
    of BatchNorm ``layers`` stay as they are, unless there is a ``decision``.

    A gateway's chain has had its server steps already. Its move is added, times the cell's entry in
    ``shares``.

    With ``frees_sums``, the partial's groups are emptied as soon as they have been read, so that
    the server step can use their memory. The partial cannot be cut again, even after an error.

    Raises:
        StrategyError: the ``optimizer`` failed, and is as it was.
    """
    assert partial.contributions, "a cut has at least one update"
    fleet = weights.fleet_share, fleet_mass or Mass()
    usual = Statistics() if usual is None or recipe.old_bounds else usual
    terms, grouped = [], partial.grouped()
    for version, group in sorted(partial.groups.items()):
        lag = min(checkpoint.version - version, max_lag)
        discount = algorithm.relative_discount(
            weights.discount(lag), mean_discount, recipe.weighing
        )
        items, behind = grouped[version], checkpoint.version - version
        bounded = group.shortening(items, usual, recipe, behind) if behind > 0 else 1.0
        has_turns = isinstance(phase, Apart) and not recipe.old_late_turns
        discount *= min(bounded, _new_share(items, discount, behind) if has_turns else 1.0)
        terms.append((group, discount * group.examples_cap * 2.0**-codec.FRACTION_BITS))

    def mean() -> MeanDelta:
        size = checkpoint.vector.size
        for run, divisor in blocks(size, (1.0, partial.mass), fleet, recipe=recipe):
            step = np.zeros(run.stop - run.start, np.float64)
            for each, factor in terms:
                step += each.sums[run] * (factor / divisor)
            yield run, step
        if frees_sums:
            partial.free_sums()

    if optimizer is not None:
        optimizer.has_fixed_statistics = is_fixed(checkpoint.integers)
    vector = server_step(
        checkpoint.vector,
        mean(),
        weights.server_rate,
        optimizer=optimizer,
        phase=phase,
        recipe=recipe,
    )
    keep_variances(vector, checkpoint.vector, variances, recipe)
    for gateway, move in sorted(partial.moves.items()):
        # A share is missing only if the journal's mark of an earlier cut was damaged.
        share = (shares or {}).get(gateway, 0.0)
        share *= shortening(norm_of(move), len(partial.chained[gateway]), usual, recipe)
        _add_move(vector, move, share)
    is_late = any(item.base_version < checkpoint.version for item in partial.contributions.values())
    keep_variances(vector, checkpoint.vector, variances, recipe, is_late=is_late)
    integers = checkpoint.integers
    if partial.integers is not None and partial.integers.size:
        integers = merge_integers(integers, partial.integers)
    integers = settle(layers, checkpoint.vector, vector, integers, decision)
    return Checkpoint(checkpoint.version + 1, vector, integers)


def _new_share(turns: Sequence[Contribution], discount: float, lag: int) -> float:
    """Return the share of one base version's ``turns`` that repeats no correction. A node's turns
    on one version have not built on each other, so only their mean counts.
    """
    base = turns[0].base_version
    share = algorithm.late_turn_share(discount, (base + 1) / (base + 1 + lag))
    return share * len({each.node for each in turns}) / len(turns)


def _add_move(vector: Vector, move: NDArray[np.float64], share: float) -> None:
    for run in codec.runs(vector.size):
        vector[run] += (share * move[run]).astype(np.float32)


def contribution_weights(
    partial: Partial,
    weights: WeightPolicy,
    statistics: Mapping[int, Statistics],
    version: int,
    *,
    mean_discount: float,
    max_lag: int,
    recipe: Recipe = RECIPE,
) -> tuple[float, ...]:
    """Return what each contribution, in their order, counts for in a cut of ``version``: its
    examples after cap, clip and discount.

    For people who ask who made a version; the sums have it in them already. ``statistics`` are by
    base version; of one that is long gone, the clip is no longer known and left out.
    """
    found = []
    for item in partial.in_order():
        clip = statistics.get(item.base_version, Statistics()).clip(item.norm, recipe)
        lag = max(0, min(version - item.base_version, max_lag))
        discount = algorithm.relative_discount(
            weights.discount(lag), mean_discount, recipe.weighing
        )
        found.append(item.mass * clip * discount)
    return tuple(found)
