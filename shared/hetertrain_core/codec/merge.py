"""Adding payloads into fixed-point sums: exact, and so free of order.

Each term ``weight · value`` is rounded once, to a multiple of 2**-32; from there on integers add.
Integer addition is associative and commutative, so the sums are the same bits whatever the order
in which payloads arrive, and however gateways between have grouped them.
"""

import numpy as np
from numpy.typing import NDArray

from hetertrain_core.base.errors import PayloadError
from hetertrain_core.codec.payload import RUN_VALUES, Decoded, parse, runs

FRACTION_BITS = 32
"""Sums are in units of 2**-FRACTION_BITS."""

VALUE_MAX = 2.0**10
"""A sum has room for 2**20 values of this magnitude."""


def add_into(sums: NDArray[np.int64], decoded: Decoded, weight: float) -> None:
    """Add ``weight · decoded`` to fixed-point ``sums``, in place.

    ``sums`` has shape ``(decoded.size,)``; ``weight`` is in [0, 1]. A term is
    ``rint(float64(value) · (weight · 2**32))``, IEEE operations that round alike on every machine;
    of levels it is computed once for each.

    The caller rules out an overflow: while the ``peak`` values of all terms add up to 2**30 at
    most, |sum| <= 2**62.

    Cost: O(kept values), with scratch memory for a block of them.
    """
    assert sums.dtype == np.int64, "sums are int64"
    assert sums.shape == (decoded.size,), "sums and payload are of one layout"
    assert 0 <= weight <= 1, "weights are normalised"
    factor = weight * 2.0**FRACTION_BITS
    if decoded.floats is not None:
        for run in runs(decoded.size, RUN_VALUES):
            sums[run] += _terms(decoded.floats[run], factor)
        return
    table = _terms(decoded.table(), factor) if decoded.scales is None else None
    for run, places, found in decoded.parts(table):
        terms = _terms(found, factor) if table is None else found
        if places is None:
            sums[run] += terms
        else:
            # Each place is a cache miss. A separate gather lets the CPU overlap the misses, and
            # leaves the block's places in the cache for the scatter.
            block, indices = sums[run], places.astype(np.intp)
            np.add(terms, block.take(indices, mode="wrap"), out=terms)
            block.put(indices, terms)


def _terms(values: NDArray[np.float32], factor: float) -> NDArray[np.int64]:
    terms = values * np.float64(factor)
    return np.rint(terms, out=terms).astype(np.int64)


def decode_into(sums: NDArray[np.int64], payload: bytes | memoryview, weight: float) -> None:
    """Add ``weight · decode(payload)`` to fixed-point ``sums``, sparse ones without a dense copy.

    Raises:
        PayloadError: the payload is malformed, not of ``sums``' size, or holds a value over
            ``VALUE_MAX``; ``sums`` is unchanged.
    """
    decoded = parse(payload, sums.size)
    peak = decoded.peak()
    if peak > VALUE_MAX:
        raise PayloadError(f"a value of {peak:g} is over {VALUE_MAX:g} and could overflow a sum")
    add_into(sums, decoded, weight)
