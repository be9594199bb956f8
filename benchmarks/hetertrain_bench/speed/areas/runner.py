"""``hetertrain.runner``, alone and with a shadow, over one bare model in ONNX Runtime.

With a shadow, each frame gets its true value, and the baseline scores its one model with NumPy. The
shadow answers every frame, and its process's time counts.
"""

from __future__ import annotations

import json
import math
import time
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from itertools import count
from pathlib import Path
from typing import Any

import numpy as np
from onnx import numpy_helper, parser, save

import hetertrain
from hetertrain._export import GRAPH
from hetertrain._inference.graph.runtime import ONE_CPU_THREAD
from hetertrain._inference.model_runner import FEEDBACK_PREDICTIONS
from hetertrain._inference.released import CURRENT, MANIFEST
from hetertrain._inference.shadow.shadow_process import open_session
from hetertrain._inference.shadow.shadow_run import ANSWER_SECONDS, QUEUE_BYTES_MAX
from hetertrain_bench.harness import Bench
from hetertrain_bench.speed.case import Case, Cost
from hetertrain_bench.usage import cpu_seconds
from hetertrain_core.releases.release import SHADOW

JOB, CLASSES = "camera", 19
ROUNDS, ROUNDS_QUICK = 4, 1
"""Each round is a second of the runner's calls, and then a second of the baseline's."""
_TRUNK = """a = Conv<strides=[2,2],pads=[1,1,1,1]>(x, w0) b = Relu(a)
    c = Conv<strides=[2,2],pads=[1,1,1,1]>(b, w1) d = Relu(c) e = Conv<pads=[1,1,1,1]>(d, w2)"""
_KERNELS = (16, 3, 3, 3), (32, 16, 3, 3), (CLASSES, 32, 3, 3)


@dataclass(frozen=True, slots=True)
class _Setup:
    shape: tuple[int, ...]
    """Of one input, without the batch axis."""
    rate: int
    """Calls a second. A model that waits between them finds the processor's caches cold."""
    is_segmenter: bool = False

    @property
    def pixels(self) -> tuple[int, ...]:
        """The shape of one true value."""
        return self.shape[1:] if self.is_segmenter else ()


def _install(setup: _Setup, folder: Path, link: str) -> None:
    """Write a model with random weights, and make ``link`` lead to it."""
    shapes: tuple[tuple[int, ...], ...] = _KERNELS
    if len(setup.shape) == 1:
        shapes = (*setup.shape, 32), (32, CLASSES)
        body = "a = MatMul(x, w0) b = Relu(a) y = MatMul(b, w1)"
    elif setup.is_segmenter:
        body = _TRUNK + " s = Constant<value=float[4]{1,1,4,4}>() y = Resize(e, , s)"
    else:
        body = _TRUNK + " f = GlobalAveragePool(e) y = Flatten(f)"
    given, returned = (",".join(map(str, e)) for e in (setup.shape, (CLASSES, *setup.pixels)))
    model = parser.parse_model(
        f"""<ir_version: 10, opset_import: ["" : 18]>
        net (float[N,{given}] x) => (float[N,{returned}] y) {{ {body} }}"""
    )
    for index, shape in enumerate(shapes):
        weights = np.random.default_rng(index).normal(0, 0.1, shape).astype(np.float32)
        model.graph.initializer.append(numpy_helper.from_array(weights, f"w{index}"))
    (release := folder / f"{link}-release").mkdir(parents=True)
    save(model, release / GRAPH)
    (release / MANIFEST).write_text(json.dumps({"version": 1}))
    (folder / link).symlink_to(release.name)


def _measure(setup: _Setup, bench: Bench, *, has_shadow: bool) -> tuple[Cost, Cost]:
    """Return the time of one call of each kind."""
    folder, rng, keys = bench.new_directory(), np.random.default_rng(0), count()
    for link in (CURRENT, SHADOW) if has_shadow else (CURRENT,):
        _install(setup, folder / JOB, link)
    inputs = [rng.random((1, *setup.shape), np.float32) for _ in range(setup.rate)]
    truth = rng.integers(CLASSES, size=setup.pixels, dtype=np.uint8)
    session = open_session(folder / JOB / CURRENT / GRAPH, *ONE_CPU_THREAD)
    runner = hetertrain.runner(JOB, folder=folder)

    def plain(frame: Any) -> None:
        (scores,) = session.run(None, {"x": frame})
        if has_shadow:
            (scores[0].argmax(0) == truth).mean()

    def ours(frame: Any) -> None:
        if (shadow := runner._shadow) and shadow.backlog >= QUEUE_BYTES_MAX / frame.nbytes:
            shadow.wait(ANSWER_SECONDS)  # A frame that it missed would lower the figure.
        key = next(keys) if has_shadow else None
        prediction = runner.predict(frame, key=key)
        assert prediction.outputs, prediction.reason
        if key is not None:
            runner.observe(key, truth)

    def used_seconds() -> float:
        if (shadow := runner._shadow) is None:
            return time.process_time()
        shadow.wait(ANSWER_SECONDS)
        assert shadow.process is not None, "it has answered"
        return time.process_time() + cpu_seconds(shadow.process.pid)

    with runner:
        # The search for feedback among the first predictions is no lasting cost without a shadow.
        for _ in range(FEEDBACK_PREDICTIONS if len(setup.shape) == 1 else 2):
            ours(inputs[0])
        plain(inputs[0])
        rounds = [
            [_paced(each, inputs, used_seconds) for each in (ours, plain)]
            for _ in range(bench.choose(ROUNDS, ROUNDS_QUICK))
        ]
    first, second = (math.fsum(each) / len(rounds) for each in zip(*rounds, strict=True))
    return Cost(cpu_seconds=first), Cost(cpu_seconds=second)


def _paced(call: Callable[[Any], None], inputs: list[Any], clock: Callable[[], float]) -> float:
    """Spread a call for each input over a second, and return their mean time on a ``clock``."""
    before, began = clock(), time.monotonic()
    for number, each in enumerate(inputs):
        time.sleep(max(0.0, began + number / len(inputs) - time.monotonic()))
        call(each)
    return (clock() - before) / len(inputs)


_ALONE = {"table": _Setup((3,), 300), "classifier-224": _Setup((3, 224, 224), 30)}
_SHADOWED = {
    "classifier-224": _Setup((3, 224, 224), 30),
    "classifier-480p": _Setup((3, 480, 640), 15),
    "classifier-720p": _Setup((3, 720, 1280), 10),
    "segmenter-256": _Setup((3, 256, 512), 10, is_segmenter=True),
    "segmenter-720p": _Setup((3, 720, 1280), 2, is_segmenter=True),
}
CASES = (
    *(
        Case(name=name, measure=partial(_measure, each, has_shadow=False), cpu_ratio_max=2.0)
        for name, each in _ALONE.items()
    ),
    *(
        Case(name=f"shadow-{n}", measure=partial(_measure, e, has_shadow=True), cpu_ratio_max=2.6)
        for n, e in _SHADOWED.items()
    ),
)
