"""A model as it travels: whole, or as the difference to one that the node holds."""

from dataclasses import dataclass

import numpy as np

from hetertrain_core import codec
from hetertrain_core.base.errors import FrameError
from hetertrain_core.learning.layout import Integers, Vector
from hetertrain_core.protocol.frames import pack_head
from hetertrain_core.protocol.messages import ModelContent
from hetertrain_core.protocol.model import Model, plain_integers
from hetertrain_core.protocol.private import PRIVATE, PrivateModel
from hetertrain_core.protocol.topics import CLOUD_CELL
from hetertrain_core.protocol.transfer import SplitBytes


def head_of(model: Model, base: str = "", digest: str = "") -> ModelContent:
    """Return a model as a message without its payload. ``base``: the digest of the model that the
    payload is the difference to, ``digest``: that of the one that results.
    """
    checkpoint = model.checkpoint
    kind = PrivateModel if model.config.policy.name == PRIVATE else ModelContent
    return kind(
        version=checkpoint.version,
        sync=model.sync,
        base=base,
        model=digest,
        size=checkpoint.vector.size,
        integers=plain_integers(checkpoint.integers),
        config=model.config,
        local=model.local,
    )


def whole_content(head: ModelContent, vector: Vector) -> SplitBytes:
    """Put a head before a model, whose memory the content shares."""
    codec_head, values = codec.whole(vector)
    return SplitBytes(pack_head(head, codec_head, values) + codec_head, values)


def read_model(
    head: ModelContent, held: Model | None
) -> tuple[Vector, Integers, codec.Decoded | None]:
    """Return the model that a content leads to from the one that is held, and the difference, if it
    came as one.

    Raises:
        FrameError, PayloadError: it is malformed.
    """
    encoded = memoryview(head.payload)
    integers = np.asarray(head.integers, np.int64)
    if not head.base:
        if head.size > len(encoded):
            raise FrameError("size", "a whole model has at least a byte per parameter")
        return codec.decode_owned(encoded, head.size), integers, None
    assert held is not None, "a held digest has a model"
    if head.size != held.checkpoint.vector.size:
        raise FrameError("size", "a difference has as many values as the model that it applies to")
    difference = codec.parse(encoded, head.size)
    return difference.applied_to(held.checkpoint.vector), integers, difference


@dataclass(frozen=True, slots=True)
class VersionFloor:
    """The newest version that a node has held: what is much older was sent once, and is sent again.

    A driver keeps it over a restart.
    """

    run_id: str
    version: int
    max_lag: int
    """A tier may be so many versions behind."""
    cell: str = CLOUD_CELL
    """The cell whose aggregator has signed the version."""

    @classmethod
    def of(cls, model: Model, cell: str = CLOUD_CELL) -> VersionFloor:
        """Describe a model that is held."""
        return cls(model.config.run_id, model.version, model.config.policy.max_lag, cell)

    def newer(self, other: VersionFloor | None) -> VersionFloor:
        """Return the newer of two: what is taken meanwhile may be a little older."""
        if other is None or (self.run_id, self.version) >= (other.run_id, other.version):
            return self
        return other

    def may_follow(self, run_id: str, version: int) -> bool:
        """Tell whether a version may come now. A rollback is a newer run."""
        if run_id != self.run_id:
            return run_id > self.run_id
        return version >= self.version - self.max_lag
