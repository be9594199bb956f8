"""The process that runs a shadow's graph: ``python shadow_process.py GRAPH LIMITS RUNTIME``.

Its standard input is a socket to the application, which carries msgpack. The process sends None
once it has its libraries and providers, then the graph's interface, and then the outputs for each
dict of inputs (none if the graph fails). A string says why it ends. It imports nothing of this
package, which would double its memory. ``LIMITS`` is the seconds for loading and for an answer,
with a comma between them. ``RUNTIME`` is the providers and threads, encoded, in hex.
"""

from __future__ import annotations

import os
import signal
import sys
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, BinaryIO

import msgpack

NICENESS, LENGTH_BYTES = 10, 8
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


def main(graph: str, limits: str, providers: Providers, threads: int) -> None:
    """Answer until the input ends. The process dies if loading or an answer exceeds its limit."""
    load_seconds, seconds_max = map(int, limits.split(","))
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
    _send(None)
    session = open_session(graph, providers, threads)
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
        main(sys.argv[1], sys.argv[2], *decode(bytes.fromhex(sys.argv[3])))
    except Exception as error:
        _send(f"{type(error).__name__}: {error}"[:300])
