"""Reads the names of an ONNX file's inputs, outputs and operators, without loading the model."""

import mmap
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import BinaryIO

_GRAPH, INPUTS, OUTPUTS, _NAME = 7, 11, 12, 1
"""Numbers of fields in onnx.proto: of ModelProto, twice of GraphProto, and of ValueInfoProto."""
_OPERATOR = 4
"""The number of a NodeProto's type."""
_VARINT, _BYTES = 0, 2
"""The only wire types of Protocol Buffers that the first three messages have."""


def graph_names(path: Path, kind: int) -> list[str]:
    """Return the names of the ``INPUTS`` or ``OUTPUTS``; none if the file is unreadable."""
    try:
        with path.open("rb") as file:
            return [
                file.read(name_bytes).decode()
                for graph_bytes in _fields(file, path.stat().st_size, _GRAPH)
                for tensor_bytes in _fields(file, graph_bytes, kind)
                for name_bytes in _fields(file, tensor_bytes, _NAME)
            ]
    except OSError, ValueError:
        return []


def has_operator(path: Path, names: Iterable[str]) -> bool:
    """Tell whether a file has one of some operators, also in a branch, a loop or a function."""
    fields = (bytes([8 * _OPERATOR + _BYTES, len(name)]) + name.encode() for name in names)
    try:
        with path.open("rb") as file, mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as data:
            return any(data.find(each) >= 0 for each in fields)
    except OSError, ValueError:
        return False


def _fields(file: BinaryIO, size_bytes: int, wanted: int) -> Iterator[int]:
    """Move to each field with a number in the message that begins here, and yield its size."""
    end = file.tell() + size_bytes
    while file.tell() < end:
        (number, kind), value = divmod(_varint(file), 8), _varint(file)
        after = file.tell() + value * (kind == _BYTES)
        if not number or kind not in (_VARINT, _BYTES) or after > end:
            raise ValueError("the file is damaged")
        if (number, kind) == (wanted, _BYTES):
            yield value
        file.seek(after)


def _varint(file: BinaryIO) -> int:
    value = 0
    for shift in range(0, 70, 7):
        (byte,) = file.read(1)
        value |= (byte & 0x7F) << shift
        if byte < 0x80:
            break
    return value
