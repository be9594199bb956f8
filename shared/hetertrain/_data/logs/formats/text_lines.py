"""The lines of a text log that may be compressed, unfinished, or padded with NUL bytes."""

import codecs
import gzip
import io
import re
import zlib
from collections.abc import Iterator
from pathlib import Path

from hetertrain._data.logs.log import check_expansion
from hetertrain_core.base.errors import LogError
from hetertrain_core.base.text import encoding_of

CUT = "\0"
"""Ends a line that has no line end, and so may be incomplete."""
_BLOCK_BYTES, _LINE_CHARACTERS_MAX = 1 << 16, 1 << 16
_PADDING = re.compile("\0+")


def lines_of(path: Path) -> Iterator[str]:
    """Yield the lines that are not empty, without their ends.

    Raises:
        LogError: the content is too large, or its compression is damaged.
    """
    rest, decoder = "", None
    for block in blocks_of(path):
        if decoder is None:  # PowerShell redirects output as UTF-16.
            decoder = codecs.getincrementaldecoder(encoding_of(block.lstrip(b"\0")))("replace")
        text = rest + decoder.decode(block).replace("\r", "\n")
        *lines, rest = (_PADDING.sub(CUT + "\n", text) if CUT in text else text).split("\n")
        if max(map(len, [rest, *lines[:1]])) > _LINE_CHARACTERS_MAX:
            raise LogError(
                "it does not consist of lines of text: one is longer than the limit of "
                f"{_LINE_CHARACTERS_MAX:,} characters"
            )
        yield from (line for line in lines if line and line != CUT)
    if rest:
        yield rest + CUT


def blocks_of(path: Path) -> Iterator[bytes]:
    """Yield a file's content in blocks, decompressed if its name ends in ``.gz``."""
    with path.open("rb") as file:
        if path.suffix.lower() != ".gz":
            yield from iter(lambda: file.read(_BLOCK_BYTES), b"")
            return
        # A whole member may end in NULs too; without them it only lacks its checksum.
        stored, expanded = io.BytesIO(file.read().rstrip(b"\0")), 0
    with gzip.open(stored) as stream:
        try:
            while block := stream.read1(_BLOCK_BYTES):
                check_expansion(stored.tell(), expanded := expanded + len(block))
                yield block
        except EOFError:
            return
        except (zlib.error, gzip.BadGzipFile) as error:
            raise LogError("its compression is damaged") from error
