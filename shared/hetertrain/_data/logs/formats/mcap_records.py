"""Reads an MCAP file's records in order and without the index, which an unfinished file lacks."""

import io
import json
import struct
import zlib
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from importlib import import_module
from pathlib import Path
from typing import Any

import zstandard
from mcap.data_stream import ReadDataStream
from mcap.opcode import Opcode
from mcap.records import Channel, Chunk, Schema

from hetertrain._data.logs.log import check_expansion
from hetertrain_core.base.errors import LogError

RECORD_BYTES_MAX = 256 << 20
MESSAGE = struct.Struct("<H4xQ8x")
"""The head of a message: its channel, and its log time in nanoseconds."""
_MAGIC = b"\x89MCAP0\r\n"
_RECORD = struct.Struct("<BQ")
_DECODERS = {"protobuf": "mcap_protobuf.decoder", "cdr": "mcap_ros2.decoder"}

Record = tuple[int | None, bytes]
"""An opcode, which is None for a record that is cut off, and the content."""


def stream_of(content: bytes) -> ReadDataStream:
    """Wrap a record's content for the library's readers."""
    return ReadDataStream(io.BytesIO(content))


def decoder_of(channel: Channel, schema: Schema | None) -> Callable[[bytes], Any] | None:
    """Return the function that decodes a channel's messages, or None if there is none."""
    if channel.message_encoding == "json":
        return json.loads
    if module := _DECODERS.get(channel.message_encoding):
        factory = import_module(module).DecoderFactory()
        with suppress(Exception):  # One topic's unusable schema leaves the others readable.
            return factory.decoder_for(channel.message_encoding, schema)  # type: ignore[no-any-return]
    return None


def blocks(path: Path, start: int = len(_MAGIC)) -> Iterator[tuple[int, Iterable[Record]]]:
    """Yield the offset and the records of each chunk or single record, from the offset ``start``.

    Raises:
        LogError: the file is damaged, or a record is too large.
    """
    stored, expanded = path.stat().st_size, 0
    with path.open("rb") as file:
        if file.read(len(_MAGIC)) != _MAGIC:
            raise LogError("it does not begin with the header of an MCAP log")
        offset = file.seek(start)
        while any(head := file.read(_RECORD.size)):
            opcode, size = _RECORD.unpack(head.ljust(_RECORD.size, b"\xff"))
            if opcode in (Opcode.DATA_END, Opcode.FOOTER):
                return
            if size > stored - file.tell():
                yield offset, [(None, b"")]
                return
            _check_record(size)
            content = file.read(size)
            # Before NUL bytes, a record that ends in one may never have been written to its end.
            is_cut = (content or head).endswith(b"\0") and file.peek(1).startswith(b"\0")
            if opcode != Opcode.CHUNK:
                yield offset, [(None if is_cut else opcode, content)]
            elif (content := _expand(content, may_be_cut=is_cut)) == b"":
                yield offset, [(None, b"")]
            else:
                check_expansion(file.tell(), expanded := expanded + len(content))
                yield offset, _chunk_records(content)
            offset += _RECORD.size + size
        if any(block.strip(b"\0") for block in iter(lambda: file.read(1 << 20), b"")):
            raise LogError("it has NUL bytes in the place of records")


def _check_record(size: int) -> None:
    if size > RECORD_BYTES_MAX:
        raise LogError(f"it has a record of more than {RECORD_BYTES_MAX >> 20} MiB")


def _expand(content: bytes, *, may_be_cut: bool) -> bytes:
    """Return a chunk's records, no more than it declares; nothing if it is cut."""
    chunk = Chunk.read(stream_of(content))
    data, size = chunk.data, chunk.uncompressed_size
    _check_record(size)
    with suppress(zstandard.ZstdError, RuntimeError):
        if chunk.compression == "zstd":
            data = zstandard.ZstdDecompressor().stream_reader(data).read(size)
        elif chunk.compression == "lz4":
            data = import_module("lz4.frame").LZ4FrameDecompressor().decompress(data, size)
        is_verified = chunk.uncompressed_crc == zlib.crc32(data)
        if len(data) == size and (is_verified or not (chunk.uncompressed_crc or may_be_cut)):
            return bytes(data)
    if not may_be_cut:
        raise LogError("one of its chunks is damaged")
    return b""


def _chunk_records(content: bytes) -> Iterator[tuple[int, bytes]]:
    end = 0
    while end < len(content):
        opcode, size = _RECORD.unpack_from(content, end)
        start, end = end + _RECORD.size, end + _RECORD.size + size
        if not opcode or end > len(content):
            raise LogError("one of its chunks is damaged")
        yield opcode, content[start:end]
