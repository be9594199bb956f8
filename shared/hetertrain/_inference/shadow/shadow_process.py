"""The process that runs a shadow's graph: ``python shadow_process.py GRAPH LIMITS RUNTIME [FD]``.

Its standard input is a socket to the application. The process sends None once it has its libraries
and providers, then the graph's interface, and then the outputs for each dict of inputs (none if the
graph fails). A string says why it ends. It imports nothing of this package, which would double its
memory. ``LIMITS`` is the seconds for loading and for an answer, with a comma between them.
``RUNTIME`` is the providers and threads, encoded, in hex. ``FD`` is the descriptor of the memory
that the application shares with it.

A message is the length of its head, the head in msgpack, and then the values of each array. The
head has only an array's dtype and shape, so that nothing but the kernel copies the values. For an
input that lies in the shared memory, it also has the offset, and no values follow.
"""

import math
import mmap
import operator
import os
import re
import signal
import socket
import sys
from collections.abc import Sequence
from contextlib import suppress
from io import BufferedIOBase
from pathlib import Path
from typing import Any

import msgpack

NICENESS, LENGTH_BYTES = 10, 8
HEAD_BYTES_MAX, AXES_MAX = 1 << 26, 64
JOINED_BYTES_MAX = 1 << 16
"""A smaller message is sent in one piece, since a copy costs less than waking the reader twice."""
_DTYPE = re.compile(r"[<>|][biufcU][1-9]\d{0,7}")
"""Numbers and text. The bytes of an array of objects would be taken for addresses."""
Tensors = dict[str, tuple[str, tuple[int | None, ...]]]
"""By name, the ONNX element type and the shape, with None for a dynamic axis."""
Providers = Sequence[tuple[str, dict[str, str]]]
CPU = "CPUExecutionProvider"
_TRIAL_GRAPH = bytes.fromhex(
    "08083a350a0e0a0178120179220452656c753a001201675a0f0a0178120a0a0808011204"
    "0a020801620f0a0179120a0a08080112040a02080142040a001011"
)
"""The ONNX model ``g (float[1] x) => (float[1] y) { y = Relu(x) }``."""


def encode(message: object) -> bytes:
    """Encode plain values and NumPy arrays."""
    return bytes(msgpack.packb(message, default=_encode_array))


def decode(content: bytes) -> Any:
    """Undo ``encode``; raises ``ValueError`` or ``TypeError`` if the bytes are damaged."""
    return msgpack.unpackb(content, ext_hook=_decode_array, strict_map_key=False)


def _encode_array(array: Any) -> Any:
    array = _without_objects(array)
    return msgpack.ExtType(0, msgpack.packb((array.dtype.str, array.shape, array.tobytes())))


def _decode_array(_code: int, content: bytes) -> Any:
    import numpy as np

    dtype, shape, values = msgpack.unpackb(content)
    return np.frombuffer(values, dtype).reshape(shape).copy()


def _without_objects(array: Any) -> Any:
    return array.astype(str) if array.dtype.hasobject else array


def send(link: socket.socket, message: object, shared: Any = None) -> None:
    """Send plain values and NumPy arrays; ``shared`` is an array over the receiver's mapping."""
    buffers = []

    def announce(array: Any) -> Any:
        array = _without_objects(array)
        described = [array.dtype.str, array.shape]
        may_be_shared = shared is not None and array.nbytes > JOINED_BYTES_MAX
        offset = array.ctypes.data - shared.ctypes.data if may_be_shared else -1
        if offset >= 0 and offset < shared.nbytes and array.flags.c_contiguous:
            described.append(offset)
        else:
            buffers.append(array.ravel().view("u1"))
        return msgpack.ExtType(0, msgpack.packb(described))

    head = msgpack.packb(message, default=announce)
    parts = [len(head).to_bytes(LENGTH_BYTES) + head, *buffers]
    is_small = sum(map(len, parts)) <= JOINED_BYTES_MAX
    for part in [b"".join(parts)] if is_small else filter(len, parts):
        link.sendall(part, getattr(socket, "MSG_NOSIGNAL", 0))


def receive(stream: BufferedIOBase, bytes_max: int = sys.maxsize, shared: Any = None) -> Any:
    """Read one message of ``send``. An array arrives in its own memory, or lies in ``shared``.

    Raises:
        EOFError: the stream has ended.
        ValueError, TypeError: the message is damaged, or its arrays exceed ``bytes_max`` together.
    """
    import numpy as np

    arrays = []

    def allocate(_code: int, content: bytes) -> Any:
        nonlocal bytes_max
        dtype, shape, *offset = msgpack.unpackb(content)
        if not _DTYPE.fullmatch(dtype) or len(shape) > AXES_MAX:
            raise ValueError("an array has an unknown type")
        if offset and shared is not None:
            return np.ndarray(shape, dtype, shared, *offset)
        bytes_max -= np.dtype(dtype).itemsize * math.prod(map(operator.index, shape))
        if bytes_max < 0:
            raise ValueError("its arrays are too large")
        arrays.append(np.empty(shape, dtype))
        return arrays[-1]

    if (length := int.from_bytes(_fill(bytearray(LENGTH_BYTES), stream))) > HEAD_BYTES_MAX:
        raise ValueError("its head is too large")
    head = _fill(bytearray(length), stream)
    message = msgpack.unpackb(head, ext_hook=allocate, strict_map_key=False)
    for array in arrays:
        _fill(array.ravel().view("u1"), stream)
    return message


def _fill(buffer: Any, stream: BufferedIOBase) -> Any:
    """Read as many bytes as a one-dimensional buffer holds, and return it."""
    if stream.readinto(buffer) != len(buffer):
        raise EOFError
    return buffer


def describe(session: Any) -> list[Any]:
    """Return the inputs and the outputs of an onnxruntime session as ``Tensors``, and by output the
    name of each dynamic first axis that is not declared as the batch axis.
    """
    batches = {"batch", *(axis for each in session.get_inputs() for axis in each.shape[:1] if axis)}
    firsts = {each.name: next(iter(each.shape), None) for each in session.get_outputs()}
    axes = {n: a or "" for n, a in firsts.items() if not (isinstance(a, int) or a in batches)}
    described = [
        {
            each.name: (
                each.type.removeprefix("tensor(").removesuffix(")"),
                tuple(size if isinstance(size, int) else None for size in each.shape),
            )
            for each in tensors
        }
        for tensors in (session.get_inputs(), session.get_outputs())
    ]
    return [*described, axes]


def open_session(graph: Path | str | bytes, providers: Providers, threads: int) -> Any:
    """Load a graph. This raises an error where onnxruntime would fall back to other providers."""
    import onnxruntime

    options = onnxruntime.SessionOptions()
    options.intra_op_num_threads = threads
    # Idle threads of a pool would spin between predictions.
    options.add_session_config_entry("session.intra_op.allow_spinning", "0")
    options.log_severity_level = 4  # Errors reach the application as a status.
    chosen = [(name, given) if given else name for name, given in providers]
    session = onnxruntime.InferenceSession(graph, options, chosen, enable_fallback=0)
    session.disable_fallback()  # Older versions ignore the argument.
    if missing := dict(providers).keys() - session.get_providers():
        raise RuntimeError(f"{min(missing)} did not start: check its libraries and options")
    return session


def try_providers(providers: Providers) -> None:
    """Raise an error if a provider cannot start here, which would be no model's fault."""
    if dict(providers).keys() != {CPU}:
        open_session(_TRIAL_GRAPH, providers, 1)


def main(link: socket.socket, graph: str, limits: str, runtime: str, descriptor: str = "") -> None:
    """Answer until the input ends. The process dies if loading or an answer exceeds its limit."""
    load_seconds, seconds_max = map(int, limits.split(","))
    providers, threads = decode(bytes.fromhex(runtime))
    shared = mmap.mmap(int(descriptor), 0, access=mmap.ACCESS_READ) if descriptor else None
    os.nice(NICENESS - min(os.nice(0), 0))
    with suppress(OSError):  # If memory runs out, the kernel should end this process first.
        Path("/proc/self/oom_score_adj").write_text("1000")
    signal.alarm(load_seconds)  # It also ends a process whose application was killed.
    import numpy as np  # noqa: F401  # Its absence is not the model's fault.
    import onnxruntime

    if any(word in name.lower() for name, _ in providers for word in ("cuda", "tensorrt")):
        with suppress(Exception):  # Versions before 1.21 lack it. The providers are tried below.
            onnxruntime.preload_dlls()  # It finds the libraries that pip has installed.

    # A stream is given as an address, which is valid only in the application's process.
    providers = [
        (name, {key: value for key, value in given.items() if "user_compute_stream" not in key})
        for name, given in providers
    ]
    try_providers(providers)
    send(link, None)
    session = open_session(graph, providers, threads)
    answer: object = describe(session)
    feeds = link.makefile("rb")
    while True:
        signal.alarm(0)
        send(link, answer)
        answer = []  # The next outputs can take its memory.
        feed = receive(feeds, shared=shared)
        signal.alarm(seconds_max)
        with suppress(Exception):  # onnxruntime's errors have no common base.
            answer = session.run(None, feed)


if __name__ == "__main__":
    application = socket.socket(fileno=0)
    try:
        main(application, *sys.argv[1:])
    except Exception as error:
        send(application, f"{type(error).__name__}: {error}"[:300])
