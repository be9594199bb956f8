"""Compresses each chunk of a file by itself, on its way to a node.

Offsets, digests and signatures all refer to the plain file. So a download resumes anywhere, skips
what the node has, and can continue from a sender that does not compress.
"""

from collections import Counter
from collections.abc import Iterable
from dataclasses import replace
from pathlib import Path

import zstandard

from hetertrain_core.base.errors import FrameError
from hetertrain_core.protocol.exchanges.files import CHUNK_BYTES_MAX, FileChunk

LEVEL = 3
"""The zstd level. It is low because chunks are compressed again for each node: level 6 makes PyAV
only 6 % smaller, and takes three times the CPU time."""
SECTION_BYTES = 1 << 20
_USUAL_CHUNK_BYTES = 1 << 16


def compress(chunk: FileChunk) -> FileChunk:
    """Return a chunk compressed, or as it is if that saves nothing."""
    packed = zstandard.compress(chunk.payload, LEVEL)
    is_smaller = len(packed) < len(chunk.payload)
    return replace(chunk, is_zstd=True, payload=packed) if is_smaller else chunk


def decompress(chunk: FileChunk) -> FileChunk:
    """Return a chunk with its plain bytes.

    Raises:
        FrameError: it is damaged, or larger than any chunk that a node asks for.
    """
    if not chunk.is_zstd:
        return chunk
    try:
        if not 0 < zstandard.frame_content_size(chunk.payload) <= CHUNK_BYTES_MAX:
            raise FrameError("length", "a compressed chunk states no size, or too large a one")
        return replace(chunk, is_zstd=False, payload=zstandard.decompress(chunk.payload))
    except zstandard.ZstdError as error:
        raise FrameError("content", f"a compressed chunk is damaged: {error}") from error


def compressed_sizes(files: Iterable[Path]) -> tuple[int, ...]:
    """Estimate the bytes that travel for each ``SECTION_BYTES`` of these files, taken in a row.

    Raises:
        OSError: one cannot be read.
    """
    sizes, place = Counter[int](), 0
    for path in files:
        with path.open("rb") as file:
            while block := file.read(_USUAL_CHUNK_BYTES):
                packed = zstandard.compress(block, LEVEL)
                sizes[place // SECTION_BYTES] += min(len(packed), len(block))
                place += len(block)
    return tuple(sizes.values())
