"""The safetensors format, written from where the arrays lie: the format's own library copies a
whole model first, which a large one has no memory for.

A file is the header's length (u64), a JSON header padded to a multiple of 8 bytes, and the arrays
in the order of their offsets, all little-endian.
"""

import json
import struct
from collections.abc import Mapping

import numpy as np
from numpy.typing import NDArray

_KINDS = {"u": "U{}", "i": "I{}", "f": "F{}", "b": "BOOL"}
_ALIGNMENT_BYTES = 8


def tensor_file(
    tensors: Mapping[str, NDArray[np.generic]], metadata: Mapping[str, str]
) -> tuple[bytes | memoryview, ...]:
    """Return the parts of a file; those after the first share the arrays' memory."""
    # The widest first, so that each array begins at a multiple of its items' size.
    names = sorted(tensors, key=lambda name: (_rank(tensors[name].dtype), name))
    header: dict[str, object] = {"__metadata__": dict(sorted(metadata.items()))}
    parts: list[memoryview] = []
    start = 0
    for name in names:
        array = tensors[name]
        kind = _KINDS[array.dtype.kind].format(8 * array.dtype.itemsize)
        stop = start + array.nbytes
        header[name] = {"dtype": kind, "shape": array.shape, "data_offsets": (start, stop)}
        little = np.ascontiguousarray(array, array.dtype.newbyteorder("<"))
        parts.append(little.reshape(-1).view(np.uint8).data)
        start = stop
    text = json.dumps(header, ensure_ascii=False, separators=(",", ":")).encode()
    text += b" " * (-len(text) % _ALIGNMENT_BYTES)
    return struct.pack("<Q", len(text)) + text, *parts


def _rank(dtype: np.dtype[np.generic]) -> tuple[int, int]:
    return -dtype.itemsize, list(_KINDS).index(dtype.kind)
