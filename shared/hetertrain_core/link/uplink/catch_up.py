"""A node's way to its tier's model when no difference leads there: at its first start, after a
long absence, after a change of tier or cell, and after a rollback.

The aggregator sends only the model's signed head. The node rebuilds the values from the model that
it holds, or else from its task's initial weights (``exchanges.planes``).
"""

from collections.abc import Callable
from dataclasses import dataclass

import numpy as np

from hetertrain_core.base.errors import FrameError
from hetertrain_core.codec.payload import FLOAT_BYTES, Memory, is_finite
from hetertrain_core.codec.planes import FLOATS
from hetertrain_core.link.uplink.reassembly import MODEL_BYTES_MAX
from hetertrain_core.protocol.exchanges.planes import Fetch, Planes, replica_of
from hetertrain_core.protocol.messages import ModelContent
from hetertrain_core.protocol.model import Checkpoint, Model, model_digest


@dataclass(slots=True)
class CatchUp:
    """One model on its way."""

    head: ModelContent
    fetch: Fetch
    _has_failed: bool = False

    @classmethod
    def begin(
        cls,
        head: ModelContent,
        held: Model | None,
        new_memory: Callable[[int], Memory],
        *,
        has_trainer: bool,
    ) -> CatchUp:
        """Start from the ``held`` model. Without one that fits, a trainer is to supply the base.

        Raises:
            FrameError: the model is too large, or there is no memory for it.
        """
        if FLOAT_BYTES * head.size > MODEL_BYTES_MAX:
            raise FrameError("size", f"a model of {head.size} values")
        base = held.checkpoint.vector if held and held.config.layout == head.config.layout else None
        try:
            replica = replica_of(base, new_memory(head.size))
        except MemoryError:
            raise FrameError("size", f"there is no memory for {head.size} values") from None
        awaits_base = has_trainer and (base is None or not head.version)
        return cls(head, Fetch(head.model, replica, awaits_base=awaits_base))

    def redirect(self, head: ModelContent) -> None:
        """Go on towards the model of a newer head of the same size."""
        if head.model != self.head.model:
            self.fetch.restart(head.model)
        self.head = head

    def on_planes(self, planes: Planes, now: float) -> Checkpoint | None:
        """Apply an answer, and return the model once it is complete and verified.

        Raises:
            FrameError: not even the plain values are what the head names.
            PayloadError: the answer is malformed.
        """
        if not self.fetch.on_planes(planes, now):
            return None
        head, vector = self.head, self.fetch.replica.vector[:]
        integers = np.asarray(head.integers, np.int64)
        if model_digest(vector, integers, head.config.run_id) == head.model and is_finite(vector):
            return Checkpoint(head.version, vector, integers)
        if self._has_failed:
            raise FrameError("model", f"version {head.version} is not what its aggregator holds")
        # A checksum has matched by chance, and would do so again.
        self._has_failed = True
        self.fetch.restart(head.model, FLOATS)
        return None
