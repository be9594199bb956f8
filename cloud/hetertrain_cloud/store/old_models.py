"""Reads the model files of version 0.1.0, which knew neither tied nor constant tensors: each
name had a place of its own in the vectors, and so in the digest.
"""

from collections.abc import Mapping

from hetertrain_core.learning.layout import Array, ParameterLayout, Role, TensorPlace
from hetertrain_core.protocol.model import Checkpoint


def old_layout(layout: ParameterLayout) -> ParameterLayout:
    """Return where 0.1.0 had a model's tensors."""
    places, ends = [], {Role.PARAMETER: 0, Role.INTEGER: 0}
    for place in layout.places:
        if place.role is not Role.LOCAL:
            role = Role.INTEGER if place.dtype.kind in "iub" else Role.PARAMETER
            places.append(TensorPlace(place.name, place.shape, role, ends[role], dtype=place.dtype))
            ends[role] += place.size
    return ParameterLayout(tuple(places), ends[Role.PARAMETER], ends[Role.INTEGER], "")


def old_digest(layout: ParameterLayout, tensors: Mapping[str, Array]) -> str:
    """Return the digest that 0.1.0 gave a model; raises ``LayoutError`` for another's."""
    return Checkpoint(0, *old_layout(layout).flatten(tensors)).digest()


def moved(checkpoint: Checkpoint, source: ParameterLayout, target: ParameterLayout) -> Checkpoint:
    """Return the same model in another layout."""
    tensors = source.unflatten(checkpoint.vector, checkpoint.integers, is_exact=True)
    return Checkpoint(checkpoint.version, *target.flatten({**source.constants, **tensors}))
