"""What a node has made of the model that it holds, and what of that is in no update yet::

    reference = model + Σ unmerged                what the fleet will know of the node's work
    unsent    = (vector - reference) + residual

What a codec left out is the *residual*; it goes with the next update (error feedback: Seide et al.
2014; Karimireddy et al. 2019) and is kept apart from the vector that is trained: a node goes on
from the reference. Training on with the residual inside drifts a slow link's node towards its own
data.

A large model leaves a small device little room. So all is computed a block at a time, and the two
vectors that belong to the node alone may stand outside this process's own memory.
"""

from collections.abc import Callable, Iterator, Sequence
from itertools import islice
from math import inf, sqrt

import numpy as np

from hetertrain_core import codec
from hetertrain_core.codec.payload import RUN_VALUES, Memory, array
from hetertrain_core.learning.layout import WHOLE, Range, Vector
from hetertrain_vehicle.worker.large_values import Clamp


class LocalModel:
    """One node's vectors. While the trainer is at work, ``vector`` is the trainer's."""

    def __init__(self, new_memory: Callable[[int], Memory] = array) -> None:
        self._new_memory = new_memory
        self.model: Vector = np.empty(0, np.float32)
        """The version that the node holds."""
        self.vector: Memory = self.model
        """What is trained, as of the last step boundary."""
        self.was_clamped = False
        """The last update had values cut off."""
        self._residual: Memory = self.model
        self._sent: list[codec.Decoded] = []
        """What lies between the model and the reference: updates, and what ``learn`` and ``follow``
        take off."""

    @property
    def size(self) -> int:
        """How many parameters the model has; 0: there is none yet."""
        return self.model.size

    def learn(self, delta: codec.Decoded) -> None:
        """Add progress of an earlier life, or of an update that was not merged."""
        if self.size in (0, delta.size):
            self._make_room(delta.size)
            self._send(delta.scaled(-1.0))

    def follow(self, model: Vector, difference: codec.Decoded) -> None:
        """Replace the version by the next one, to free its memory. The reference stays as it is
        until ``rebase``.
        """
        self.model = model
        self._send(difference.scaled(-1.0))

    def rebase(
        self,
        model: Vector,
        share: float = 1.0,
        unmerged: Sequence[codec.Decoded] = (),
        carried: float = 1.0,
    ) -> None:
        """Move onto a version, with this ``share`` of what is unsent, and with the updates that are
        ``unmerged`` in it. ``carried`` scales the progress once more, and not the residual.
        """
        self._make_room(model.size)
        after = _sums(model, unmerged)
        for (run, reference), (_, start) in zip(self._references(), after, strict=True):
            progress = self.vector[run] - reference
            if share * carried != 1:
                progress *= np.float32(share * carried)
            progress += start
            self.vector[run] = progress
            if share < 1:
                self._residual[run] = np.float32(share) * self._residual[run]
        self.model, self._sent = model, list(unmerged)

    def make_update(
        self,
        budget_bytes: int | None,
        *,
        returns: bool,
        covers: Range = WHOLE,
        tolerance: float = 0.0,
        clamp: Clamp | None = None,
        tensors: Sequence[codec.Tensor] | None = None,
    ) -> codec.Encoded:
        """Encode what is unsent; what does not fit stays. Then ``vector`` ``returns`` to the
        reference, and the trainer has to begin from there. It does so too if the update
        ``was_clamped``, since what is cut off is dropped. ``tensors`` is as for ``codec.encode``.
        """
        peak = self._gather(covers)
        self.was_clamped = clamp is not None and clamp.over < peak < inf
        if clamp is not None and self.was_clamped:
            for run in codec.runs(self.size):
                self._residual[run] = np.clip(self._residual[run], -clamp.to, clamp.to)
        encoded = codec.encode(self._residual, budget_bytes, tolerance, tensors=tensors)
        for run, places, values in encoded.decoded.parts():
            left = self._residual[run]  # A view or a copy of our own memory.
            left[... if places is None else places] -= values
            self._residual[run] = left
        self._send(encoded.decoded)
        if returns or self.was_clamped:
            for run, reference in self._references():
                self.vector[run] = reference
        return encoded

    def _gather(self, covers: Range) -> float:
        """Have all that is unsent in the residual; return its largest magnitude.

        Beyond what the node covers there is nothing but rounding, and what an earlier life had not
        sent: that is dropped, because sums there are not divided by this node's mass.
        """
        (start, end), peak = covers, 0.0
        for run, reference in self._references():
            unsent = self.vector[run] - reference
            unsent += self._residual[run]
            unsent[: max(0, start - run.start)] = 0
            unsent[max(0, end - run.start) :] = 0
            self._residual[run] = unsent
            peak = max(peak, float(unsent.max()), -float(unsent.min()))
        return peak

    def progress_norm(self) -> float:
        """Return the L2 norm of what was trained since the last update."""
        parts = (self.vector[run] - reference for run, reference in self._references())
        return sqrt(sum(float(np.square(part, dtype=np.float64).sum()) for part in parts))

    def scale_progress(self, share: float) -> None:
        """Keep this ``share`` of what was trained since the last update, and all the residual."""
        for run, reference in self._references():
            self.vector[run] = reference + np.float32(share) * (self.vector[run] - reference)

    def unsent(self, share: float = 1.0) -> Vector:
        """Return what is in no update, as after ``scale_progress``; the caller owns it."""
        delta = np.empty(self.size, np.float32)
        for run, reference in self._references():
            delta[run] = self._residual[run] + np.float32(share) * (self.vector[run] - reference)
        return delta

    def _make_room(self, size: int) -> None:
        """Forget what belongs to a model of another size."""
        if self.size != size:
            self.model, self._sent = np.zeros(size, np.float32), []
            self.vector, self._residual = self._new_memory(size), self._new_memory(size)

    def _send(self, delta: codec.Decoded) -> None:
        """Count an update as known to the fleet; many are added up, to take no more memory."""
        self._sent.append(delta)
        if sum(each.num_bytes for each in self._sent) > self.model.nbytes:
            total = np.zeros(self.size, np.float32)
            for each in self._sent:
                each.add_to(total)
            self._sent = [codec.Decoded(self.size, total)]

    def _references(self) -> Iterator[tuple[slice, Vector]]:
        """Return the reference a part at a time, to read only."""
        return _sums(self.model, self._sent)


def _sums(model: Vector, deltas: Sequence[codec.Decoded]) -> Iterator[tuple[slice, Vector]]:
    """Yield ``model + Σ deltas`` in parts that fit into the cache, to read only."""
    sent = [each.parts() for each in deltas]
    for run in codec.runs(model.size):
        block = model[run].copy() if sent else model[run]
        for parts in sent:
            for _, places, values in islice(parts, 1):
                block[... if places is None else places] += values
        for part in codec.runs(block.size, RUN_VALUES):
            yield slice(run.start + part.start, run.start + part.stop), block[part]
