"""A table's bytes, unpacked and checked. Wherever bytes were lost, the result has a NUL."""

import bz2
import codecs
import errno
import io
import lzma
import os
import re
import sys
import tarfile
import zipfile
import zlib
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from itertools import islice
from pathlib import Path
from statistics import mode
from typing import Any, BinaryIO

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
_LINE_ENDS = b"\r\n\0"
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
    """A file's text."""

    utf8: bytes
    """Without a byte order mark."""
    encoding: str
    """Of the file."""
    has_mark: bool
    """Whether the file starts with UTF-8's byte order mark."""

    def __len__(self) -> int:
        return len(self.utf8)

    def open(self, start: int = 0) -> BinaryIO:
        """Return the UTF-8 from an offset on."""
        stream = io.BytesIO(self.utf8)
        stream.seek(start)
        return stream

    def has(self, byte: bytes, end: int | None = None) -> bool:
        """Tell whether a byte occurs before an offset."""
        return self.utf8.find(byte, 0, end) >= 0

    def may_have(self, character: str) -> bool:
        """Tell whether a character occurs."""
        return character.encode() in self.utf8


@dataclass(frozen=True, slots=True)
class PlainFile:
    """In place of ``FileText``: a file of UTF-8 without a NUL, up to the size at which it was
    checked. It is read from the disk as needed.
    """

    path: Path
    inode: int
    start: int
    """After the byte order mark."""
    end: int
    has_comma: bool
    encoding = "utf-8"

    @property
    def has_mark(self) -> bool:
        """As in ``FileText``."""
        return self.start > 0

    def __len__(self) -> int:
        return self.end - self.start

    def open(self, start: int = 0) -> BinaryIO:
        """As in ``FileText``; reading raises ``OSError`` as ``check`` does."""
        return io.BufferedReader(_Range(self, self.start + start), _CHUNK_BYTES)

    def has(self, byte: bytes, _end: int | None = None) -> bool:
        """As in ``FileText``, but only for a comma or a NUL."""
        return byte == b"," and self.has_comma

    def may_have(self, _character: str) -> bool:
        """As in ``FileText``; finding out would cost a pass over the file."""
        return True

    def check(self) -> None:
        """Raise ``OSError`` if the file was replaced or truncated; it may have grown."""
        if (found := self.path.stat()).st_ino != self.inode or found.st_size < self.end:
            raise OSError(errno.ESTALE, "it was replaced while it was read")


class _Range(io.RawIOBase):
    """Holds no descriptor, since samples of rows are never read to their end."""

    def __init__(self, file: PlainFile, start: int) -> None:
        self._file, self._at = file, start

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        with self._file.path.open("rb", buffering=0) as file:
            file.seek(self._at)
            size = file.readinto(memoryview(buffer)[: self._file.end - self._at]) or 0
        self._file.check()
        self._at += size
        return size


def plain_file(path: Path) -> PlainFile | None:
    """Return a large file that needs no unpacking, decoding or repair; None for any other."""
    if {path.suffix.lower(), *path.suffixes[-2:]} & {".zip", ".tar", *_STREAMS}:
        return None
    with suppress(OSError, UnicodeError), path.open("rb", buffering=0) as file:
        if (found := os.fstat(file.fileno())).st_size <= IN_MEMORY_BYTES_MAX:
            return None
        start = len(codecs.BOM_UTF8) * (file.read(3) == codecs.BOM_UTF8)
        decoder, end, has_comma = codecs.getincrementaldecoder("utf-8")(), file.seek(0), False
        while block := file.read(1 << 16):
            if b"\0" in block:
                return None
            if not block.isascii() or decoder.getstate()[0]:
                decoder.decode(block)
            end, has_comma = end + len(block), has_comma or b"," in block
        decoder.decode(b"", final=True)
        return PlainFile(path, found.st_ino, start, end, has_comma)
    return None


def read_content(path: Path, bytes_max: int | None) -> FileText:
    """Read a file that may still be written, or was cut short by a power failure.

    Raises:
        TableError: it is unreadable, no text, or unpacks beyond ``bytes_max`` or ``EXPANSION_MAX``;
            with ``bytes_max`` None, neither limit holds.
    """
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
    return FileText(utf8 + b"\0" * is_cut, encoding, data.startswith(codecs.BOM_UTF8))


def check_lines(path: Path, content: FileText | PlainFile) -> None:
    """Raise ``TableError`` if a line is too long. This reads little of a file with short ones."""
    start = 0
    while (stop := start + LINE_BYTES_MAX + 1) <= len(content):
        for first in (stop - _CHUNK_BYTES, start):
            if (end := max(map(content.open(first).read(stop - first).rfind, _LINE_ENDS))) >= 0:
                break
        else:
            raise TableError(f"cannot read the table {path}: {_LONG_LINE}")
        start = first + end + 1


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
            has_end = any(each in chunks[-1] for each in _LINE_ENDS)
            unbroken = 0 if has_end else unbroken + len(chunks[-1])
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
