"""Digests of all that the manual promises to be the same on every machine.

``python -m tests.support.arm.digests FOLDER`` prints them as JSON. The first machine leaves its
bit planes in the folder, and the second rebuilds its models from those.
"""

from __future__ import annotations

import hashlib
import json
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import msgpack
import numpy as np

from hetertrain import is_held_out
from hetertrain_cloud.aggregator.upgrade.old_recipes import RECIPES
from hetertrain_core import codec
from hetertrain_core.aggregation.fleet_step import Apart
from hetertrain_core.aggregation.momentum import Together, blocks_of
from hetertrain_core.aggregation.orthogonal import Spectrum
from hetertrain_core.aggregation.server_step import ServerOptimizer, server_step
from hetertrain_core.codec import planes
from hetertrain_core.learning.layout import ParameterLayout, Vector
from hetertrain_core.learning.policy import WeightPolicy
from hetertrain_core.learning.strategies import StrategyConfig
from hetertrain_core.privacy import masking
from hetertrain_core.privacy.correlation import fit_correlation
from hetertrain_core.privacy.plan import Scope, make_terms
from hetertrain_core.privacy.statistics import Column
from hetertrain_core.releases.files.difference import pack_file, unpack_file

CONTROL = "control: a cast of NaN"
"""x86-64 and aarch64 disagree on it, so the comparison must find this one to differ."""
SHAPES = {"a": (256, 900), "b": (256,), "c": (32, 16, 3, 3), "d": (3000, 10), "e": (9001,), "f": ()}
LAYOUT = ParameterLayout.of({n: np.zeros(s, np.float32) for n, s in SHAPES.items()}, SHAPES)
TENSORS = [codec.Tensor(place.size) for place in LAYOUT.places]
SCALES = np.repeat(np.float32([1, 30, 0.01, 4, 0.2, 1]), [tensor.size for tensor in TENSORS])

Results = Iterator[tuple[str, list[object]]]


def noise(seed: str, scale: float = 1.0, size: int = LAYOUT.size) -> Vector:
    """Return values with heavy tails, by operations that every processor rounds alike."""
    words = np.frombuffer(hashlib.shake_128(seed.encode()).digest(4 * size), "<i2")
    left, right = words.reshape(2, size) / 32768
    return (left * right * np.abs(right) * scale).astype(np.float32)


def updates() -> Results:
    """docs/explanation/algorithm.md: the same updates give the same sums, and the same discount."""
    cases = {
        "exact": (1e-2, None, 0, ()),
        "tiny": (1e-2, 200, 0, ()),
        "sparse": (1e-2, 3000, 0, None),
        "within a tolerance": (1e-2, 30_000, 0.1, TENSORS),
        "dense": (1, 120_000, 0, TENSORS),
        "fine": (1e-3, 500_000, 0, None),
        "subnormal": (1e-38, 60_000, 0, TENSORS),
    }
    sums = np.zeros(LAYOUT.size, np.int64)
    for number, (name, (scale, budget_bytes, tolerance, tensors)) in enumerate(cases.items()):
        delta = noise(name, scale) * SCALES
        delta[::50_021] *= 25
        payload = codec.encode(delta, budget_bytes, tolerance, tensors=tensors).payload
        decoded = codec.parse(payload, LAYOUT.size)
        codec.add_into(sums, decoded, 1 / (3 + number))
        yield f"encoded: {name}", [payload]
        yield f"decoded: {name}", [decoded.dense(), decoded.norm(), decoded.peak()]
    yield "fixed-point sums", [sums]
    policies = [WeightPolicy(lag_exponent=exponent) for exponent in (0.25, 0.3, 0.5, 1.0)]
    yield "discounts", [policy.discount(lag) for policy in policies for lag in range(2000)]


def server_steps() -> Results:
    """docs/reference/reliability.md and strategies.md: a journal replays to the same bits."""
    together = Together(0.7, 0.9, is_first_pass=False, steps=10, examples=1000)
    cases = [("auto", together, recipe) for recipe in RECIPES]
    cases += [("auto", Apart(5), recipe) for recipe in ("0.6", max(RECIPES))]
    cases += [(name, None, max(RECIPES)) for name in ("fedavgm", "fedadam", "fedyogi")]
    drift = np.zeros(LAYOUT.size, np.float32)
    drift[: 256 * 900] = np.outer(noise("rows", 0.1, 256), noise("columns", 1, 900)).ravel()
    deltas = [(drift + noise(f"delta {n}", 1e-3)).astype(np.float64) for n in range(6)]
    for name, phase, recipe in cases:
        optimizer = ServerOptimizer(StrategyConfig.of(name, {}), blocks=blocks_of(LAYOUT.places))
        options = {"optimizer": optimizer, "phase": phase, "recipe": RECIPES[recipe]}
        model = noise("model") * SCALES
        for delta in deltas:
            model = server_step(model, [(slice(None), delta)], 0.9, **options)
        state = [optimizer.state[key] for key in sorted(optimizer.state)]
        yield f"server step: {name}, {type(phase).__name__}, {recipe}", [model, *state]
    for rows, columns, scale in ((64, 8192, 1), (7, 33, 1e-30), (63, 65, 1e6)):
        spectrum = Spectrum(noise("matrix", scale, rows * columns).reshape(rows, columns))
        yield f"orthogonalised: {rows} rows", [spectrum.orthogonalised(), spectrum.stable_rank]


def models(folder: Path) -> Results:
    """docs/reference/protocol/codec.md: a node holds its server's model exactly."""
    start = truth = held = noise("model") * SCALES
    for number in range(12):
        truth = truth + noise(f"step {number}", 2e-3) * SCALES
        payload = codec.encode(truth - held, 40_000, 0.05, tensors=TENSORS, with_grids=True).payload
        held = codec.parse(payload, LAYOUT.size).applied_to(held)
    yield "a chain of differences", [held]

    broken, huge = start.copy(), held.copy()
    broken[::997], broken[1::1999], broken[2::2999] = np.nan, np.inf, 3e38
    huge[::9001], huge[5::9001], huge[70_000:70_256] = 3e38, -0.0, 2.0**99
    segments = np.arange(planes.num_segments(LAYOUT.size))
    cases = {"near": (held, start), "from NaN": (held, broken), "to huge values": (huge, start)}
    for name, (target, base) in cases.items():
        # Planes that no replica asks for may differ between machines, so only the result counts.
        if not (file := folder / f"planes {name}").exists():
            source = planes.PlaneSource(target)
            file.write_bytes(msgpack.packb([source.read(n, segments) for n in range(planes.DONE)]))
        replica = planes.PlaneReplica(base.copy())
        for stage, content in enumerate(msgpack.unpackb(file.read_bytes())):
            replica.write(stage, segments, content)
        assert replica.is_done
        assert replica.vector.tobytes() == target.tobytes()
        yield f"bit planes: {name}", [replica.vector]


def releases() -> Results:
    """docs/reference/releases.md: a delta reproduces the signed file."""
    with tempfile.TemporaryDirectory() as folder:
        old, new, delta, rebuilt = (Path(folder, name) for name in ("old", "new", "delta", "made"))
        old.write_bytes(noise("model").tobytes())
        new.write_bytes((noise("model") + noise("step", 1e-3)).tobytes())
        pack_file(new, old, delta)
        unpack_file(delta, old, rebuilt, new.stat().st_size)
        yield "a release's delta", [delta.read_bytes(), rebuilt.read_bytes()]


def privacy() -> Results:
    """docs/reference/protocol/privacy.md: vehicles, cloud and key holder compute the same."""
    cases = {"clipped": noise("report"), "small": noise("report", 1e-3, 99), "NaN": [np.nan, 1]}
    for name, values in (cases | {"huge": [1e308, -1e308]}).items():
        levels = masking.quantise(values, 1.0)
        yield f"masked: {name}", [levels, masking.mask_of(bytes(range(32)), levels.size)]
    correlation, state = fit_correlation(4, 40, 5), np.zeros((2, 5000))
    for number in range(40):
        added, state = correlation.step(state, noise(str(number), 1e6, 5000).astype(np.int64))
    yield "correlated noise", [correlation.buffers, added, state]
    scope = Scope(purpose="training", subject="job", digest="0" * 32)
    terms = [make_terms(scope, size=999, clip=1, epsilon=n / 7, reports=4) for n in range(2, 60)]
    yield "noise multipliers", [each.noise_multiplier for each in terms]
    yield "a histogram's edges", [Column(name="speed", low=-0.3, high=41.7).edges(30)]


def others() -> Results:
    """docs/reference/python.md: ``is_held_out``. The control comes last."""
    yield "held-out keys", [is_held_out(str(key)) for key in range(2000)]
    with np.errstate(invalid="ignore"):
        yield CONTROL, [np.full(40, np.nan, np.float32).astype(np.int32)]


def digests(folder: Path) -> dict[str, str]:
    found = {}
    for results in (updates(), server_steps(), models(folder), releases(), privacy(), others()):
        for name, parts in results:
            content = [
                p.tobytes() if isinstance(p, np.ndarray) else repr(p).encode() for p in parts
            ]
            found[name] = hashlib.sha256(msgpack.packb(content)).hexdigest()
    return found


if __name__ == "__main__":
    json.dump(digests(Path(sys.argv[1])), sys.stdout)
