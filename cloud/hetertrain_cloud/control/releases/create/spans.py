"""Finds the runs of bytes that two files share at different places, such as the same tensors in a
PyTorch checkpoint and in a safetensors file. It knows no file format.

A place is an *anchor* if the hash of the eight bytes there has a certain value, so both files have
the same anchors in shared content. From an anchor that both have, a span grows in both directions.
"""

from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from hetertrain_core.releases.files.difference import BLOCK_BYTES, SPANS_MAX, Span

SPAN_BYTES_MIN = 64
_KEY_BYTES = 8
_FACTOR, _SHIFT = np.uint64(0x9E3779B97F4A7C15), np.uint64(57)
"""One place in 128 is an anchor."""
Bytes = NDArray[np.uint8]


def find_spans(file: Path, base: Path) -> list[Span]:
    """Return what ``file`` has of ``base``, in the order of ``file``. Raises ``OSError``."""
    if min(file.stat().st_size, base.stat().st_size) < SPAN_BYTES_MIN:
        return []
    new, old = (np.asarray(np.memmap(path, np.uint8, "r")) for path in (file, base))
    (new_keys, new_places), (old_keys, old_places) = _anchors(new), _anchors(old)
    _, in_new, in_old = np.intersect1d(new_keys, old_keys, return_indices=True)
    order = np.argsort(new_places[in_new])
    places, base_places = new_places[in_new][order], old_places[in_old][order]
    spans: list[Span] = []
    index = end = 0
    while index < len(places) and len(spans) < SPANS_MAX:
        at, base_at = int(places[index]), int(base_places[index])
        before = _shared_bytes(new[end:at][::-1], old[:base_at][::-1])
        after = _shared_bytes(new[at:], old[base_at:])
        if before + after >= SPAN_BYTES_MIN:
            spans.append((at - before, base_at - before, before + after))
            end = at + after
        index = max(index + 1, int(np.searchsorted(places, end)))
    return spans


def _anchors(content: Bytes) -> tuple[NDArray[np.uint64], NDArray[np.int64]]:
    """Return the bytes at anchors, and their places. Of repeats within a block, one is kept."""
    keys, places = [], []
    for block in range(0, len(content), BLOCK_BYTES):
        for start in range(block, block + _KEY_BYTES):
            part = content[start : start + BLOCK_BYTES]
            words = part[: len(part) // _KEY_BYTES * _KEY_BYTES].view("<u8")
            chosen = np.flatnonzero((words * _FACTOR) >> _SHIFT == 1)
            unique, first = np.unique(words[chosen], return_index=True)
            keys.append(unique)
            places.append(start + _KEY_BYTES * chosen[first])
    return np.concatenate(keys), np.concatenate(places)


def _shared_bytes(one: Bytes, other: Bytes) -> int:
    """Return the length of the common beginning."""
    most, done, step = min(len(one), len(other)), 0, SPAN_BYTES_MIN
    while done < most:
        stop = min(most, done + step)
        differs = one[done:stop] != other[done:stop]
        if differs.any():
            return done + int(differs.argmax())
        done, step = stop, min(4 * step, BLOCK_BYTES)
    return most
