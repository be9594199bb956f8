"""A version's model, and what travels with it to nodes."""

import hashlib
from dataclasses import dataclass, field

import numpy as np

from hetertrain_core import codec
from hetertrain_core.learning.layout import Integers, Vector
from hetertrain_core.learning.policy import JobConfig
from hetertrain_core.protocol.messages import FleetClasses, FleetMoments


@dataclass(frozen=True, slots=True)
class Checkpoint:
    """The global model at a version. The arrays are owned by the checkpoint and never written
    again.
    """

    version: int
    vector: Vector
    integers: Integers
    _digest: str = field(default="", init=False, compare=False, repr=False)

    def digest(self) -> str:
        """Return the digest by which two holders know that they hold the same model."""
        if not self._digest:
            object.__setattr__(self, "_digest", model_digest(self.vector, self.integers))
        return self._digest


@dataclass(frozen=True, slots=True)
class Model:
    """A version on its way to nodes, and by what rules they work on it."""

    checkpoint: Checkpoint
    config: JobConfig
    sync: int | None = None
    """The synchronisation that this model ends."""
    local: int = 0
    """Counts the models that a gateway without its cloud makes on a version; 0: the cloud's own."""
    difference: codec.Decoded | None = None
    """What was added to the model before, where that is how it came."""
    difference_bytes: int = 0
    """The size of that difference on the link."""
    moments: FleetMoments | None = None
    """The second moment that the cloud announces with it. It travels as a message of its own."""
    classes: FleetClasses | None = None
    """The class shares that it announces likewise."""

    @property
    def version(self) -> int:
        """Its number."""
        return self.checkpoint.version


def model_digest(vector: Vector, integers: Integers, run_id: str = "") -> str:
    """Digest a model's content, whatever version it is called, and the run that it belongs to."""
    hasher = hashlib.blake2b(run_id.encode(), digest_size=16)
    hasher.update(np.ascontiguousarray(vector).data)
    hasher.update(np.ascontiguousarray(integers).data)
    return hasher.hexdigest()


def plain_integers(integers: Integers | None) -> tuple[int, ...]:
    """Return integer buffers as a message has them."""
    return () if integers is None else tuple(integers.tolist())
