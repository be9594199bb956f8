"""Server momentum (formulas: docs/explanation/algorithm.md).

After the plain step, each *block* of parameters is pushed along its velocity. In a weight matrix, a
few directions hold most of that velocity, and local steps are slow in all the others. So it gets a
second, *orthogonal* push, which moves all weak directions equally far and leaves the strongest
alone. That one sets the size of the push, so the push cannot feed on itself. But the push
magnifies the noise in the weak directions. In a model with BatchNorm, those directions soon hold
little else. Such a model gets no orthogonal push.

Momentum overshoots wherever the nodes need no help. Each block therefore compares the new delta
with its velocity, and is pushed only as far as the two agree.

A replay must give the same bits, on any machine. So only exactly rounded operations are used. The
numbers are those of ``recipe.ServerStep``.
"""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import pairwise, product
from math import ceil, fsum, sqrt

import numpy as np
from numpy.typing import NDArray

from hetertrain_core.aggregation.orthogonal import COLUMNS_MAX, ROWS_MAX, Spectrum, one_thread
from hetertrain_core.codec import runs
from hetertrain_core.learning.layout import Role, TensorPlace, Vector
from hetertrain_core.learning.recipe import RECIPE, ServerStep
from hetertrain_core.learning.strategies import State

SUM_TERMS = 8192
"""All versions of numpy add up to so many terms in the same order; longer sums differ."""
MOMENTUM, TRUST, AGE = "momentum", "trust", "age"
"""Keys of the state: the velocity, each block's trust, and the passes and median steps so far."""
TURN_MOMENTUM, TURNS = "turn_momentum", "turns"
"""Those of turns: their velocity, and an array that begins with the number of their versions."""

Floats = NDArray[np.float32]


@dataclass(frozen=True, slots=True)
class Together:
    """A cut of a fleet that trains continuously."""

    share: float
    """The cut's mass over the fleet's. It is the clock, so many small cuts act like a large one."""
    scale: float
    """The cut's divisor over the fleet's mass, which turns its delta into a part of their mean."""
    is_first_pass: bool
    """Many of the nodes are heard for the first time."""
    steps: int | None = None
    """As in ``Attendance``."""
    examples: float = 0.0
    """The training examples of the median node."""
    is_alone: bool = False
    """Only one node has contributed lately, so nothing is pushed. No mean has removed the noise of
    its steps, which the orthogonal push would magnify until the model diverges. The velocity is
    still kept, because it lifts a trained model's ceiling."""


@dataclass(frozen=True, slots=True)
class MatrixBlock:
    """Some rows and columns of a tensor, seen as a matrix with no more rows than columns."""

    place: slice
    first_dimension: int
    rows: slice
    columns: slice
    normalised_values: int = 0
    """The number of its model's parameters if that has BatchNorm, and otherwise 0."""

    def of(self, vector: Vector) -> Floats:
        """Return a view of the block in a model's vector."""
        matrix = vector[self.place].reshape(self.first_dimension, -1)
        return (matrix.T if len(matrix) > matrix.shape[1] else matrix)[self.rows, self.columns]


def blocks_of(places: Iterable[TensorPlace]) -> tuple[MatrixBlock, ...]:
    """Split a model's shared parameters into blocks; tied tensors count once. A tensor's first
    dimension is one side of its matrix, and all other dimensions are the other.
    """
    blocks, places = [], tuple(places)
    size = sum(each.size for each in places if each.role is Role.PARAMETER and not each.tied_to)
    normalised_values = size if any(each.is_variance for each in places) else 0
    for tensor in places:
        if tensor.role is Role.PARAMETER and tensor.size and not tensor.tied_to:
            place, first = slice(tensor.start, tensor.start + tensor.size), (*tensor.shape, 1)[0]
            rows, columns = sorted((first, tensor.size // first))
            width = COLUMNS_MAX if rows > 1 else ROWS_MAX * COLUMNS_MAX
            parts = product(_split(rows, ROWS_MAX), _split(columns, width))
            blocks += [MatrixBlock(place, first, *part, normalised_values) for part in parts]
    return tuple(blocks)


def unnormalised(blocks: Iterable[MatrixBlock]) -> tuple[MatrixBlock, ...]:
    """Return the blocks for a model whose BatchNorm has fixed statistics, and so is only affine."""
    return tuple(replace(each, normalised_values=0) for each in blocks)


def _split(length: int, most: int) -> Iterator[slice]:
    count = ceil(length / most)
    return (slice(*ends) for ends in pairwise(length * i // count for i in range(count + 1)))


def push(
    weights: Vector,
    delta: Vector,
    state: State,
    cut: Together,
    blocks: Sequence[MatrixBlock],
    rules: ServerStep = RECIPE.server_step,
) -> State:
    """Add the momentum to a model in place.

    Args:
        weights: the model after the plain step, shape ``(size,)``.
        delta: that step, of the same shape. It is overwritten, and becomes the new velocity.
        state: what the step before returned, or empty; it is not written to.
        cut: the cut, with its ``steps``.
        blocks: the model's parameters.
        rules: the numbers of the push.

    Returns:
        The entries of the state that change.
    """
    assert cut.steps is not None, "only the recipe of 0.4.0 has cuts without steps"
    if cut.is_first_pass:
        return {}
    velocity = np.multiply(np.float32(cut.scale), delta, out=delta)
    # New code can make a parameter of a buffer, and keep the model and its state.
    if MOMENTUM not in state or len(state[TRUST]) != len(blocks):
        return {MOMENTUM: velocity, TRUST: np.ones(len(blocks))}
    fade = cut.share * unit((cut.steps - 1) / (rules.fade_steps - 1)) * (not cut.is_alone)
    age = state.get(AGE, 0.0) + np.array([cut.share, cut.share * cut.steps])
    young_steps = rules.young_steps_per_example * cut.examples
    youth = unit(max(rules.young_passes / age[0], young_steps / age[1]))
    trust, decay = state[TRUST].copy(), rules.decay * cut.share
    for index, block in enumerate(blocks):
        own, moved = block.of(velocity), block.of(weights)
        if (found := accumulate(own, block.of(state[MOMENTUM]), decay)) is None:
            continue
        growth = 1 + min(cut.share * (1 + found.cosine / rules.opposed), decay)
        trust[index] = max(unit(trust[index] * growth), rules.trust_min)
        rate, agreement, gain = fade * trust[index], found.drift, 0.0
        bears_noise = not block.normalised_values
        if len(own) == 1 and (bears_noise or not rules.old_vector_drift):
            agreement = found.support
        elif bears_noise:
            with one_thread():
                gain = push_orthogonally(moved, own, rate * youth * youth, cut.share, rules)
        moved += np.float32(rate * (1 - rules.decay) * agreement - gain) * own
    return {MOMENTUM: velocity, TRUST: trust, AGE: age}


def push_turns(
    weights: Vector, delta: Vector, state: State, blocks: Sequence[MatrixBlock], rules: ServerStep
) -> State:
    """Add the momentum of turns to a model in place; arguments and result are as for ``push``.

    A single turn is mostly its node's own direction, so its agreement with the velocity says
    nothing. Later turns undo that direction, and the velocity keeps what they have in common.
    ``rules.turn_span`` versions count as a pass.
    """
    share, count = 1 / rules.turn_span, float(state.get(TURNS, [0])[0]) + 1
    rate = share * unit(rules.young_passes / (share * count))
    velocity, before = delta, state.get(TURN_MOMENTUM)
    for run in runs(velocity.size):
        # Adding zero turns -0.0 into 0.0, as journals are replayed.
        velocity[run] += np.float32(0) if before is None else np.float32(1 - share) * before[run]
    for block in blocks:
        own, moved, gain = block.of(velocity), block.of(weights), 0.0
        if len(own) > 1 and own.any():
            with one_thread():
                gain = push_orthogonally(moved, own, rate, rate, rules)
        moved += np.float32(share - gain) * own
    return {TURN_MOMENTUM: velocity, TURNS: np.array([count])}


@dataclass(frozen=True, slots=True)
class Agreement:
    """The inner products of a block's delta and its previous velocity."""

    new: float
    both: float
    old: float
    decay: float
    """The share of that velocity that the step forgets."""

    @property
    def cosine(self) -> float:
        """The cosine between the delta and the previous velocity."""
        return self.both / sqrt(self.new * self.old)

    @property
    def drift(self) -> float:
        """1 if the delta continues that velocity at full speed; 0 for noise or a reversal."""
        return unit(self.both / (self.decay * self.old))

    @property
    def support(self) -> float:
        """Like ``drift``, but of the new velocity. Noise therefore has support too."""
        return unit((self.new + (1 - self.decay) * self.both) / (self.decay * self.energy))

    @property
    def energy(self) -> float:
        """The squared norm of the new velocity."""
        kept = 1 - self.decay
        return self.new + 2 * kept * self.both + kept * kept * self.old


def accumulate(delta: Floats, before: Floats, decay: float) -> Agreement | None:
    """Turn a block's ``delta`` into its new velocity in place, given the one ``before``.

    Returns:
        None if one of the three is zero, as in a frozen block: such a block is not pushed.
    """
    found = Agreement(_dot(delta, delta), _dot(delta, before), _dot(before, before), decay)
    delta += np.float32(1 - decay) * before
    return found if min(found.new, found.old, found.energy) > 0 and delta.any() else None


def push_orthogonally(
    weights: Floats, velocity: Floats, rate: float, share: float, rules: ServerStep
) -> float:
    """Add a multiple of the orthogonalised velocity to ``weights``, and return that factor.

    ``rate``, from 0 to 1, scales the push, and ``share`` is the cut's share of a pass.
    """
    if rate < rules.trust_min:  # So an old job does not pay for a push that has faded out.
        return 0.0
    spectrum = Spectrum(velocity)
    gain = rules.orthogonal_factor(rate, spectrum.stable_rank)
    if not gain:
        return 0.0
    step = spectrum.orthogonalised()
    step *= velocity != 0  # What no node trains, such as a pruned weight, stays as it is.
    if energy := _dot(step, step):
        gain = min(gain, rules.radius * share * sqrt(_dot(weights, weights) / energy))
    step *= np.float32(gain)
    weights += step
    return gain


def cosine(left: Vector, right: Vector) -> float:
    """Return the cosine of two vectors, with the same bits on every machine; 0 if one is zero."""
    both, first, second = (
        fsum(_dot(one[run], other[run]) for run in runs(left.size))
        for one, other in ((left, right), (left, left), (right, right))
    )
    return both / sqrt(first * second) if first and second else 0.0


def _dot(left: Floats, right: Floats) -> float:
    """Return the inner product, with the same bits on every machine."""
    products = np.multiply(left, right, dtype=np.float64, order="C").ravel()
    return fsum(products[i : i + SUM_TERMS].sum() for i in range(0, products.size, SUM_TERMS))


def unit(value: float) -> float:
    """Clamp a value to the range from 0 to 1."""
    return min(max(value, 0.0), 1.0)
