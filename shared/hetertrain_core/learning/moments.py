"""A *summary* of a model's mean squared gradients, from which Adam's second moment is rebuilt.

Adam divides gradients by their own size. If each node did that, one that the model fits badly would
move it no further than one that it fits well. So nodes share one scale, as in FedAdamW (arXiv
2510.27486). ``merge.moment_pool`` combines their summaries.

A summary is a float32 vector with the means of each parameter's rows and columns, as Adafactor
keeps them (Shazeer and Stern 2018). NaN stands for a tensor that the node has not trained.
"""

import zlib
from collections.abc import Iterable
from dataclasses import dataclass
from math import sqrt

import numpy as np

from hetertrain_core.learning.layout import Role, TensorPlace, Vector

AGE_VERSIONS = 64
"""After this many versions, a node's summary expires, and the cloud renews the fleet's."""
VALUES_MAX = 32_000
"""A summary has at most this many values, so that it fits into one message."""
_MANTISSA_BITS, _UNKNOWN = 23, 255


@dataclass(frozen=True, slots=True)
class Factors:
    """Where a summary has one parameter's means: first of its ``rows``, then of its ``columns``.

    These are the tensor's first two axes. A length of 1 stands for the mean of the whole tensor.
    """

    start: int
    rows: int
    columns: int

    @property
    def end(self) -> int:
        """The index after its last value."""
        return self.start + self.rows + self.columns


def plan_summary(places: Iterable[TensorPlace]) -> dict[str, Factors]:
    """Lay out the summary of a model's shared parameters, by their names.

    Beyond ``VALUES_MAX``, the longest axes, such as a vocabulary, shrink to one mean each. The
    result is empty if even that is too much.
    """
    own = (p for p in places if p.role is Role.PARAMETER and p.size and not p.tied_to)
    axes = {place.name: (*place.shape, 1, 1)[:2] for place in own}
    for longest in sorted({1}.union(*axes.values()), reverse=True):
        plan, end = {}, 0
        for name, lengths in axes.items():
            plan[name] = Factors(end, *(each if each <= longest else 1 for each in lengths))
            end = plan[name].end
        if end <= VALUES_MAX:
            return plan
    return {}


def summary_size(plan: dict[str, Factors]) -> int:
    """Return the number of values in a summary."""
    return max((each.end for each in plan.values()), default=0)


def encode_summary(values: Vector) -> bytes:
    """Round each value to a power of two, and compress the float32 exponents with raw DEFLATE.

    A negative value becomes zero, and one that is not finite becomes unknown.
    """
    with np.errstate(over="ignore"):
        centred = np.maximum(values, 0, dtype=np.float32) * np.float32(sqrt(2))
    exponents = (centred.view(np.uint32) >> _MANTISSA_BITS).astype(np.uint8)
    packer = zlib.compressobj(wbits=-zlib.MAX_WBITS, strategy=zlib.Z_RLE)
    return packer.compress(exponents.tobytes()) + packer.flush()


def decode_summary(content: bytes, size: int) -> Vector | None:
    """Return a summary's values, shape ``(size,)``; None if it is malformed or of another size."""
    try:
        plain = zlib.decompressobj(-zlib.MAX_WBITS).decompress(content, size + 1)
    except zlib.error:
        return None
    if len(plain) != size or not size:
        return None
    exponents = np.frombuffer(plain, np.uint8)
    values = (exponents.astype(np.uint32) << _MANTISSA_BITS).view(np.float32)
    values[exponents == _UNKNOWN] = np.nan
    return values
