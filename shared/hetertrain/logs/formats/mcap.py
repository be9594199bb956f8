"""MCAP logs with JSON, protobuf or ROS 2 messages, through the mcap libraries.

A signal is a numeric field, such as ``/imu.linear_acceleration.x``, at its message's log time.
Records are read in order and without the index, which an unfinished file lacks.
"""

from __future__ import annotations

import io
import json
import struct
import zlib
from collections.abc import Callable, Iterator
from contextlib import suppress
from importlib import import_module
from pathlib import Path
from typing import Any

import numpy as np
import zstandard
from mcap.data_stream import ReadDataStream
from mcap.opcode import Opcode
from mcap.records import Channel, Chunk, Schema

from hetertrain.errors import LogError
from hetertrain.logs.log import Log, Selection, check_expansion, check_size
from hetertrain.logs.mcap_topics import Subscriber, Topic

RECORD_BYTES_MAX = 256 << 20
_MAGIC = b"\x89MCAP0\r\n"
_RECORD, _MESSAGE = struct.Struct("<BQ"), struct.Struct("<H4xQ8x")
_DECODERS = {"protobuf": "mcap_protobuf.decoder", "cdr": "mcap_ros2.decoder"}


def read(path: Path, selection: Selection) -> Log:
    """Decode the complete messages. A cut chunk counts as one skipped row."""
    schemas: dict[int, Schema] = {}
    channels: dict[int, Subscriber | None] = {}
    topics: dict[str, Topic] = {}
    num_skipped = 0
    for row, (opcode, content) in enumerate(_records(path)):
        if opcode == Opcode.MESSAGE:
            number, nanoseconds = _MESSAGE.unpack_from(content)
            if (subscriber := channels[number]) and subscriber.is_needed:
                try:
                    subscriber.add(content[_MESSAGE.size :], nanoseconds / 1e9, row)
                except MemoryError:
                    raise
                except Exception:  # Each decoder has its own kinds.
                    num_skipped += 1
        elif opcode == Opcode.SCHEMA:
            schema = Schema.read(_stream(content))
            schemas[schema.id] = schema
        elif opcode == Opcode.CHANNEL:
            channel = Channel.read(_stream(content))
            topic = topics.setdefault(channel.topic, Topic(channel.topic, selection))
            decode = _decoder(channel, schemas.get(channel.schema_id))
            channels[channel.id] = Subscriber(topic, channel.id, decode) if decode else None
        num_skipped += opcode is None
        if not row & 0x3FFF:
            columns = (each for topic in topics.values() for each in topic.columns.values())
            check_size(num_samples=max(row, sum(len(each[0]) for each in columns)))
    assumptions: set[str] = set()
    signals = [signal for topic in topics.values() for signal in topic.signals(assumptions)]
    if not signals and not all(channels.values()):
        raise LogError("it has no numbers in JSON, or in protobuf or ROS 2 with a valid schema")
    num_invalid = sum(int(np.isnan(each.values).sum()) for each in signals)
    return Log(signals, num_skipped, num_invalid, tuple(sorted(assumptions)))


def _stream(content: bytes) -> ReadDataStream:
    return ReadDataStream(io.BytesIO(content))


def _decoder(channel: Channel, schema: Schema | None) -> Callable[[bytes], Any] | None:
    if channel.message_encoding == "json":
        return json.loads
    if module := _DECODERS.get(channel.message_encoding):
        factory = import_module(module).DecoderFactory()
        with suppress(Exception):  # One topic's unusable schema leaves the others readable.
            return factory.decoder_for(channel.message_encoding, schema)  # type: ignore[no-any-return]
    return None


def _records(path: Path) -> Iterator[tuple[int | None, bytes]]:
    """Yield the records of the data section, those in chunks too, and None for a cut one."""
    stored, expanded = path.stat().st_size, 0
    with path.open("rb") as file:
        if file.read(len(_MAGIC)) != _MAGIC:
            raise LogError("it does not begin with the header of an MCAP log")
        while any(head := file.read(_RECORD.size)):
            opcode, size = _RECORD.unpack(head.ljust(_RECORD.size, b"\xff"))
            if opcode in (Opcode.DATA_END, Opcode.FOOTER):
                return
            if size > stored - file.tell():
                yield None, b""
                return
            _check_record(size)
            content = file.read(size)
            # Before NUL bytes, a record that ends in one may never have been written to its end.
            is_cut = (content or head).endswith(b"\0") and file.peek(1).startswith(b"\0")
            if opcode != Opcode.CHUNK:
                yield None if is_cut else opcode, content
            elif (content := _expand(content, may_be_cut=is_cut)) == b"":
                yield None, b""
            else:
                check_expansion(file.tell(), expanded := expanded + len(content))
                yield from _chunk_records(content)
        if any(block.strip(b"\0") for block in iter(lambda: file.read(1 << 20), b"")):
            raise LogError("it has NUL bytes in the place of records")


def _check_record(size: int) -> None:
    if size > RECORD_BYTES_MAX:
        raise LogError(f"it has a record of more than {RECORD_BYTES_MAX >> 20} MiB")


def _expand(content: bytes, *, may_be_cut: bool) -> bytes:
    """Return a chunk's records, no more than it declares; nothing if it is cut."""
    chunk = Chunk.read(_stream(content))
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
