"""Measures the CPU time that the disagreement adds to an application's own process.

Four applications, each with a shadow, predict in turn in processes of their own, so they share the
machine's noise. The baseline has keys, true values and a rule on the error.
"""

from __future__ import annotations

import json
import tempfile
import time
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path

import numpy as np
from onnx import numpy_helper, parser, save

import hetertrain

RATE, SECONDS, WARM_SECONDS = 10, 60, 6
MODELS = {
    "table": ("(float[n, 8] x) => (float[n, 1] y) { y = MatMul(x, w) }", (8,), (8, 1), ()),
    "masks": (
        "(float[n, 3, 96, 128] x) => (float[n, 11, 96, 128] y) { y = Conv<pads=[1,1,1,1]>(x, w) }",
        (3, 96, 128),
        (11, 3, 3, 3),
        (96, 128),
    ),
}
"""By name, the graph, and the shapes of an input, of the weights and of a true value."""
WAYS = {
    "baseline": ("accuracy >= current for 10m", True),
    "baseline again": ("accuracy >= current for 10m", True),
    "with true values": ("disagreement <= 0.4 for 10m", True),
    "without keys": ("disagreement <= 0.4 for 10m", False),
}


def main() -> None:
    """Print the CPU time of each model and way, and its ratio to the baselines' mean."""
    for model in MODELS:
        with ProcessPoolExecutor(len(WAYS)) as pool:
            found = list(pool.map(_measure, [model] * len(WAYS), WAYS))
        for way, seconds in zip(WAYS, found, strict=True):
            each_ms, ratio = 1000 * seconds / (RATE * SECONDS), 2 * seconds / sum(found[:2])
            print(f"{model}, {way}: {each_ms:.3f} ms a prediction, ratio {ratio:.3f}")


def _measure(model: str, way: str) -> float:
    (_, shape, _, truth_shape), (rule, has_truths) = MODELS[model], WAYS[way]
    inputs = np.random.default_rng(0).random((7, *shape), np.float32)
    truth, began = np.zeros(truth_shape, int if truth_shape else float), 0.0
    with tempfile.TemporaryDirectory() as name:
        _install(
            Path(name, "job"), model, rule if truth_shape else rule.replace("accuracy >", "mae <")
        )
        with hetertrain.runner("job", folder=name) as runner:
            offset = list(WAYS).index(way) / len(WAYS)
            for step in range(RATE * (WARM_SECONDS + SECONDS)):
                time.sleep((offset - time.time() * RATE) % 1 / RATE)
                if step == RATE * WARM_SECONDS:
                    began = time.process_time()
                runner.predict(inputs[step % len(inputs)], key=step if has_truths else None)
                if has_truths:
                    runner.observe(step, truth)
            return time.process_time() - began


def _install(folder: Path, model: str, rule: str) -> None:
    text, _, shape, _ = MODELS[model]
    for number, link in enumerate(("current", "shadow")):
        (path := folder / f"{number:064}").mkdir(parents=True)
        graph = parser.parse_model(f'<ir_version: 8, opset_import: ["" : 17]> net {text}')
        weights = np.random.default_rng(number).standard_normal(shape, np.float32)
        graph.graph.initializer.append(numpy_helper.from_array(weights, "w"))
        save(graph, path / "model.onnx")
        (path / "manifest.json").write_text(json.dumps({"version": number, "watch": rule * number}))
        (folder / link).symlink_to(path.name)


if __name__ == "__main__":
    main()
