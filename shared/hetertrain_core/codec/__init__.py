"""How a delta becomes bytes and back: lossy within a byte budget, exact about what was lost.

``encode`` returns the payload and what it decodes to. The sender keeps the difference and adds it
to its next delta, so what a small budget leaves out arrives later (error feedback: Seide et al.
2014; with top-k, "memory": Stich et al. 2018, arXiv 1809.07599). The receiver either decodes
(``decode``, ``parse``) or adds the payload straight into fixed-point sums (``decode_into``).
Everything here is a pure function of its arguments: the same delta gives the same bytes.

It may import ``base``.
"""

from hetertrain_core.codec.balance import Tensor
from hetertrain_core.codec.encoder import encode
from hetertrain_core.codec.merge import FRACTION_BITS, VALUE_MAX, add_into, decode_into
from hetertrain_core.codec.payload import (
    MINIMUM_BUDGET_BYTES,
    Decoded,
    Encoded,
    announced_size,
    decode,
    decode_owned,
    parse,
    runs,
    whole,
)

__all__ = [
    "FRACTION_BITS",
    "MINIMUM_BUDGET_BYTES",
    "VALUE_MAX",
    "Decoded",
    "Encoded",
    "Tensor",
    "add_into",
    "announced_size",
    "decode",
    "decode_into",
    "decode_owned",
    "encode",
    "parse",
    "runs",
    "whole",
]
