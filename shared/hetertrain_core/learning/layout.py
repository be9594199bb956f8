"""How a model's named tensors become one flat float32 vector, and back.

Everything between the nodes speaks of one vector: deltas, sums, checkpoints. The layout names each
tensor's place in it and its role, because roles merge differently: parameters and float buffers by
weighted mean, integer buffers (such as BatchNorm's ``num_batches_tracked``) by maximum. Constants
(an attention mask) are the same on every node, and local tensors (personalised layers, FedBN, a
frozen backbone) stay on theirs: neither travels. Tied tensors are one tensor with several names,
and share a place.
Two nodes may only merge when their layouts' digests agree. A digest covers the shapes of local
tensors too, so a node that has other ones uses the job's in its layout (``with_shapes_of``).
"""

import hashlib
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from difflib import get_close_matches
from enum import StrEnum
from fnmatch import fnmatchcase
from math import prod
from typing import Any

import numpy as np
from numpy.typing import NDArray

from hetertrain_core.base.errors import LayoutError
from hetertrain_core.codec import Tensor

Vector = NDArray[np.float32]
Integers = NDArray[np.int64]
Array = NDArray[np.generic]

Marks = NDArray[np.uint8]
"""What is special to each element of a vector."""

Range = tuple[int, int]
"""Values of a vector, from the first to before the second."""
WHOLE: Range = (0, 1 << 31)
"""All of any vector."""

LAYOUT_OF_RUN = "of-run"
"""In place of a digest, in work that ``upgrade`` converted without knowing the model. Its node had
compared the layout with its run's; run and sizes are still checked."""
VARIANCE = 2
"""Marks a variance, as BatchNorm has it under the name ``running_var``."""
EVERYTHING = ("*",)
"""Names all tensors."""
INTEGERS_MAX = 1 << 16
"""Integers travel in the head of each update, so there may be only this many."""


class Role(StrEnum):
    """How a tensor merges."""

    PARAMETER = "parameter"
    BUFFER = "buffer"
    INTEGER = "integer"
    CONSTANT = "constant"
    LOCAL = "local"

    @property
    def travels(self) -> bool:
        """Whether nodes send such tensors to each other."""
        return self not in (Role.CONSTANT, Role.LOCAL)


FLOATS = (Role.PARAMETER, Role.BUFFER)


@dataclass(frozen=True, slots=True)
class TensorPlace:
    """One tensor: its name, shape and role, and where it starts in its role's vector."""

    name: str
    shape: tuple[int, ...]
    role: Role
    start: int
    tied_to: str = ""
    """The tensor that this is another name of: both have its place."""
    dtype: np.dtype[np.generic] = field(default=np.dtype(np.float32), compare=False)

    @property
    def size(self) -> int:
        """Number of elements."""
        return prod(self.shape)

    @property
    def is_variance(self) -> bool:
        """Whether this is a normalisation layer's running variance."""
        return self.role is Role.BUFFER and self.name.endswith("running_var")

    @property
    def is_statistic(self) -> bool:
        """Whether this is a normalisation layer's running mean or variance."""
        return self.role is Role.BUFFER and self.name.endswith(("running_mean", "running_var"))


@dataclass(frozen=True, slots=True)
class ParameterLayout:
    """The places of all tensors; ``size`` floats and ``integer_size`` integers travel."""

    places: tuple[TensorPlace, ...]
    size: int
    integer_size: int
    digest: str
    constants: Mapping[str, Array] = field(default_factory=dict, compare=False, repr=False)
    """Their values, so that a file can have the whole model."""
    frozen: frozenset[str] = field(default=frozenset(), compare=False, repr=False)
    """The tensors that the task does not train, where ``_task.private.with_frozen`` has asked it.
    They are no part of the digest: nodes may freeze different ones."""

    @classmethod
    def of(
        cls,
        tensors: Mapping[str, Array],
        parameters: Collection[str],
        local: Collection[str] = (),
        constants: Mapping[str, Array] | None = None,
        tied: Mapping[str, str] | None = None,
        shared: Collection[str] = EVERYTHING,
    ) -> ParameterLayout:
        """Lay out ``tensors`` in their given order.

        ``parameters`` names those that an optimiser may touch; ``local`` holds patterns
        (``"*.running_mean"``) of tensors that stay on the node, as those do that no pattern of
        ``shared`` names; ``constants`` has the values of those that never change; ``tied`` names
        for each further name of a tensor its first.

        Raises:
            LayoutError: a tensor is neither floating nor integer, only one name of a tied tensor is
                local, or there are too many integers.
        """
        constants, tied = constants or {}, tied or {}
        places: dict[str, TensorPlace] = {}
        sizes = {False: 0, True: 0}
        for name, tensor in tensors.items():
            travels = matches(name, shared) and not matches(name, local)
            role = _role(name, tensor, parameters, constants) if travels else Role.LOCAL
            if name in tied:
                places[name] = _tie(places[tied[name]], name, role)
                continue
            is_integer = role is Role.INTEGER
            start = sizes[is_integer] if role.travels else 0
            place = TensorPlace(name, tuple(tensor.shape), role, start, dtype=tensor.dtype)
            sizes[is_integer] += place.size if role.travels else 0
            places[name] = place
        return cls._made_of(tuple(places.values()), constants)

    @classmethod
    def _made_of(
        cls, places: tuple[TensorPlace, ...], constants: Mapping[str, Array]
    ) -> ParameterLayout:
        ends = {False: 0, True: 0}
        for place in places:
            if place.role.travels:
                is_integer = place.role is Role.INTEGER
                ends[is_integer] = max(ends[is_integer], place.start + place.size)
        _check_integers(places, ends[True])
        text = "\n".join(f"{p.name} {p.shape} {p.role} {p.tied_to}" for p in places)
        digest = hashlib.blake2b(text.encode(), digest_size=8).hexdigest()
        return cls(places, ends[False], ends[True], digest, constants)

    def with_shapes_of(self, job: ParameterLayout, local: Collection[str]) -> ParameterLayout:
        """Return it with the job's shapes for the tensors that the patterns ``local`` name."""
        shapes = {place.name: place.shape for place in job.places if matches(place.name, local)}
        places = tuple(replace(p, shape=shapes.get(p.name, p.shape)) for p in self.places)
        return self._made_of(places, self.constants)

    def to_plain(self) -> list[list[Any]]:
        """Return the places as plain data; ``from_plain`` reads them."""
        return [
            [p.name, list(p.shape), str(p.role), p.start, p.tied_to, np.dtype(p.dtype).str]
            for p in self.places
        ]

    @classmethod
    def from_plain(
        cls, plain: Iterable[Sequence[Any]], tensors: Mapping[str, Array]
    ) -> ParameterLayout:
        """Return a layout; ``tensors`` have the values of its constants.

        Raises:
            LayoutError: the data is of no layout.
        """
        try:
            places = tuple(
                TensorPlace(
                    str(name),
                    tuple(map(int, shape)),
                    Role(role),
                    int(start),
                    str(tied),
                    np.dtype(dtype),
                )
                for name, shape, role, start, tied, dtype in plain
            )
            constants = {
                p.name: tensors[p.tied_to or p.name] for p in places if p.role is Role.CONSTANT
            }
        except (KeyError, TypeError, ValueError) as error:
            raise LayoutError(f"invalid model layout: {error!r}") from error
        return cls._made_of(places, constants)

    def tensors(self) -> tuple[Tensor, ...]:
        """Return the tensors of the float vector in order, for the codec."""
        own = (p for p in self.places if p.role in FLOATS and p.size and not p.tied_to)
        return tuple(Tensor(place.size, place.is_statistic) for place in own)

    def name_at(self, index: int) -> str:
        """Return the name of the tensor that has this place in the vector."""
        return next(
            place.name
            for place in self.places
            if place.role in FLOATS and place.start <= index < place.start + place.size
        )

    def without(self, frozen: Collection[str]) -> Range:
        """Return where the floats are that training changes, if it leaves these tensors alone. What
        is frozen between others counts as trained.
        """
        if not frozen:
            return WHOLE
        trained = [p for p in self.places if p.role in FLOATS and p.name not in frozen]
        start = min((place.start for place in trained), default=0)
        end = max((place.start + place.size for place in trained), default=self.size)
        return WHOLE if (start, end) == (0, self.size) else (start, end)

    def not_finite(self, tensors: Mapping[str, Array]) -> str | None:
        """Return the name of the first tensor that would travel with NaN or infinity, as float32;
        None: there is none.
        """
        with np.errstate(over="ignore", invalid="ignore"):
            for place in self.places:
                if place.role in FLOATS and not place.tied_to:
                    values = tensors[place.name].astype(np.float32, copy=False).ravel("K")
                    # A sum needs no temporary array, but may overflow even with finite terms.
                    if not np.isfinite(np.einsum("i->", values)) and not np.isfinite(values).all():
                        return place.name
        return None

    def buffers(self) -> Marks:
        """Mark the elements of float buffers, shape (size,): 0 is a parameter's, ``VARIANCE`` one
        that is never below zero.
        """
        marks = np.zeros(self.size, np.uint8)
        for place in self.places:
            if place.role is Role.BUFFER:
                marks[place.start : place.start + place.size] = VARIANCE if place.is_variance else 1
        return marks

    def untrained_ranges(self) -> tuple[Range, ...]:
        """Return where the vector has buffers and ``frozen`` parameters."""
        return tuple(
            (place.start, place.start + place.size)
            for place in self.places
            if place.role in FLOATS and not place.tied_to
            if place.role is Role.BUFFER or place.name in self.frozen
        )

    def untrained(self, ranges: Iterable[Range] | None = None) -> NDArray[np.bool_]:
        """Mark the elements of ``ranges``, by default ``untrained_ranges``; shape (size,)."""
        marks = np.zeros(self.size, np.bool_)
        for start, end in self.untrained_ranges() if ranges is None else ranges:
            marks[start:end] = True
        return marks

    def flatten(
        self, tensors: Mapping[str, Array], into: Vector | None = None
    ) -> tuple[Vector, Integers]:
        """Copy named tensors into ``(size,)`` float32, where given ``into``, and
        ``(integer_size,)`` int64.

        Raises:
            LayoutError: a tensor is missing or has another shape.
        """
        vector = np.empty(self.size, np.float32) if into is None else into
        integers = np.empty(self.integer_size, np.int64)
        for place in self.places:
            if place.tied_to or not place.role.travels:
                continue
            tensor = tensors.get(place.name)
            if tensor is None or tuple(tensor.shape) != place.shape:
                found = "nothing" if tensor is None else f"shape {tuple(tensor.shape)}"
                raise LayoutError(
                    f"tensor {place.name!r}: expected shape {place.shape}, got {found}"
                )
            target = integers if place.role is Role.INTEGER else vector
            target[place.start : place.start + place.size] = tensor.reshape(-1)
        return vector, integers

    def unflatten(
        self, vector: Vector, integers: Integers, *, is_exact: bool = False
    ) -> dict[str, Array]:
        """Return the tensors that travel by name, each under all its names. Floats are views of
        ``vector``; integers have the model's own dtype.

        A variance with negative values is returned as a copy clamped at zero, unless ``is_exact``,
        which is for files that carry the vector's digest. Gateway-local merges, lossy differences
        and rebasing know no layout, and each can produce such values. The node's next delta then
        includes the correction, which is intended: it leads from the negative value to the
        variance that the node measured, and so repairs the model that it came from.

        Raises:
            LayoutError: the vectors are not of this layout's sizes.
        """
        if vector.shape != (self.size,) or integers.shape != (self.integer_size,):
            raise LayoutError(
                f"expected vectors of {self.size} and {self.integer_size} elements, "
                f"got {vector.shape} and {integers.shape}"
            )
        tensors: dict[str, Array] = {}
        for place in self.places:
            if place.role.travels:
                span = slice(place.start, place.start + place.size)
                is_integer = place.role is Role.INTEGER
                flat = integers[span].astype(place.dtype) if is_integer else vector[span]
                if place.is_variance and not is_exact and (vector[span] < 0).any():
                    flat = np.maximum(vector[span], np.float32(0))
                tensors[place.name] = flat.reshape(place.shape)
        return tensors


def matches(name: str, patterns: Collection[str]) -> bool:
    """Tell whether one of the patterns (``"*.running_mean"``) is of this name."""
    return any(fnmatchcase(name, pattern) for pattern in patterns)


def check_patterns(what: str, patterns: Collection[str], names: Collection[str]) -> None:
    """Insist that each pattern of the option ``what`` matches a tensor.

    Raises:
        LayoutError: one does not; a tensor meant to stay on its node would leave it.
    """
    if isinstance(patterns, str):
        raise LayoutError(f"{what} takes several patterns, as ({patterns!r},)")
    for pattern in patterns:
        if not any(fnmatchcase(name, pattern) for name in names):
            modules = {f"{name.rpartition('.')[0]}.*" for name in names if "." in name}
            near = get_close_matches(pattern, [*names, *modules], 1, cutoff=0.4)
            raise LayoutError(
                f"no array is named {pattern!r}, which {what} lists: "
                + (f"did you mean {near[0]!r}?" if near else "correct or remove the pattern")
            )


def _role(
    name: str,
    tensor: Array,
    parameters: Collection[str],
    constants: Collection[str],
) -> Role:
    if name in constants:
        return Role.CONSTANT
    if np.issubdtype(tensor.dtype, np.integer) or tensor.dtype == np.bool_:
        return Role.INTEGER
    if not np.issubdtype(tensor.dtype, np.floating):
        raise LayoutError(
            f"tensor {name!r} has dtype {tensor.dtype}: only floats and integers can be merged; "
            "what is named in 'local' stays on its node"
        )
    return Role.PARAMETER if name in parameters else Role.BUFFER


def _tie(first: TensorPlace, name: str, role: Role) -> TensorPlace:
    """Return the place of a further name of a tensor.

    Raises:
        LayoutError: it would travel under one name and stay on its node under the other.
    """
    if Role.LOCAL in (role, first.role) and role is not first.role:
        raise LayoutError(
            f"tensors {first.name!r} and {name!r} are tied: both must be shared, or neither"
        )
    return replace(first, name=name, tied_to=first.name)


def _check_integers(places: Iterable[TensorPlace], count: int) -> None:
    if count > INTEGERS_MAX:
        largest = max((p for p in places if p.role is Role.INTEGER), key=lambda place: place.size)
        raise LayoutError(
            f"the model has {count} integers to merge, {largest.size} of them in {largest.name!r}; "
            f"there may be {INTEGERS_MAX}: name in 'local' what training does not change"
        )
