"""A table's bytes, unpacked and checked. Wherever bytes were lost, the result has a NUL."""

import bz2
import codecs
import errno
import lzma
import os
import re
import sys
import tarfile
import zipfile
import zlib
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass, replace
from itertools import chain, islice
from pathlib import Path
from statistics import mode
from typing import Any

from zstandard import ZstdDecompressor, ZstdError

from hetertrain_core.base.errors import TableError
from hetertrain_core.base.text import encoding_of

EXPANSION_MAX, EXPANDED_BYTES_FREE = 200, 32 << 20
"""Content beyond these bytes may be so many times as large as its compressed file."""
LINE_BYTES_MAX = 8 << 20
_LONG_LINE = (
    f"a line is longer than the limit of {LINE_BYTES_MAX >> 20} MiB: end each row with a line "
    "break, and keep larger values in files of their own"
)
_LINE_END = re.compile(rb"[\r\n\0]")
"""A logger may pad its file with any number of NULs."""
IN_MEMORY_BYTES_MAX = 1 << 20
"""Fresh memory for a larger file costs more than reading it twice."""
_STREAMS: dict[str, tuple[bytes, Callable[[], Any]]] = {
    ".gz": (b"\x1f\x8b\x08", lambda: zlib.decompressobj(zlib.MAX_WBITS | 16)),
    ".bz2": (b"BZh", bz2.BZ2Decompressor),
    ".xz": (b"\xfd7zXZ", lzma.LZMADecompressor),
    ".zst": (b"\x28\xb5\x2f\xfd", lambda: ZstdDecompressor().decompressobj()),
}
"""By suffix: how each member of a file starts, and what unpacks one."""
_STREAM_ERRORS = (OSError, EOFError, ValueError, zlib.error, lzma.LZMAError, ZstdError)
_CHUNK_BYTES = 1 << 14
_HOLE = bytes(256)
"""A disk block that was never written, in compressed data."""
_NOT_NUL = re.compile(rb"[^\0]")
_BINARY = re.compile(r"[\x01-\x08]")
_CHARACTER = re.compile(rb"[\x80-\xff][\x80-\xbf]{0,3}")
_CUT_CHARACTER = re.compile(
    rb"([\xc2-\xde\xe2\xf0]|[\xe0-\xf4][\x80-\xbf]|[\xf0-\xf4][\x80-\xbf]{2})\Z"
)
"""At a file's end. Any other single byte is likelier a last letter such as é."""
_UNDECODED = re.compile(r"(?<![\0\udc80-\udcff])[\udc80-\udcff]+(?=[^\0\udc80-\udcff])")
"""Bytes that neither a NUL nor the file's end explains."""
_UNDECODED_LINE = re.compile(r"(?<![^\r\n\0])[^\r\n\0\udc80-\udcff]*[\udc80-\udcff][^\r\n\0]*")
"""A line with a cut character, up to its end or a NUL."""


@dataclass(frozen=True, slots=True)
class FileText:
    """A file's text as UTF-8 without a byte order mark, in memory or on the disk."""

    path: Path
    read: Callable[[int, int], bytes]
    """Returns the bytes between two offsets."""
    size: int
    encoding: str = "utf-8"
    """The encoding of the file."""
    has_mark: bool = False
    """Whether the file starts with UTF-8's byte order mark."""

    @classmethod
    def of(cls, path: Path, utf8: bytes) -> FileText:
        """Wrap a text that is in memory."""
        return cls(path, lambda start, stop: utf8[start:stop], len(utf8))

    def blocks(self, start: int = 0, size: int = _CHUNK_BYTES) -> Iterator[bytes]:
        """Yield whole lines from an offset on, about ``size`` bytes at a time.

        Raises:
            TableError: a line is longer than ``LINE_BYTES_MAX``.
        """
        stop = start
        while stop < self.size:
            stop = min(self.size, stop + max(size, stop - start))
            data = self.read(start, stop)
            if len(data) > LINE_BYTES_MAX and not _LINE_END.search(data, 0, LINE_BYTES_MAX + 1):
                raise TableError(f"cannot read the table {self.path}: {_LONG_LINE}")
            if stop < self.size:  # A last CR may belong to the next LF.
                data = data[: (data.rfind(b"\n") + 1) or (data.rfind(b"\r", 0, -1) + 1)]
            if data:
                start += len(data)
                yield data

    def lines(self, start: int = 0) -> Iterator[bytes]:
        """Yield the lines from an offset on, with their ends."""
        return chain.from_iterable(each.splitlines(keepends=True) for each in self.blocks(start))


def _streamed(path: Path) -> FileText | None:
    """Return a large file that needs no unpacking, decoding or repair, without loading it."""
    if {path.suffix.lower(), *path.suffixes[-2:]} & {".zip", ".tar", *_STREAMS}:
        return None

    def read(start: int, stop: int) -> bytes:
        with path.open("rb") as file:  # No descriptor is held, since a sample ends anywhere.
            file.seek(first + start)
            data, now = file.read(min(stop, size) - start), os.fstat(file.fileno())
        if now.st_ino != found.st_ino or now.st_size < first + size:
            raise OSError(errno.ESTALE, "it was replaced while it was read")
        return data

    with suppress(OSError, UnicodeError), path.open("rb", buffering=0) as file:
        if (found := os.fstat(file.fileno())).st_size <= IN_MEMORY_BYTES_MAX:
            return None
        first = file.seek(len(codecs.BOM_UTF8) * (file.read(3) == codecs.BOM_UTF8))
        decoder = codecs.getincrementaldecoder("utf-8")()
        while block := file.read(1 << 16):
            if b"\0" in block:
                return None
            if not block.isascii() or decoder.getstate()[0]:
                decoder.decode(block)
        decoder.decode(b"", final=True)
        return FileText(path, read, size := file.tell() - first, has_mark=first > 0)
    return None


def read_content(
    path: Path, bytes_max: int | None = None, *, is_streamed: bool = False
) -> FileText:
    """Read a file that may still be written, or was cut short by a power failure.

    With ``is_streamed``, a large plain file is not held in memory. Reading the result then raises
    ``OSError`` if the file was replaced meanwhile.

    Raises:
        TableError: it is unreadable, no text, or unpacks beyond ``bytes_max`` or ``EXPANSION_MAX``;
            with ``bytes_max`` None, neither limit holds.
    """
    if is_streamed and (streamed := _streamed(path)):
        return streamed
    try:
        data, is_cut = _read_bytes(path, bytes_max)
    except (*_STREAM_ERRORS, OverflowError, zipfile.BadZipFile, tarfile.TarError) as error:
        raise TableError(f"cannot read the table {path}: {error}") from error
    encoding, utf8 = "utf-8", data
    if not data.isascii() or b"\0" in data:
        try:
            text, encoding = _decode(data)
        except UnicodeError as error:
            raise not_text(path) from error
        if "\0" in text and _BINARY.search(text):
            raise not_text(path)
        utf8 = text.encode()
    content = FileText.of(path, utf8 + b"\0" * is_cut)
    return replace(content, encoding=encoding, has_mark=data.startswith(codecs.BOM_UTF8))


def not_text(path: Path) -> TableError:
    """Return the error for a binary file."""
    return TableError(
        f"{path} is not text in one of UTF-8, UTF-16 and Windows-1252: save it as CSV in UTF-8"
    )


def _decode(data: bytes) -> tuple[str, str]:
    """Return the text and its encoding, or raise ``UnicodeError``."""
    if not (encoding := encoding_of(data)).startswith("utf-8"):
        decoder = codecs.getincrementaldecoder(encoding)()
        return decoder.decode(data) + "\0" * bool(decoder.getstate()[0]), encoding
    # One cut character makes a whole file invalid as UTF-8, so three characters stand for it.
    found = [encoding_of(each, "cp1252") for each in islice(_characters(data), 3)]
    encoding = mode(each.removesuffix("-sig") for each in found or [encoding])
    body = data.removeprefix(codecs.BOM_UTF8).rstrip(b"\0")
    end = "\0" * data.endswith(b"\0")
    with suppress(UnicodeError):
        return body.decode(encoding) + end, encoding
    # A logger that is restarted appends to its cut line, which may end inside a character.
    text = body.decode(encoding, "surrogateescape")
    if len(_UNDECODED.findall(text)) >= max(1, len(body) - len(text)):
        raise UnicodeError("too few characters are whole")
    return _UNDECODED_LINE.sub("?\0", text) + end, encoding


def _characters(data: bytes) -> Iterator[bytes]:
    """Yield the characters beyond ASCII, except those that a NUL or the file's end may have cut."""
    end = 0
    for block in range(0, len(data), _CHUNK_BYTES):
        # This test is many times as fast as the search.
        while not data[max(block, end) : block + _CHUNK_BYTES].isascii():
            found = _CHARACTER.search(data, max(block, end))
            assert found is not None
            start, end = found.span()
            is_at_nul = b"\0" in data[max(0, start - 1) : end + 1]
            if not (is_at_nul or _CUT_CHARACTER.match(data, start)):
                yield found[0]


def _read_bytes(path: Path, limit: int | None) -> tuple[bytes, bool]:
    """Return the unpacked bytes, and whether their end is missing."""
    suffix = path.suffix.lower()
    expanded = max(EXPANDED_BYTES_FREE, EXPANSION_MAX * path.stat().st_size)
    bytes_max = sys.maxsize - 1 if limit is None else min(limit, expanded)
    if suffix == ".zip":
        with zipfile.ZipFile(path) as archive:
            if len(names := archive.namelist()) != 1:
                raise TableError(f"{path} has {len(names)} files: unpack the table first")
            _check_size(archive.getinfo(names[0]).file_size, bytes_max)
            return archive.read(names[0]), False
    if ".tar" in path.suffixes[-2:]:
        with tarfile.open(path) as bundle:
            if len(files := bundle.getmembers()) != 1 or not (file := bundle.extractfile(files[0])):
                raise TableError(f"{path} has {len(files)} entries: unpack the table first")
            _check_size(files[0].size, bytes_max)
            return file.read(), False
    data = path.read_bytes()
    return _Stream(data, suffix, bytes_max).unpack() if suffix in _STREAMS else (data, False)


def _check_size(size: int, bytes_max: int) -> None:
    if size > bytes_max:
        raise OverflowError(f"it unpacks to more than {bytes_max >> 20:,} MiB: unpack it first")


class _Stream:
    """A compressed file, of one member or of one for each flush."""

    def __init__(self, data: bytes, suffix: str, bytes_max: int) -> None:
        self._data, self._suffix, self._bytes_max, self._size = data, suffix, bytes_max, 0
        self._magic, self._unpacker = _STREAMS[suffix]

    def unpack(self) -> tuple[bytes, bool]:
        """Join the members, and tell whether the last is cut. A corrupt one gives nothing."""
        data, parts, start, is_cut = self._data, list[bytes](), 0, False
        while found := _NOT_NUL.search(data, start):
            parts.append(b"\0" * is_cut)
            start, end = found.start(), None
            with suppress(*_STREAM_ERRORS):
                part, end = self._member(start, len(data))
            if is_cut := end is None:
                # What follows a cut, zeros or the next member, would unpack to plausible nonsense.
                end = self._next_member(start)
                written = data[start:end].partition(_HOLE)[0].rstrip(b"\0")
                try:
                    part, _ = self._member(start, start + len(written))
                except _STREAM_ERRORS:
                    if not start:
                        raise
                    part = b""
            parts.append(part)
            start, self._size = end or len(data), self._size + len(part)
        return b"".join(parts), is_cut

    def _member(self, start: int, stop: int) -> tuple[bytes, int | None]:
        """Return what these bytes unpack to, and the member's end; None if it has none."""
        unpacker, chunks, room = self._unpacker(), [], self._bytes_max - self._size
        unbroken = 0
        for at in range(start, stop, _CHUNK_BYTES):
            end = min(stop, at + _CHUNK_BYTES)
            limit = () if self._suffix == ".zst" else (room + 1,)
            chunks.append(unpacker.decompress(self._data[at:end], *limit))
            room -= len(chunks[-1])
            _check_size(self._bytes_max - room, self._bytes_max)
            unbroken = 0 if _LINE_END.search(chunks[-1]) else unbroken + len(chunks[-1])
            if unbroken > LINE_BYTES_MAX:
                raise OverflowError(_LONG_LINE)
            if unpacker.eof:
                return b"".join(chunks), end - len(unpacker.unused_data)
        return b"".join(chunks), None

    def _next_member(self, start: int) -> int:
        while (start := self._data.find(self._magic, start + 1)) > 0:
            with suppress(*_STREAM_ERRORS):  # Compressed bytes may look like a start by chance.
                self._member(start, min(len(self._data), start + 32))
                return start
        return len(self._data)
