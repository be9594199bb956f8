"""What is still to be sent to a tier: the newest model minus the one that the tier holds."""

from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import accumulate, pairwise

import numpy as np

from hetertrain_core.codec import Decoded, Tensor
from hetertrain_core.codec.payload import peak_of
from hetertrain_core.learning.layout import Range, Vector


@dataclass(frozen=True, slots=True)
class Difference:
    """What leads from one vector to another; it takes no memory of its own."""

    to: Vector
    start: Vector
    skipped: Sequence[Range] = ()
    """Where it counts as zero."""

    @property
    def size(self) -> int:
        """The number of values."""
        return self.to.size

    def __getitem__(self, run: slice, /) -> Vector:
        """Return a part."""
        values, first = self.to[run] - self.start[run], run.start or 0
        for start, end in self.skipped:
            if start < first + values.size and end > first:
                values[max(start - first, 0) : end - first] = 0
        return values


@dataclass(slots=True)
class SettledTensors:
    """Finds the tensors that have stopped moving, and that a tier holds to within their last grid.

    Sending their remainder would refine the grid without end, and each halving costs every node
    that rebuilds the model another bit for each value.
    """

    _sums: dict[Range, int] = field(default_factory=dict)
    """A checksum of each tensor of the last model."""
    _spacings: dict[Range, float] = field(default_factory=dict)
    """Each tensor's grid when it last moved."""

    def difference(self, to: Vector, start: Vector, tensors: Sequence[Tensor]) -> Difference:
        """Return ``to - start`` without the settled tensors."""
        skipped = []
        for span in pairwise(accumulate((each.size for each in tensors), initial=0)):
            own = Difference(to[slice(*span)], start[slice(*span)])
            if (total := int(own.to.view(np.uint32).sum(dtype=np.uint32))) != self._sums.get(span):
                self._sums[span] = total
                self._spacings.pop(span, None)
            elif 0 < peak_of(own) <= self._spacings.get(span, 0.0):
                skipped.append(span)
        return Difference(to, start, skipped)

    def note(self, sent: Decoded) -> None:
        """Learn the grids with which that difference was sent."""
        if sent.scales is not None and sent.has_grids:
            spans = pairwise([0, *sent.scales.ends.tolist()])
            for span, grid in zip(spans, sent.scales.grids.tolist(), strict=True):
                self._spacings.setdefault(span, 2.0**grid)
