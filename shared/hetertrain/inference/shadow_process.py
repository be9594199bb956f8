"""The process that runs a shadow's graph: ``python shadow_process.py GRAPH ROWS SIGNALS SECONDS``.

It reads float32 windows from its input, and answers each with a line that has the first output, or
``nan``. It imports nothing of this package, which would double its memory.
"""

from __future__ import annotations

import math
import os
import signal
import sys
from contextlib import suppress
from pathlib import Path

NICENESS = 10


def main(graph: str, rows: int, signals: int, seconds_max: int) -> None:
    """Answer windows until the input ends. The process dies if one takes over ``seconds_max``."""
    os.nice(NICENESS)
    with suppress(OSError):  # If memory runs out, the kernel should end this process first.
        Path("/proc/self/oom_score_adj").write_text("1000")
    signal.alarm(seconds_max)  # It also ends a process whose application was killed.
    import numpy as np
    import onnxruntime

    options = onnxruntime.SessionOptions()
    options.intra_op_num_threads, options.log_severity_level = 1, 4
    session = onnxruntime.InferenceSession(graph, options, ["CPUExecutionProvider"])
    name, size_bytes = session.get_inputs()[0].name, 4 * rows * signals
    signal.alarm(0)
    while len(content := sys.stdin.buffer.read(size_bytes)) == size_bytes:
        signal.alarm(seconds_max)
        value, window = math.nan, np.frombuffer(content, np.float32).reshape(1, rows, signals)
        with suppress(Exception):  # onnxruntime's errors have no common base.
            outputs = session.run(None, {name: window})
            if all(np.isfinite(each).all() for each in outputs):
                value = float(outputs[0].item())
        signal.alarm(0)
        os.write(1, f"{value!r}\n".encode())


if __name__ == "__main__":
    try:
        main(sys.argv[1], *map(int, sys.argv[2:]))
    except Exception as error:  # The application logs a line that is no number.
        os.write(1, f"{' '.join(str(error).split())[:300]}\n".encode())
