"""The server's momentum: its shape, what it leaves alone, and its bits."""

import hashlib
import os
import platform
import subprocess
import sys
from dataclasses import replace

import numpy as np
import pytest

from hetertrain_cloud.aggregator.upgrade.old_recipes import RECIPES
from hetertrain_core.aggregation.fleet_step import VELOCITY
from hetertrain_core.aggregation.momentum import AGE, MOMENTUM, Together, blocks_of
from hetertrain_core.aggregation.orthogonal import COLUMNS_MAX, ROWS_MAX, Spectrum
from hetertrain_core.aggregation.server_step import ServerOptimizer, server_step
from hetertrain_core.learning.layout import ParameterLayout
from hetertrain_core.learning.recipe import RECIPE
from hetertrain_core.learning.strategies import AUTO, StrategyConfig
from tests.support.paths import ROOT

CUT = Together(1.0, 1.0, is_first_pass=False, steps=10, examples=1000)
SHAPES = {"wide": (70, 300), "tall": (200, 5), "kernel": (6, 3, 2, 2), "long": (9000,), "one": ()}


def layout_of(shapes, **more):
    return ParameterLayout.of(
        {n: np.zeros(s, np.float32) for n, s in shapes.items()}, shapes, **more
    )


def optimizer_of(layout):
    return ServerOptimizer(StrategyConfig(AUTO), blocks=blocks_of(layout.places))


def deltas(size, count):
    """Yield a steady drift with noise, from integers: random generators may change."""
    for index in range(count):
        yield (np.arange(size) ** 2 * (index + 7) % 1009 - 200) / 2**20


def stepped(optimizer, vector, moves, cut=CUT, recipe=RECIPE):
    for delta in moves:
        vector = server_step(
            vector, [(slice(None), delta)], 1.0, optimizer=optimizer, phase=cut, recipe=recipe
        )
    return vector


def digest(recipe=RECIPE):
    layout = layout_of(SHAPES)
    start = np.ones(layout.size, np.float32)
    vector = stepped(optimizer_of(layout), start, deltas(layout.size, 30), CUT, recipe)
    return hashlib.sha256(vector.tobytes()).hexdigest()[:16]


@pytest.mark.parametrize(
    ("name", "expected"),
    [("0.4", "e8b83c8976a14b6c"), ("0.5", "e4e442a7e5c6a146"), ("0.6", "fe3c0d5865e6c22e")],
)
def test_stored_journals_keep_their_bits(name, expected):
    """0.4.0 computed the first digest. Another rule needs another recipe, and a row here."""
    assert digest(RECIPES[name]) == expected


@pytest.mark.slow
@pytest.mark.skipif(platform.machine() != "x86_64", reason="the kernel is one of x86-64")
def test_another_blas_kernel_gives_the_same_bits():
    command = [sys.executable, "-c", f"from {__name__} import digest; print(digest())"]
    environment = os.environ | {"OPENBLAS_CORETYPE": "Nehalem"}
    found = subprocess.check_output(command, cwd=ROOT, env=environment, text=True, timeout=300)
    assert found.strip() == digest()


def test_the_longest_sums_are_exact_in_any_order():
    matrix = np.random.default_rng(0).uniform(0.9, 1, (ROWS_MAX, COLUMNS_MAX)).astype(np.float32)
    forwards, backwards = Spectrum(matrix), Spectrum(matrix[:, ::-1])
    assert forwards.stable_rank == backwards.stable_rank
    assert np.array_equal(forwards.orthogonalised(), backwards.orthogonalised()[:, ::-1])


@pytest.mark.parametrize("scale", [1e-30, 1.0, 1e6])
def test_weak_directions_are_raised_to_the_strongest_and_none_is_invented(scale):
    left, _, right = np.linalg.svd(np.random.default_rng(0).normal(size=(4, 50)), False)
    spectrum = Spectrum((scale * (left * [1, 0.5, 0.2, 0]) @ right).astype(np.float32))
    found = left.T @ spectrum.orthogonalised() @ right.T / scale
    np.testing.assert_allclose(found, np.diag([1, 1, 1, 0]), atol=0.02)
    assert spectrum.stable_rank == pytest.approx(1.29, rel=0.01)


def test_blocks_cover_each_shared_parameter_once():
    shapes = SHAPES | {"alias": (70, 300), "own": (3, 3), "empty": (0, 4), "vast": (2, 20_000)}
    layout = layout_of(shapes, tied={"alias": "wide"}, local=["own"])
    counts = np.zeros(layout.size, np.float32)
    for block in blocks_of(layout.places):
        block.of(counts)[:] += 1
    assert (counts == 1).all()


def test_what_no_node_trains_keeps_its_bits():
    """The last tensors are frozen, the one before them in part, and single weights are pruned."""
    layout, rng = layout_of(SHAPES), np.random.default_rng(0)
    is_trained = (rng.random(layout.size) < 0.8) & (np.arange(layout.size) < 21_503)
    start = rng.normal(size=layout.size).astype(np.float32)
    moves = [delta * is_trained for delta in deltas(layout.size, 6)]
    assert np.array_equal(stepped(optimizer_of(layout), start, moves) != start, is_trained)


@pytest.mark.parametrize("shape", [(40,), (4, 10)])
@pytest.mark.parametrize(("steps", "least", "most"), [(1, 0.999, 1.001), (10, 2, 2.6)])
def test_a_model_from_zero_gets_momentum_unless_updates_are_single_steps(shape, steps, least, most):
    optimizer, start = optimizer_of(layout_of({"w": shape})), np.zeros(40, np.float32)
    found = stepped(optimizer, start, [np.full(40, 0.05)] * 20, replace(CUT, steps=steps))
    assert least < found.mean() < most


def test_the_orthogonal_push_ends_on_data_that_was_seen_often():
    def weak_speed(examples):
        optimizer, delta = optimizer_of(layout_of({"w": (2, 2)})), np.array([1, 0, 0, 0.1])
        cut = replace(CUT, examples=examples)
        late = stepped(optimizer, np.ones(4, np.float32), [delta] * 250, cut)
        return (stepped(optimizer, late, [delta], cut) - late)[3] / 0.1

    assert weak_speed(1000) == pytest.approx(2.5, rel=0.01)
    assert weak_speed(100_000) > 20


def test_a_running_job_of_0_4_drops_its_velocity_with_its_next_version():
    optimizer, moves = optimizer_of(layout_of({"w": (4,)})), [np.full(4, 0.25)]
    vector = stepped(optimizer, np.ones(4, np.float32), moves * 3, recipe=RECIPES["0.4"])
    assert VELOCITY in optimizer.state

    assert np.array_equal(stepped(optimizer, vector, moves), vector + np.float32(0.25))
    assert optimizer.state.keys() & {VELOCITY, MOMENTUM} == {MOMENTUM}


def test_the_state_of_other_code_with_fewer_blocks_is_dropped():
    before, after = (optimizer_of(layout_of(s)) for s in ({"w": (4,)}, {"w": (3,), "b": (1,)}))
    vector = stepped(before, np.ones(4, np.float32), [np.ones(4)] * 3)
    after.state = before.state
    assert np.array_equal(stepped(after, vector, [np.ones(4)]), vector + 1)


def pushed_with(buffer, columns, steps, recipe):
    tensors = {"weight": np.ones((64, columns), np.float32), buffer: np.ones(64, np.float32)}
    layout = ParameterLayout.of(tensors, {"weight"})
    optimizer = optimizer_of(layout)
    optimizer.state = {AGE: np.array([1.0, steps])}
    return stepped(optimizer, layout.flatten(tensors)[0], deltas(layout.size, 2), CUT, recipe)


@pytest.mark.parametrize(("buffer", "is_pushed"), [("running_var", False), ("mask", True)])
def test_a_network_with_batch_norm_is_not_pushed_orthogonally(buffer, is_pushed):
    without = RECIPE.vary(server_step={"orthogonal_gain": 0})
    found = (pushed_with(buffer, 300, 0, recipe) for recipe in (RECIPE, without))
    assert np.array_equal(*found) is not is_pushed


@pytest.mark.parametrize(
    ("name", "buffer", "is_pushed"),
    [
        (RECIPE.name, "running_var", True),
        (RECIPE.name, "mask", True),
        ("0.9+turns", "running_var", False),
        ("0.9+turns", "mask", True),
    ],
)
def test_a_vector_follows_noise_except_beside_batch_norm_in_old_journals(name, buffer, is_pushed):
    tensors = {"bias": np.zeros(2, np.float32), buffer: np.ones(2, np.float32)}
    layout = ParameterLayout.of(tensors, {"bias"})
    vector = layout.flatten(tensors)[0]
    unrelated = [
        layout.flatten({"bias": each, buffer: np.zeros(2, np.float32)})[0]
        for each in np.eye(2, dtype=np.float32)
    ]

    found = stepped(optimizer_of(layout), vector, unrelated, recipe=RECIPES[name])

    assert np.array_equal(found, vector + sum(unrelated)) is not is_pushed


@pytest.mark.parametrize(
    ("columns", "steps", "expected"),
    [
        (300, 100, "60e74867dec400f4"),
        (1 << 14, 0, "a63a6fde9f58453a"),
        (1 << 14, 60, "e1cd577fc6dc3f75"),
        (1 << 14, 100, "3089c03a4f8f5cbf"),
    ],
)
def test_journals_of_0_5_with_batch_norm_keep_their_bits(columns, steps, expected):
    """0.5.0's rule computed these digests. It faded the push only in large networks."""
    vector = pushed_with("running_var", columns, steps, RECIPES["0.5"])
    assert hashlib.sha256(vector.tobytes()).hexdigest()[:16] == expected


def digest_of_many_directions(recipe):
    """Push a matrix whose velocity has about six strong directions, and a vector."""
    layout, rows = layout_of({"matrix": (8, 16), "bias": (8,)}), np.eye(8, 16) * (np.arange(16) < 6)
    steady = np.concatenate([rows.ravel() / 64, np.zeros(8)])
    moves = (steady + each for each in deltas(layout.size, 30))
    vector = stepped(optimizer_of(layout), np.ones(layout.size, np.float32), moves, CUT, recipe)
    return hashlib.sha256(vector.tobytes()).hexdigest()[:16]


def test_only_old_journals_fade_the_orthogonal_push_by_the_stable_rank():
    """0.9.0's rule computed this digest."""
    assert digest_of_many_directions(RECIPES["0.9+turns"]) == "84b043052a33c0d3"
    assert digest_of_many_directions(RECIPE) != "84b043052a33c0d3"
