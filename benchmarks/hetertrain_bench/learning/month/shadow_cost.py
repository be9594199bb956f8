"""What does a shadow cost an application? A part of ``bench month``.

A model predicts at a fixed rate, first alone and then with a copy of itself as its shadow. The
copy's *own* cost is what it takes inside the application's process.
"""

from __future__ import annotations

import json
import time
from pathlib import Path

import numpy as np

from hetertrain._export import GRAPH
from hetertrain._inference.graph.interface import Arrays
from hetertrain._inference.graph.model import ActiveModel, GraphModel
from hetertrain._inference.model_runner import ModelRunner
from hetertrain._inference.released import CURRENT, MANIFEST
from hetertrain_bench.harness import Bench, Results, Target, missed
from hetertrain_core.protocol.signals.declaration import SignalInput
from hetertrain_core.protocol.signals.declaration import Target as Truth
from hetertrain_core.releases.release import SHADOW

WIDTHS = {"45 MB": 3150, "0.3 MB": 120}
DECLARED = SignalInput(
    signals=tuple("abcdefgh"), units=("",) * 8, rate=10, window=50, target=Truth(signal="y")
)
SECONDS, QUICK_SECONDS, WARM_SECONDS = 60, 2, 3
TARGETS = {"time_ratio": Target(at_most=1.1), "memory_ratio": Target(at_most=1.1)}


def run(bench: Bench) -> Results:
    """Return a row for each model under ``shadow_cost``, and missed targets under ``failures``."""
    rows, seconds = [], bench.choose(SECONDS, QUICK_SECONDS)
    for name, width in bench.choose(WIDTHS, dict(list(WIDTHS.items())[-1:])).items():
        folder = bench.new_directory() / "release"
        _write_graph(folder, width)
        (found,) = bench.run_all(measure, [(folder, seconds)])  # One at a time, in a new process.
        rows.append({"model": name} | found)
        (folder / GRAPH).unlink()
    judged = [] if bench.is_quick else rows
    failures = [
        each for row in judged for each in missed(row, TARGETS, f"shadow of {row['model']}")
    ]
    return {"shadow_cost": rows, "failures": failures}


def measure(folder: Path, seconds: int) -> Results:
    """Compare the time and memory of a shadow with the model's own; a folder has its graph."""
    (other := folder.with_name("other")).mkdir()
    (other / GRAPH).symlink_to(folder.absolute() / GRAPH)
    for each in (folder, other):
        (each / MANIFEST).write_text(json.dumps({"version": 0}))
    folder.with_name(CURRENT).symlink_to(folder.name)
    active = ActiveModel(folder.parent)
    with ModelRunner(active, None) as runner:
        _predict(runner, 1)
        first, without = active.model, _private_bytes("self")
        assert first is not None, "its graph was written"
        active.model = model = _TimedModel(first.release)
        _predict(runner, 1)
        own_bytes = _private_bytes("self") - without
        began, model.cpu_seconds = time.process_time(), 0.0
        alone = _predict(runner, seconds)
        cpu_alone, own_seconds = time.process_time() - began, model.cpu_seconds
        folder.with_name(SHADOW).symlink_to(other.name)
        _predict(runner, WARM_SECONDS)
        runner.flush()
        process = runner._shadow.process if runner._shadow else None
        assert process is not None, "it has answered"
        began, other_began, model.cpu_seconds = time.process_time(), _cpu_seconds(process.pid), 0.0
        beside = _predict(runner, seconds)
        runner.flush()
        # The active model's own time varies between the two runs, and is no cost of the shadow.
        overhead = time.process_time() - began - model.cpu_seconds - (cpu_alone - own_seconds)
        added_seconds = overhead + _cpu_seconds(process.pid) - other_began
        added_bytes = _private_bytes(str(process.pid))
    windows = seconds * DECLARED.rate
    return {
        "own_ms_per_window": 1000 * own_seconds / windows,
        "time_ratio": added_seconds / own_seconds,
        "own_megabytes": own_bytes / 1e6,
        "added_megabytes": added_bytes / 1e6,
        "memory_ratio": added_bytes / max(own_bytes, 1),
        "latency_ratio": beside / alone,
    }


class _TimedModel(GraphModel):
    cpu_seconds = 0.0

    def _run(self, inputs: Arrays) -> Arrays:
        began = time.thread_time()
        outputs = super()._run(inputs)
        self.cpu_seconds += time.thread_time() - began
        return outputs


def _predict(runner: ModelRunner, seconds: int) -> float:
    """Predict and observe for a time; return the 95th percentile of the latency."""
    rng, latencies, start = np.random.default_rng(0), [], time.monotonic()
    for row in range(int(seconds * DECLARED.rate)):
        time.sleep(max(0.0, start + row / DECLARED.rate - time.monotonic()))
        window = rng.random((DECLARED.window, len(DECLARED.signals)), np.float32)
        at = time.monotonic()
        runner.predict(window, key=row)
        runner.observe(row, 1.0)
        latencies.append(time.monotonic() - at)
    return float(np.quantile(latencies, 0.95))


def _cpu_seconds(pid: int) -> float:
    tasks = Path(f"/proc/{pid}/task").glob("*/schedstat")
    return sum(int(each.read_text().split()[0]) for each in tasks) / 1e9


def _private_bytes(pid: str) -> int:
    """Return a process's memory that no file backs; the libraries' pages are shared."""
    lines = Path(f"/proc/{pid}/status").read_text().splitlines()
    return 1024 * int(next(each for each in lines if each.startswith("RssAnon")).split()[1])


def _write_graph(folder: Path, width: int) -> None:
    """Write a network with two hidden layers."""
    from onnx import numpy_helper, parser, save

    graph = parser.parse_model(
        f"""<ir_version: 10, opset_import: ["" : 20]>
        net (float[1, {DECLARED.window}, {len(DECLARED.signals)}] x) => (float[1, 1] y) {{
            a = Flatten(x) b = MatMul(a, w0) c = Tanh(b) d = MatMul(c, w1) e = Tanh(d)
            y = MatMul(e, w2)
        }}"""
    )
    rng = np.random.default_rng(0)
    shapes = (DECLARED.window * len(DECLARED.signals), width), (width, width), (width, 1)
    for index, shape in enumerate(shapes):
        weights = rng.standard_normal(shape, np.float32) / np.float32(np.sqrt(shape[0]))
        graph.graph.initializer.append(numpy_helper.from_array(weights, f"w{index}"))
    folder.mkdir()
    save(graph, folder / GRAPH)
