"""What does it cost a vehicle to run a model on 50 signals at 10 Hz?

Two real ``vehicle predict --json`` processes run side by side, on the file and the replayed CAN log
of ``recording``. The model is linear, over windows of five seconds, and has a target. A window's
overhead is all CPU time of the process, less the model's own: reading the source, sampling,
pairing, reporting and printing. Growth is the peak memory after ten periods, less that after one.
"""

from __future__ import annotations

import json
import time
from contextlib import ExitStack
from pathlib import Path

import numpy as np
import tomlkit
from onnx import TensorProto, helper, numpy_helper

from hetertrain._export import GRAPH
from hetertrain._inference.graph.runtime import import_runtime
from hetertrain._inference.released import CURRENT, FOLDER, MANIFEST
from hetertrain_bench.cost.recording import JOB, NAMES, RATE, START_SECONDS_MAX, Sources
from hetertrain_bench.harness import Bench, Results, running
from hetertrain_bench.usage import cpu_seconds, memory_mib
from hetertrain_core.protocol.signals.declaration import SignalInput, Target
from hetertrain_lab.demo.monitor import await_condition

LIMITS = {"overhead_ms": 2.0, "cpu_percent": 5.0, "peak_mib": 120.0, "growth_mib": 0.5}
"""Growth below half a MiB is the allocator's noise."""
PERIOD_SECONDS, PERIOD_SECONDS_QUICK, PERIODS = 12.0, 2.0, 10
DECLARED = SignalInput(
    signals=NAMES,
    units=("mV",) * len(NAMES),
    rate=RATE,
    window=5 * RATE,
    target=Target(signal=NAMES[0], horizon_seconds=1),
)


def run(bench: Bench) -> Results:
    """Measure from each process's first prediction on."""
    directory, period = bench.new_directory(), bench.choose(PERIOD_SECONDS, PERIOD_SECONDS_QUICK)
    sources = Sources(directory)
    graph = linear_graph(np.full((DECLARED.window, len(NAMES)), 1e-3))

    def num_windows(source: str) -> int:
        return (directory / source / "vehicle.log").read_text("utf-8").count('"status": "ok"')

    def have_begun() -> bool:
        sources.update_file()
        return all(map(num_windows, sources.settings))

    with ExitStack() as stack:
        pids = {}
        for source, settings in sources.settings.items():
            config = install(folder := directory / source, graph, DECLARED, settings)
            words = "vehicle", "predict", JOB, "--json"
            pids[source] = stack.enter_context(
                running(folder, *words, config=config, state_directory=None)
            )
        await_condition(have_begun, START_SECONDS_MAX, "the first predictions")
        counts, began = [], time.monotonic()
        for number in range(PERIODS + 1):
            while (elapsed := time.monotonic() - began) < number * period:
                sources.update_file()
                bench.on_progress(elapsed / period / PERIODS)
            counts.append(
                [(cpu_seconds(p), num_windows(s), memory_mib(p, "VmHWM")) for s, p in pids.items()]
            )
    model_ms, rows = _model_ms(graph), []
    for source, first, early, last in zip(pids, counts[0], counts[1], counts[-1], strict=True):
        cpu, windows = last[0] - first[0], last[1] - first[1]
        rows.append(
            {
                "source": source,
                "windows_per_second": round(windows / elapsed, 2),
                "model_ms": round(model_ms, 2),
                "overhead_ms": round(1e3 * cpu / windows - model_ms, 2) if windows else None,
                "cpu_percent": round(100 * cpu / elapsed, 2),
                "peak_mib": round(last[2], 1),
                "growth_mib": round(last[2] - early[2], 2),
            }
        )
    return {"inference": rows}


def linear_graph(weights: np.ndarray) -> bytes:
    """Return an ONNX model whose output ``y`` is a window's sum with these weights."""
    graph = helper.make_graph(
        [helper.make_node("Flatten", ["x"], ["f"]), helper.make_node("MatMul", ["f", "w"], ["y"])],
        "linear",
        [helper.make_tensor_value_info("x", TensorProto.FLOAT, ["batch", *weights.shape])],
        [helper.make_tensor_value_info("y", TensorProto.FLOAT, ["batch"])],
        [numpy_helper.from_array(weights.astype(np.float32).ravel(), "w")],
    )
    model = helper.make_model(graph, ir_version=8, opset_imports=[helper.make_opsetid("", 17)])
    return bytes(model.SerializeToString())


def install(folder: Path, graph: bytes, declared: SignalInput, settings: dict[str, str]) -> Path:
    """Write a vehicle's active release and its settings file, and return that file."""
    (release := folder / "car" / FOLDER / JOB / "first").mkdir(parents=True)
    (release / GRAPH).write_bytes(graph)
    (release / MANIFEST).write_text(json.dumps({"version": 1, "input": declared.model_dump()}))
    (release.parent / CURRENT).symlink_to(release.name)
    own = {"node": "car", "state_directory": str(folder), "predict_signals": ["*"], **settings}
    (config := folder / "settings.toml").write_text(tomlkit.dumps({"vehicle": own}), "utf-8")
    return config


def _model_ms(graph: bytes, runs: int = 30) -> float:
    """Time the model at the windows' own pace, at which the processor's caches are cold."""
    session, seconds = import_runtime().InferenceSession(graph), []
    inputs = {"x": np.ones((1, DECLARED.window, len(NAMES)), np.float32)}
    for _ in range(runs):
        time.sleep(1 / RATE)
        began = time.thread_time()
        session.run(None, inputs)
        seconds.append(time.thread_time() - began)
    return 1e3 * float(np.median(seconds))
