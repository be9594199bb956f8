"""The process that runs a shadow's graph: ``python shadow_process.py GRAPH SECONDS``.

Its standard input is a socket to the application, which carries msgpack. The process sends None
once it has its libraries, then the graph's interface, and then the outputs for each dict of inputs
(none if the graph fails). A string says why it ends. It imports nothing of this package, which
would double its memory.
"""

from __future__ import annotations

import os
import signal
import sys
from contextlib import suppress
from pathlib import Path
from typing import Any, BinaryIO

import msgpack

NICENESS, LENGTH_BYTES = 10, 8
Tensors = dict[str, tuple[str, tuple[int | None, ...]]]
"""By name, the ONNX element type and the shape, with None for a dynamic axis."""


def encode(message: object) -> bytes:
    """Encode plain values and NumPy arrays."""
    return bytes(msgpack.packb(message, default=_encode_array))


def decode(content: bytes) -> Any:
    """Undo ``encode``; raises ``ValueError`` or ``TypeError`` if the bytes are damaged."""
    return msgpack.unpackb(content, ext_hook=_decode_array, strict_map_key=False)


def _encode_array(array: Any) -> Any:
    array = array.astype(str) if array.dtype.hasobject else array
    return msgpack.ExtType(0, msgpack.packb((array.dtype.str, array.shape, array.tobytes())))


def _decode_array(_code: int, content: bytes) -> Any:
    import numpy as np

    dtype, shape, values = msgpack.unpackb(content)
    return np.frombuffer(values, dtype).reshape(shape).copy()


def framed(message: object) -> bytes:
    """Encode a message for ``receive``."""
    return len(content := encode(message)).to_bytes(LENGTH_BYTES) + content


def receive(stream: BinaryIO) -> Any:
    """Read one message; raises ``ValueError`` if the stream has ended."""
    return decode(stream.read(int.from_bytes(stream.read(LENGTH_BYTES))))


def describe(session: Any) -> list[Tensors]:
    """Return the inputs and the outputs of an onnxruntime session."""
    return [
        {
            each.name: (
                each.type.removeprefix("tensor(").removesuffix(")"),
                tuple(size if isinstance(size, int) else None for size in each.shape),
            )
            for each in tensors
        }
        for tensors in (session.get_inputs(), session.get_outputs())
    ]


def main(graph: str, seconds_max: int) -> None:
    """Answer until the input ends. The process dies if one answer takes over ``seconds_max``."""
    os.nice(NICENESS - min(os.nice(0), 0))
    with suppress(OSError):  # If memory runs out, the kernel should end this process first.
        Path("/proc/self/oom_score_adj").write_text("1000")
    signal.alarm(seconds_max)  # It also ends a process whose application was killed.
    import numpy as np  # noqa: F401  # Its absence is not the model's fault.
    import onnxruntime

    options = onnxruntime.SessionOptions()
    options.intra_op_num_threads, options.log_severity_level = 1, 4
    _send(None)
    session = onnxruntime.InferenceSession(graph, options, ["CPUExecutionProvider"])
    answer: object = describe(session)
    while True:
        signal.alarm(0)
        _send(answer)
        feed, answer = receive(sys.stdin.buffer), []
        signal.alarm(seconds_max)
        with suppress(Exception):  # onnxruntime's errors have no common base.
            answer = session.run(None, feed)


def _send(message: object) -> None:
    content = memoryview(framed(message))
    while content:
        content = content[os.write(0, content) :]


if __name__ == "__main__":
    try:
        main(sys.argv[1], int(sys.argv[2]))
    except Exception as error:
        _send(f"{type(error).__name__}: {error}"[:300])
