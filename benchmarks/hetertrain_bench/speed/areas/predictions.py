"""``hetertrain.predictions`` on a log and on live signals, and a classifier's calibration.

The model is a perceptron with 64 units, so small that the work around it shows. Each baseline runs
it with ONNX Runtime on one window at a time, as a vehicle does.
"""

from __future__ import annotations

import json
import time
from collections import deque
from collections.abc import Callable, Generator, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial
from itertools import islice
from pathlib import Path
from threading import Event
from typing import Any

import numpy as np
import pandas as pd
from onnx import TensorProto, helper, numpy_helper

from hetertrain._data.logs import cache_files
from hetertrain._inference.calibration.class_calibration import ClassCalibration
from hetertrain._inference.graph.runtime import ONE_CPU_THREAD
from hetertrain._inference.predictions import predictions
from hetertrain._inference.shadow.shadow_process import open_session
from hetertrain_bench.cost.inference import install
from hetertrain_bench.cost.recording import JOB
from hetertrain_bench.harness import Bench
from hetertrain_bench.speed.case import Cost, with_tenfold
from hetertrain_bench.speed.meter import cpu_costs
from hetertrain_core.protocol.signals.declaration import SignalInput, Target

NAMES = tuple(f"Signal{number}" for number in range(10))
RATE, WINDOW, UNITS = 10, 50, 64
LOG_ROWS, LIVE_SECONDS, ANSWERS, CLASSES = 6_000, 5, 1_000, 10


def _replay(bench: Bench, factor: int) -> tuple[Cost, Cost]:
    config, session = _vehicle(bench.directory, RATE, {})
    log, rows = bench.directory / "trip.csv", factor * bench.choose(LOG_ROWS, 100)
    table = pd.DataFrame(np.random.default_rng(0).normal(size=(rows, len(NAMES))), columns=NAMES)
    table.round(3).set_index(np.arange(rows) / RATE).to_csv(log, index_label="time [s]")

    def ours() -> list[float]:
        with cache_files.using(bench.new_directory()):
            stream = predictions(JOB, config=config, replay=log)
            return [abs(o.predicted - o.actual) for each in stream for o in each.outcomes]

    def plain() -> list[float]:
        values, errors = pd.read_csv(log)[list(NAMES)].to_numpy(np.float32).copy(), []
        for end in range(WINDOW, rows + 1):
            predicted = session.run(None, {"x": values[None, end - WINDOW : end]})[0].item()
            if end + RATE <= rows:
                errors.append(abs(predicted - values[end + RATE - 1, 0].item()))
        return errors

    np.testing.assert_allclose(ours(), plain(), atol=1e-5)
    return cpu_costs(ours, plain)


def _live(bench: Bench, factor: int) -> tuple[Cost, Cost]:
    file, rate = bench.directory / "signals.json", factor * RATE
    config, session = _vehicle(bench.directory, rate, {"signals": f"file:{file}"})

    def ours() -> Generator[object]:
        with closing(predictions(JOB, config=config)) as stream:
            for each in stream:
                yield each.outputs

    def plain() -> Generator[object]:
        window: deque[list[float]] = deque(maxlen=WINDOW)
        while True:
            time.sleep(-time.monotonic() % (1 / rate))
            signals = json.loads(file.read_bytes())
            window.append([signals[name] for name in NAMES])
            is_full = len(window) == WINDOW
            yield is_full and session.run(None, {"x": np.array([window], np.float32)})

    windows = rate * bench.choose(LIVE_SECONDS, 1)
    return _while_fed(ours(), file, rate, windows), _while_fed(plain(), file, rate, windows)


def _while_fed(stream: Generator[object], file: Path, rate: int, windows: int) -> Cost:
    """Return the cost of ``windows`` results after the first, without that of their source."""
    stopping, random, source_seconds = Event(), np.random.default_rng(0), [0.0]

    def write() -> None:
        values = random.normal(size=len(NAMES)).round(3).tolist()
        file.with_suffix(".tmp").write_text(json.dumps(dict(zip(NAMES, values, strict=True))))
        file.with_suffix(".tmp").rename(file)

    def feed() -> None:
        while not stopping.wait(1 / rate):
            write()
            source_seconds[0] = time.thread_time()

    write()
    with ThreadPoolExecutor(1) as source, closing(stream):
        source.submit(feed)
        try:
            # The stream also gives reasons, so this ends even if the model never runs.
            results: Iterator[object] = filter(None, islice(stream, 10 * (WINDOW + windows)))
            next(results)
            began = time.process_time() - source_seconds[0]
            count = sum(1 for _ in islice(results, windows))
            seconds = time.process_time() - source_seconds[0] - began
        finally:
            stopping.set()
    return Cost(cpu_seconds=seconds if count == windows else None)


def _calibration(bench: Bench, factor: int) -> tuple[Cost, Cost]:
    """Each answer gets its truth. The baseline makes a gradient step, and saves its offsets."""
    classes, random = factor * CLASSES, np.random.default_rng(0)
    (graph := bench.directory / "classifier.onnx").write_bytes(_perceptron(classes))
    session = open_session(graph, *ONE_CPU_THREAD)
    inputs = random.normal(size=(bench.choose(ANSWERS, 20), 1, WINDOW, len(NAMES))).astype("f4")
    shift = random.normal(size=classes)

    def drive(apply: Callable[[Any], Any], learn: Callable[[Any, int], object]) -> None:
        for each in inputs:
            logits = session.run(None, {"x": each})[0][0]
            apply(logits).argmax()
            learn(logits, int((logits + shift).argmax()))

    def ours() -> None:
        calibration = ClassCalibration("0" * 64, bench.new_directory() / "calibration")
        drive(calibration.apply, calibration.learn)

    def plain() -> None:
        offsets, file = np.zeros(classes), bench.new_directory() / "offsets.npy"

        def learn(logits: Any, truth: int) -> None:
            powers = np.exp(logits + offsets - logits.max())
            offsets[:] -= 0.1 * powers / powers.sum()
            offsets[truth] += 0.1
            np.save(file, offsets)

        drive(partial(np.add, offsets), learn)

    return cpu_costs(ours, plain)


def _vehicle(folder: Path, rate: int, settings: dict[str, str]) -> tuple[Path, Any]:
    """Install a release; return the vehicle's settings file, and a session of the same model."""
    target = Target(signal=NAMES[0], horizon_seconds=1)
    units = ("",) * len(NAMES)
    declared = SignalInput(signals=NAMES, units=units, rate=rate, window=WINDOW, target=target)
    (graph := folder / "model.onnx").write_bytes(_perceptron(1))
    config = install(folder, graph.read_bytes(), declared, settings)
    return config, open_session(graph, *ONE_CPU_THREAD)


def _perceptron(outputs: int) -> bytes:
    random, shapes = np.random.default_rng(0), ((WINDOW * len(NAMES), UNITS), (UNITS, outputs))
    first, second = ((random.normal(size=s) * (2 / s[0]) ** 0.5).astype("f4") for s in shapes)
    graph = helper.make_graph(
        [
            helper.make_node("Flatten", ["x"], ["flat"]),
            helper.make_node("MatMul", ["flat", "first"], ["sums"]),
            helper.make_node("Relu", ["sums"], ["units"]),
            helper.make_node("MatMul", ["units", "second"], ["y"]),
        ],
        "perceptron",
        [helper.make_tensor_value_info("x", TensorProto.FLOAT, ["batch", WINDOW, len(NAMES)])],
        [helper.make_tensor_value_info("y", TensorProto.FLOAT, ["batch", outputs])],
        [numpy_helper.from_array(first, "first"), numpy_helper.from_array(second, "second")],
    )
    model = helper.make_model(graph, ir_version=8, opset_imports=[helper.make_opsetid("", 17)])
    return bytes(model.SerializeToString())


CASES = (
    *with_tenfold("replay", _replay),
    *with_tenfold("live", _live),
    *with_tenfold("class-calibration", _calibration),
)
