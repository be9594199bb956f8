"""MCAP logs with JSON, protobuf or ROS 2 messages, through the mcap libraries.

A signal is a numeric field, such as ``/imu.linear_acceleration.x``. Its time is its message's
capture stamp if that is plausible, and otherwise the log time.
"""

from itertools import chain
from pathlib import Path

import numpy as np
from mcap.opcode import Opcode
from mcap.records import Channel, Schema

from hetertrain._data.logs.formats.mcap_records import MESSAGE, blocks, decoder_of, stream_of
from hetertrain._data.logs.formats.mcap_topics import Subscriber, Topic
from hetertrain._data.logs.log import Log, SignalSelection, check_size
from hetertrain_core.base.errors import LogError


def read(path: Path, selection: SignalSelection) -> Log:
    """Decode the complete messages. A cut chunk counts as one skipped row."""
    schemas: dict[int, Schema] = {}
    channels: dict[int, Subscriber | None] = {}
    topics: dict[str, Topic] = {}
    num_skipped = 0
    records = chain.from_iterable(each for _, each in blocks(path))
    for row, (opcode, content) in enumerate(records):
        if opcode == Opcode.MESSAGE:
            number, nanoseconds = MESSAGE.unpack_from(content)
            if (subscriber := channels[number]) and subscriber.is_needed:
                try:
                    subscriber.add(content[MESSAGE.size :], nanoseconds / 1e9, row)
                except MemoryError:
                    raise
                except Exception:  # Each decoder has its own kinds.
                    num_skipped += 1
        elif opcode == Opcode.SCHEMA:
            schema = Schema.read(stream_of(content))
            schemas[schema.id] = schema
        elif opcode == Opcode.CHANNEL:
            channel = Channel.read(stream_of(content))
            topic = topics.setdefault(channel.topic, Topic(channel.topic, selection))
            decode = decoder_of(channel, schemas.get(channel.schema_id))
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
    warnings = tuple(sorted(each for topic in topics.values() for each in topic.warnings))
    return Log(
        signals, num_skipped, num_invalid, (*sorted(assumptions), *warnings), warnings=warnings
    )
