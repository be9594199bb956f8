"""Reads the payloads of version 0.1.0. They are from our own disk, and their digests were right.

::

    header  version u8 = 2, is sparse u8, bits u8, is zstd u8, size u32, count u32
    body    float32 values if bits = 32; else a float32 scale per 256 values, the packed levels,
            and for a sparse one the Rice-coded gaps between its places
"""

import struct

import numpy as np
import zstandard
from numpy.typing import NDArray

from hetertrain_core.base.errors import FormatError
from hetertrain_core.learning.layout import Vector
from hetertrain_core.storage.upgrade.formats import OLD_CODEC

_HEADER = struct.Struct("<BBBBII")
_BLOCK_VALUES, _GROUP_GAPS = 256, 1024
Bytes = NDArray[np.uint8]


def decode(payload: bytes) -> Vector:
    """Return the vector, bit for bit as 0.1.0 decoded it.

    Raises:
        FormatError: the payload is of another codec.
    """
    version, is_sparse, bits, is_zstd, size, count = _HEADER.unpack_from(payload)
    if version != OLD_CODEC:
        raise FormatError.of("a stored update", f"codec {version}")
    body = np.frombuffer(payload, np.uint8, offset=_HEADER.size)
    if bits == 32:
        return body.view("<f4").astype(np.float32)
    scales, body = np.split(body, [4 * -(-count // _BLOCK_VALUES)])
    if is_zstd:
        body = np.frombuffer(zstandard.decompress(body.tobytes()), np.uint8)
    packed, gaps = np.split(body, [-(-count * bits // 8)])
    values = _levels(packed, bits)[:count] * scales.view("<f4").repeat(_BLOCK_VALUES)[:count]
    vector = np.zeros(size, np.float32)
    vector[_places(gaps, count) if is_sparse else ...] = values
    return vector


def _levels(packed: Bytes, bits: int) -> NDArray[np.int16]:
    """Byte j of a block of n bytes holds values j, j + n, j + 2n ..., lowest bits first."""
    width = _BLOCK_VALUES * bits // 8
    whole, last = np.split(packed, [packed.size - packed.size % width])
    shifts = np.arange(0, 8, bits, dtype=np.uint8)[:, np.newaxis]
    parts = ((whole.reshape(-1, 1, width) >> shifts).ravel(), (last >> shifts).ravel())
    mask, sign = (1 << bits) - 1, 1 << (bits - 1)
    codes = np.concatenate(parts).astype(np.int16) & mask
    return np.asarray((codes ^ sign) - sign if bits >= 4 else 2 * codes - mask, np.int16)


def _places(code: Bytes, count: int) -> NDArray[np.int64]:
    """A parameter per group, each group's planes of low bits, then all quotients in unary."""
    start = -(-count // _GROUP_GAPS)
    parameters, gaps = code[:start].astype(np.int64), np.zeros(count, np.int64)
    for number, parameter in enumerate(parameters):
        group = gaps[number * _GROUP_GAPS : (number + 1) * _GROUP_GAPS]
        width = -(-group.size // 8)
        for plane in range(parameter):
            low = np.unpackbits(code[start : start + width], count=group.size, bitorder="little")
            group |= low.astype(np.int64) << plane
            start += width
    ends = np.flatnonzero(np.unpackbits(code[start:], bitorder="little"))
    gaps |= (np.diff(ends, prepend=-1) - 1) << parameters.repeat(_GROUP_GAPS)[:count]
    return np.cumsum(gaps + 1) - 1
