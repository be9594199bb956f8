"""Writes logs with each format's own library, for ``bench data`` and for tests."""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping, Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import can
import numpy as np

START = 1_700_000_000.0
Table = Mapping[str, Any]
"""Arrays of one length, by name; ``time`` is in seconds from ``START``."""


def write_frames(path: Path, frames: Iterable[can.Message]) -> Path:
    """Write CAN frames as MDF4, candump, ASC or BLF, as the suffix says."""
    if path.suffix == ".mf4":
        return _write_mdf_frames(path, list(frames))
    with can.Logger(path) as logger:
        for frame in frames:
            logger.on_message_received(frame)
    return path


def _write_mdf_frames(path: Path, frames: Sequence[can.Message]) -> Path:
    """python-can's writer would add them one by one, for minutes."""
    from asammdf import Signal, Source
    from asammdf.blocks import v4_constants

    width = max(len(frame.data) for frame in frames)
    fields = [("BusChannel", "u1"), ("ID", "<u4"), ("IDE", "u1"), ("DataLength", "u1")]
    kinds = [(f"CAN_DataFrame.{n}", kind) for n, kind in (*fields, ("DataBytes", f"({width},)u1"))]
    records = [
        (
            *(int(str(each.channel)) + 1, each.arbitration_id, each.is_extended_id, len(each.data)),
            list(each.data.ljust(width, b"\0")),
        )
        for each in frames
    ]
    times = np.array([frame.timestamp - START for frame in frames])
    bus = Source("CAN", "CAN", "", v4_constants.SOURCE_BUS, v4_constants.BUS_TYPE_CAN)
    signal = Signal(np.array(records, kinds), times, name="CAN_DataFrame", source=bus)
    return write_mdf(path, [[signal]])


def write_mdf(path: Path, groups: Iterable[Sequence[Any]]) -> Path:
    """Write groups of asammdf's signals, whose times count from ``START``."""
    from asammdf import MDF

    with MDF(version="4.10") as mdf:
        mdf.start_time = datetime.fromtimestamp(START, UTC)
        for signals in groups:
            mdf.append(list(signals), acq_source=signals[0].source)
        mdf.save(path, overwrite=True)
    return path


def write_mcap(path: Path, topics: Mapping[str, Table], encoding: str, **options: Any) -> Path:
    """Write a message for each row of each topic: ``json``, ``protobuf`` or ``cdr`` (ROS 2)."""
    from mcap.writer import Writer

    with path.open("wb") as file:
        writer, rows = Writer(file, **options), []
        writer.start()
        for topic, table in topics.items():
            names = [name for name in table if name != "time"]
            schema, encode = _ENCODERS[encoding](names)
            channel = writer.register_channel(topic, encoding, writer.register_schema(*schema))
            for time, *values in zip(*(table[n].tolist() for n in ("time", *names)), strict=True):
                rows.append((time, channel, encode(dict(zip(names, values, strict=True)))))
        for time, channel, data in sorted(rows):
            nanoseconds = int(START) * 10**9 + round(time * 1e9)
            writer.add_message(channel, nanoseconds, data, nanoseconds)
        writer.finish()  # type: ignore[no-untyped-call]
    return path


def _json(_names: list[str]) -> tuple[tuple[str, str, bytes], Any]:
    return ("Row", "jsonschema", b"{}"), lambda row: json.dumps(row).encode()


def _protobuf(names: list[str]) -> tuple[tuple[str, str, bytes], Any]:
    from google.protobuf import descriptor_pb2, message_factory  # type: ignore[import-untyped]

    files = descriptor_pb2.FileDescriptorSet()
    message = files.file.add(name="row.proto", syntax="proto3").message_type.add(name="Row")
    for number, name in enumerate(names, 1):
        message.field.add(name=name, number=number, type="TYPE_DOUBLE")
    kind = message_factory.GetMessages(files.file)["Row"]
    return ("Row", "protobuf", files.SerializeToString()), lambda r: kind(**r).SerializeToString()


def _ros2(names: list[str]) -> tuple[tuple[str, str, bytes], Any]:
    header, text = b"\0\1\0\0", "\n".join(f"float64 {name}" for name in names)
    schema = ("bench/Row", "ros2msg", text.encode())
    return schema, lambda row: header + np.array(list(row.values()), "<f8").tobytes()


_ENCODERS = {"json": _json, "protobuf": _protobuf, "cdr": _ros2}
