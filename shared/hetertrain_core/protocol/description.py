"""What a job's model is beyond the vector that travels: its tensors by name, and fingerprints of
those that every node builds for itself. With it a node can name the tensor in which it differs.
"""

import json
import zlib
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from functools import cache
from math import dist, inf, sqrt
from typing import Annotated

import numpy as np
from numpy.typing import NDArray
from pydantic import Field, TypeAdapter

from hetertrain_core.base.errors import LayoutError
from hetertrain_core.learning.layout import Array, ParameterLayout, Role
from hetertrain_core.protocol.messages import TENSORS_NAMED_MAX

Fingerprint = tuple[float, ...]
TOLERANCE = 1e-4
"""Relative to a tensor's norm. Processors round an initialisation differently, so a hash would
tell equal models apart."""
TEXT_BYTES_MAX = 16 << 20
SIZE_MAX = 1 << 30
"""As many floats as a version can have on its way."""
_BLOCK = 1 << 14
_FLAGS = "asks_agreement", "keeps_own_moments", "keeps_batch_norm", "keeps_logits"
_MALFORMED = (
    *(zlib.error, AttributeError, LookupError, TypeError, ValueError),
    *(OverflowError, RecursionError),
)
_Index = Annotated[int, Field(ge=0, lt=1 << 40)]
_Place = tuple[str, Annotated[list[_Index], Field(max_length=64)], str, _Index, str, str]


def fingerprint(array: Array) -> Fingerprint:
    """Return a tensor's L2 norm and two fixed pseudo-random projections of it."""
    flat, sums = array.reshape(-1), np.zeros(3)
    for index, start in enumerate(range(0, flat.size, _BLOCK)):
        block = flat[start : start + _BLOCK].real.astype(np.float64)
        # Not BLAS, whose threads take far longer on a busy machine than such a product does.
        squares = np.einsum("i,i", block, block)
        if not squares < 1e60:
            block = np.nan_to_num(block, nan=0.5, posinf=2.0, neginf=-2.0).clip(-1e30, 1e30)
            squares = np.einsum("i,i", block, block)
        sums[0] += squares
        projections = np.einsum("ji,i", _waves()[:, : block.size], block)
        sums[1:] += projections * (1 + np.sin(index**2) / 2)
    return tuple(float(f"{value:.7g}") for value in (sqrt(sums[0]), *sums[1:]))


@cache
def _places() -> TypeAdapter[list[_Place]]:
    return TypeAdapter(list[_Place])


@cache
def _waves() -> NDArray[np.float64]:
    phases = np.arange(1.0, _BLOCK + 1) ** 2
    return np.stack((np.sin(phases), np.cos(phases)))


def are_alike(one: Fingerprint, other: Fingerprint) -> bool:
    """Tell whether two tensors have the same values, but for rounding."""
    return dist(one, other) <= TOLERANCE * max(one[0], other[0])


def differing(
    ours: Mapping[str, Fingerprint], theirs: Mapping[str, Fingerprint]
) -> tuple[str, ...]:
    """Name the first few tensors that both have, with different values."""
    names = [n for n in ours if n in theirs and not are_alike(ours[n], theirs[n])]
    return tuple(name[-128:] for name in names[:TENSORS_NAMED_MAX])


def differing_text(names: tuple[str, ...], own_torch: str, job_torch: str) -> str:
    """Say which frozen tensors differ and, unless both have the same PyTorch, the likely cause."""
    text = f"frozen tensors differ from the job's: {', '.join(names)}"
    own, job = (each.partition("+")[0][:12] for each in (own_torch, job_torch))
    if not own or own == job:
        return text
    versions = f"PyTorch is {own} here, {job or 'unknown'} in the job"
    return f"{text}. {versions}: load them from a file, not from a seed"


@dataclass(frozen=True, slots=True)
class ModelDescription:
    """A layout, and the fingerprints of the tensors that neither travel nor are personal.

    As a file, it is a JSON array, compressed with zlib. Item 0 is the layout, with ``[name, shape,
    role, start in its vector, tied_to, numpy dtype]`` for each tensor. Item 1 has the fingerprints
    of frozen tensors by name. They serve only ``Result.differing``, and may be ignored.

    Item 2, if present, is a map whose unknown keys are ignored. With ``proximal_mu``, a node adds
    FedProx's term of that weight to its loss. With ``asks_agreement`` true, it may add its
    agreement, from -1 to 1, to each ``Result`` as the metric ``~agreement``. ``torch_version``
    is the version of PyTorch that built the frozen tensors. With ``keeps_own_moments``,
    ``keeps_batch_norm`` or ``keeps_logits`` true, a node must not send ``Update.moments``,
    ``Update.batch_norm`` or ``Update.classes``, whatever its invitation says.
    """

    layout: ParameterLayout
    frozen: Mapping[str, Fingerprint] = field(default_factory=dict)
    proximal_mu: float = 0.0
    """The weight of FedProx's term in local training; 0: there is none."""
    asks_agreement: bool = False
    """Nodes are to report an agreement with each evaluation (``evaluation.outliers``)."""
    torch_version: str = ""
    """The version of PyTorch that built the frozen tensors; empty: it is not known."""
    keeps_own_moments: bool = False
    """The job has turned off Adam's shared second moment."""
    keeps_batch_norm: bool = False
    """The job never fixes BatchNorm's statistics."""
    keeps_logits: bool = False
    """The job has turned off the class offset."""

    def to_bytes(self) -> bytes:
        """Return it as compressed JSON, without the values of constants."""
        parts: list[object] = [self.layout.to_plain(), dict(self.frozen)]
        more = {
            "proximal_mu": self.proximal_mu,
            "asks_agreement": self.asks_agreement,
            "torch_version": self.frozen and self.torch_version,
            "keeps_own_moments": self.keeps_own_moments,
            "keeps_batch_norm": self.keeps_batch_norm,
            "keeps_logits": self.keeps_logits,
        }
        if any(more.values()):
            parts.append({name: value for name, value in more.items() if value})
        return zlib.compress(json.dumps(parts).encode())

    @classmethod
    def from_bytes(cls, content: bytes) -> ModelDescription:
        """Read what ``to_bytes`` wrote.

        Raises:
            LayoutError: it is malformed, or longer than ``TEXT_BYTES_MAX``.
        """
        try:
            text = zlib.decompressobj().decompress(content, TEXT_BYTES_MAX)
            places, frozen, *more = json.loads(text)
            mu = float(more[0].get("proximal_mu", 0.0)) if more else 0.0
            flags = {name: bool(more) and more[0].get(name) is True for name in _FLAGS}
            torch_version = str(more[0].get("torch_version", ""))[:64] if more else ""
            prints = {name: (float(a), float(b), float(c)) for name, (a, b, c) in frozen.items()}
            blanks = {place[0]: np.empty(0) for place in _places().validate_python(places)}
        except _MALFORMED as error:
            raise LayoutError(f"invalid model description: {error!r:.200}") from error
        if not 0 <= mu < inf:
            raise LayoutError(f"invalid model description: proximal_mu is {mu}")
        layout = ParameterLayout.from_plain(places, blanks)
        if layout.size > SIZE_MAX:
            raise LayoutError(f"invalid model description: it has over {SIZE_MAX} values")
        return cls(replace(layout, constants={}), prints, mu, torch_version=torch_version, **flags)

    def mismatch(self, own: ParameterLayout, *, adapts: bool) -> str:
        """Name the first tensor in which a node's layout is not the job's; empty: it fits.

        A node that ``adapts`` takes order and roles from the job, and needs only the tensors that
        travel; but what it has declared local never travels, and may have any shape.
        """
        mine = {place.name: place for place in own.places}
        for wanted in self.layout.places:
            place, name = mine.pop(wanted.name, None), f"tensor {wanted.name!r}"
            if place is None:
                if not adapts or (wanted.role.travels and not wanted.tied_to):
                    return f"the job's {name} is missing here"
            elif adapts and place.role is wanted.role is Role.LOCAL:
                continue
            elif place.shape != wanted.shape:
                return f"{name} has shape {place.shape} here, and {wanted.shape} in the job"
            elif place.role is not wanted.role:
                is_fixed = bool({Role.LOCAL, Role.INTEGER} & {place.role, wanted.role})
                if not adapts or (wanted.role.travels and is_fixed):
                    return f"{name} has the role {place.role} here, and {wanted.role} in the job"
        if surplus := [name for name, place in mine.items() if place.role.travels or not adapts]:
            return f"tensor {surplus[0]!r} is not in the job's model"
        if adapts or own.digest == self.layout.digest:
            return ""
        return _misplaced(own, self.layout)


def _misplaced(own: ParameterLayout, job: ParameterLayout) -> str:
    """Describe the first difference of two layouts whose tensors have the same shapes and roles."""
    here, there = next((a, b) for a, b in zip(own.places, job.places, strict=True) if a != b)
    if here.name != there.name:
        return f"tensor {here.name!r} comes before {there.name!r} here, and after it in the job"
    ties = [f"tied to {p.tied_to!r}" if p.tied_to else "not tied" for p in (here, there)]
    return f"tensor {here.name!r} is {ties[0]} here, and {ties[1]} in the job"
