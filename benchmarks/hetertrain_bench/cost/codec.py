"""How fast is the codec, and how much does it lose? Against the time that copying the vector takes
in the same run, and against the least that any code must lose of Gaussian values.

Times are CPU times, medians of pairs: each measured call stands beside a copy of the dense vector,
so that a busy machine slows both. *Encode* is from a delta to bytes; *feedback* is error feedback
whole: the residual is added to the delta, the sum encoded, and what was sent subtracted again.
*Merge* decodes a payload into fixed-point sums.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from functools import partial
from statistics import median

import numpy as np
import torch
from torch import nn

from hetertrain._task import Node, load_task
from hetertrain_bench.harness import Bench, Results, seconds_of
from hetertrain_bench.sizes import BYTES_PER_KEPT, DENSITY
from hetertrain_bench.sizes import RESNET18_PARAMETERS as RESNET18_PARAMETERS
from hetertrain_core import codec
from hetertrain_core.codec.indices import plan_gaps
from hetertrain_core.learning.layout import Vector
from hetertrain_vehicle.trainer.trainer import Trainer

BITS = (0.1, 0.3, 1.0, 2.0, 4.0, 6.0)
"""Budgets, in bits a value."""
REPEATS, QUICK_REPEATS = 15, 5
TASKS = ("hetertrain_lab.digits:DigitsTask", "hetertrain_lab.driving:DrivingTask")
LOCAL_STEPS, LARGE_STEPS = 40, 8
SEED = 1
BUDGET_SEARCHES = 30

HEADLINE = {
    "encode_1pct_x_memcpy": ("1 % kept", "encode_x_memcpy"),
    "feedback_1pct_x_memcpy": ("1 % kept", "feedback_x_memcpy"),
    "merge_1pct_x_memcpy": ("1 % kept", "merge_x_memcpy"),
    "bytes_per_kept_1pct_4bit": ("1 % kept", "bytes_per_kept"),
    "index_over_entropy_1pct": ("1 % kept", "index_over_entropy"),
    "dense_int4_encode_x_memcpy": ("2 bits", "encode_x_memcpy"),
    "dense_int8_encode_x_memcpy": ("6 bits", "encode_x_memcpy"),
    "dense_int8_merge_x_memcpy": ("6 bits", "merge_x_memcpy"),
}
"""The figures by which the codec is judged: budget and measure, of Gaussian values, which are the
hardest to compress. Levels take a byte at 6 bits a value, and half of one at 2."""


def run(bench: Bench) -> Results:
    """Measure all budgets on all kinds of deltas."""
    repeats = bench.choose(REPEATS, QUICK_REPEATS)
    rng = np.random.default_rng(SEED)
    deltas = {
        "Gaussian": rng.standard_normal(RESNET18_PARAMETERS, np.float32),
        "Laplace": rng.laplace(size=RESNET18_PARAMETERS).astype(np.float32),
        **recorded_deltas(),
    }
    measures = []
    for name, delta in deltas.items():
        budgets = {f"{bits:g} bits": int(bits * delta.size / 8) for bits in BITS}
        for budget_name, budget in {"1 % kept": budget_for(delta, DENSITY), **budgets}.items():
            labels = {"delta": name, "budget": budget_name}
            measures.append(labels | _measure(delta, budget, repeats))
        bench.on_progress(len(measures) / ((len(BITS) + 1) * len(deltas)))
    judged = {each["budget"]: each for each in measures if each["delta"] == "Gaussian"}
    headline = {name: judged[budget][figure] for name, (budget, figure) in HEADLINE.items()}
    return headline | {"measures": measures}


def recorded_deltas() -> dict[str, Vector]:
    """Train for some steps, and take what was learnt: the example tasks on one node, and a
    convolutional network and a transformer with AdamW.
    """
    deltas = {}
    for reference in TASKS:
        torch.manual_seed(SEED)
        trainer = Trainer(load_task(reference), Node(id="bench", labels={"index": "0", "of": "8"}))
        before, _ = trainer.vector()
        for _ in range(LOCAL_STEPS):
            trainer.step()
        after, _ = trainer.vector()
        deltas[reference.rpartition(":")[2]] = after - before
    torch.manual_seed(SEED)
    convolutions = nn.Sequential(
        *(nn.Conv2d(3, 64, 3), nn.BatchNorm2d(64), nn.ReLU()),
        *(nn.Conv2d(64, 128, 3, 2), nn.BatchNorm2d(128), nn.ReLU()),
        *(nn.Conv2d(128, 256, 3, 2), nn.ReLU(), nn.Flatten(), nn.Linear(256 * 36, 10)),
    )
    layer = nn.TransformerEncoderLayer(256, 4, 1024, batch_first=True)
    transformer = nn.Sequential(
        nn.Embedding(1000, 256), nn.TransformerEncoder(layer, 2), nn.Linear(256, 1000)
    )
    images, labels = torch.randn(64, 3, 32, 32), torch.randint(10, (64,))
    images[torch.arange(64), 0, 0, labels] += 9
    words = torch.randint(30, (32, 24)).cumsum(1) % 1000
    deltas["convolutions"] = _learnt(convolutions, images, labels)
    deltas["transformer"] = _learnt(transformer, words[:, :-1], words[:, 1:])
    return deltas


def _learnt(model: nn.Module, inputs: torch.Tensor, targets: torch.Tensor) -> Vector:
    def vector() -> Vector:
        parts = [p.detach().reshape(-1) for p in model.parameters()]
        found: Vector = torch.cat(parts).numpy().copy()
        return found

    before, optimizer = vector(), torch.optim.AdamW(model.parameters(), 1e-3)
    for _ in range(LARGE_STEPS):
        optimizer.zero_grad()
        outputs = model(inputs)
        loss = nn.functional.cross_entropy(outputs.flatten(0, -2), targets.flatten())
        loss.backward()  # type: ignore[no-untyped-call]  # torch leaves it untyped
        optimizer.step()
    return vector() - before


def budget_for(delta: Vector, density: float) -> int:
    """Find the budget that keeps this share of the values."""
    wanted = density * delta.size
    budget = int(wanted * BYTES_PER_KEPT) + codec.MINIMUM_BUDGET_BYTES
    for _ in range(BUDGET_SEARCHES):
        kept = codec.encode(delta, budget).decoded.num_kept
        if abs(kept - wanted) <= max(1.0, 0.01 * wanted):
            break
        budget += int((wanted - kept) * BYTES_PER_KEPT) or (1 if kept < wanted else -1)
        budget = max(budget, codec.MINIMUM_BUDGET_BYTES)
    return budget


def _measure(delta: Vector, budget: int, repeats: int) -> Results:
    encoded = codec.encode(delta, budget)
    decoded = encoded.decoded
    work, residual = np.empty_like(delta), np.zeros_like(delta)
    sums = np.zeros(delta.size, np.int64)

    def feedback() -> None:
        np.add(delta, residual, out=work)
        codec.encode(work, budget).decoded.subtract_from(work)

    copying = partial(np.copyto, np.empty_like(delta), delta)
    merging = partial(codec.decode_into, sums, encoded.payload, 0.5)
    rest = delta.copy()
    decoded.subtract_from(rest)
    return {
        "parameters": delta.size,
        "kept": decoded.num_kept,
        "bytes_per_kept": round(len(encoded.payload) / max(decoded.num_kept, 1), 4),
        "index_over_entropy": _over_entropy(decoded),
        "relative_error": round(float(np.linalg.norm(rest) / np.linalg.norm(delta)), 4),
        "encode_x_memcpy": _times(partial(codec.encode, delta, budget), copying, repeats),
        "feedback_x_memcpy": _times(feedback, copying, repeats),
        "merge_x_memcpy": _times(merging, copying, repeats),
    }


def _over_entropy(decoded: codec.Decoded) -> float | None:
    """Return the bytes of the places over those of their entropy; None: nothing is left out."""
    places = np.flatnonzero(decoded.dense())
    p = places.size / decoded.size
    if not 0 < p < 1:
        return None
    entropy_bits = -p * np.log2(p) - (1 - p) * np.log2(1 - p)
    return round(plan_gaps(places).num_bytes / (float(entropy_bits) * decoded.size / 8), 4)


def _times(call: Callable[[], object], copying: Callable[[], None], repeats: int) -> float:
    """Return how many times as long as ``copying`` a call takes: the median."""
    call()
    ratios = []
    for _ in range(repeats):
        # The better of two, so that a copy is not the one that brings the cache back.
        copied = min(seconds_of(copying, time.thread_time), seconds_of(copying, time.thread_time))
        ratios.append(seconds_of(call, time.thread_time) / copied)
    return round(median(ratios), 3)
