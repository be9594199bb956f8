"""Indexes and decodes the ``CompressedImage`` topics of an MCAP file, of ROS 2 or Foxglove.

A frame has its capture stamp or its log time, by the same rule as signals. The index says where
each image's bytes are, so reading them needs no schema. The images of one chunk are a run.
"""

import base64
import json
from array import array
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
from mcap.opcode import Opcode
from mcap.records import Channel, Schema
from numpy.typing import NDArray

from hetertrain._data.camera.clip import REPLACED, Clip, Decoded, Size, cause_of
from hetertrain._data.camera.levels import Levels
from hetertrain._data.logs import cache
from hetertrain._data.logs.formats.mcap_records import MESSAGE, blocks, decoder_of, stream_of
from hetertrain._data.logs.formats.mcap_stamps import capture_times, stamp_of
from hetertrain_core.base.errors import LogError

CHANNEL_ORDER = (
    "Its format says 'compressed rgb', and its colours are read as an image viewer shows them. "
    "ROS would swap red and blue, so check a frame."
)
_COLUMNS = 7
"""The log time, the block's offset, the record's place in it, the image's start and end, its
stamp, and the number of its format."""
_IN_JSON = (0, 0)


@dataclass(slots=True)
class _Topic:
    rows: array[int] = field(default_factory=lambda: array("q"))
    num_damaged: int = 0
    formats: dict[str, int] = field(default_factory=dict)


def clips_of(path: Path, name: str, indexes: cache.LogCache) -> list[Clip]:
    """Return a clip for each topic of compressed images; a file of signals alone has none.

    Raises:
        LogError: its only images are of another kind, or it is damaged before its first image.
    """
    facts, rows = indexes.get(path, _index)
    rest, clips = rows.view(np.int64).reshape(-1, _COLUMNS), []
    warnings = tuple(f"Some images may be left out, because {each}." for each in facts["problems"])
    for topic, (count, num_damaged, formats) in facts["topics"].items():
        own, rest = rest[:count], rest[count:]
        if count:
            from hetertrain._data.camera.images import decode_image  # Signals alone need no Pillow.

            times, doubts = capture_times(topic, own[:, 0] / 1e9, own[:, 5] / 1e9)
            doubts += warnings + (CHANNEL_ORDER,) * any("compressed rgb" in f for f in formats)
            decode, runs = partial(_decode, path, own, formats, decode_image), own[:, 1]
            clips.append(Clip(path, f"{name}:{topic}", times, runs, decode, num_damaged, doubts))
    if facts["topics"] and facts["problems"] and not clips:
        raise LogError(facts["problems"][0])
    return clips


def _index(path: Path) -> cache.Decoded:
    indexer = _Indexer()
    try:
        for offset, records in blocks(path):
            for place, (opcode, content) in enumerate(records):
                indexer.add(opcode, content, offset, place)
    except OSError:
        raise  # It may not last, so it is not cached.
    except Exception as error:  # The images before the damage stay readable.
        indexer.problems.add(cause_of(error))
    topics = indexer.topics
    counts = {
        name: (len(t.rows) // _COLUMNS, t.num_damaged, list(t.formats))
        for name, t in topics.items()
    }
    rows = np.frombuffer(b"".join(each.rows for each in topics.values()), np.float32)
    return {"topics": counts, "problems": sorted(indexer.problems)}, rows


class _Indexer:
    def __init__(self) -> None:
        self.topics: dict[str, _Topic] = {}
        self.problems: set[str] = set()
        self._schemas: dict[int, Schema] = {}
        self._channels: dict[int, tuple[_Topic, Callable[[bytes], Any]]] = {}

    def add(self, opcode: int | None, content: bytes, offset: int, place: int) -> None:
        if opcode == Opcode.MESSAGE:
            number, nanoseconds = MESSAGE.unpack_from(content)
            if number in self._channels:
                topic, decode = self._channels[number]
                try:
                    topic.rows.extend(
                        (nanoseconds, offset, place, *_describe(content, decode, topic))
                    )
                except Exception as error:  # Each decoder has its own kinds.
                    self.problems.add(cause_of(error))
                    topic.num_damaged += 1
        elif opcode == Opcode.SCHEMA:
            schema = Schema.read(stream_of(content))
            self._schemas[schema.id] = schema
        elif opcode == Opcode.CHANNEL:
            self._add_channel(Channel.read(stream_of(content)))
        elif opcode is None:
            self.problems.add("it is unfinished or truncated")

    def _add_channel(self, channel: Channel) -> None:
        schema = self._schemas.get(channel.schema_id)
        if schema and schema.name.endswith(("Image", "Video")):
            topic = self.topics.setdefault(channel.topic, _Topic())
            if schema.name.endswith("CompressedImage") and (decode := decoder_of(channel, schema)):
                self._channels[channel.id] = topic, decode
            else:
                kinds = "a CompressedImage in ROS 2, protobuf or JSON"
                self.problems.add(f"{channel.topic} is not recorded as {kinds}")


def _describe(content: bytes, decode: Callable[[bytes], Any], topic: _Topic) -> tuple[int, ...]:
    """Return an image's start and end in its record, its stamp, and the number of its format."""
    message = decode(content[MESSAGE.size :])
    if decode is json.loads:
        span, stated = _IN_JSON, message.get("format", "")
    else:
        start = content.index(data := bytes(message.data))
        span, stated = (start, start + len(data)), getattr(message, "format", "")
    number = topic.formats.setdefault(str(stated)[:80].lower(), len(topic.formats))
    return *span, stamp_of(message), number


def _decode(
    path: Path,
    index: NDArray[np.int64],
    formats: list[str],
    decode: Callable[..., Any],
    numbers: list[int],
    size: Size,
    levels: Levels,
) -> Decoded:
    records = list(next(blocks(path, int(index[numbers[0], 1])))[1])
    for number in numbers:
        nanoseconds, _, place, start, end, _, stated = index[number].tolist()
        _, content = records[place]
        if MESSAGE.unpack_from(content)[1] != nanoseconds:
            raise LogError(REPLACED)
        try:
            data = content[start:end]
            if (start, end) == _IN_JSON:
                data = base64.b64decode(json.loads(content[MESSAGE.size :])["data"])
            yield number, decode(data, size, levels, formats[stated])
        except Exception as error:  # Pillow raises all kinds for a damaged image.
            yield number, error
