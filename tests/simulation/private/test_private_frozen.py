"""A private job's aggregator keeps noise from frozen values, whatever vehicles report of them."""

import shutil
from dataclasses import replace

import numpy as np

from hetertrain_cloud.aggregator.private.journal import add_sum, replay_private
from hetertrain_cloud.backup.resume import mark_job
from hetertrain_cloud.control.jobs.models import order_rollback
from hetertrain_cloud.schemas.options.privacy_options import PrivacyOptions
from hetertrain_core.learning.layout import ParameterLayout
from hetertrain_core.protocol.frames import unpack
from hetertrain_core.protocol.model import Checkpoint
from tests.support.simulation import private_world
from tests.support.simulation.private_world import World

TENSORS = {
    "first": np.zeros(2, np.float32),
    "frozen": np.float32([-0.0, 0.03]),
    "last": np.zeros(1, np.float32),
    "mean": np.float32([-0.0]),
}
LAYOUT = ParameterLayout.of(TENSORS, parameters=["first", "frozen", "last"])
FROZEN = replace(LAYOUT, frozen=frozenset({"frozen"}))
SUM_OF_2F97F46 = bytes.fromhex(
    "485401582e000000300000008aef634d569d986784a776657273696f6e01a66e756d62657201a5636f756e74"
    "04ab7365727665725f72617465cb3ff000000000000000000000306efb3f000000007896054000000000f0ed"
    "fa3f00000000601afbbf0000000000f9064000000000a0c3fe3f"
)
VERSION_OF_2F97F46 = "8071db3ec0b32c3f806fd73e00d3d8be0000000000000000"
"""What that release made of the sum, and of a model of -0.0."""


def world_of(directory, layout):
    world = World(directory, {"keep_journal": True}, epsilon=4, reports=6, versions=6)
    world.fleet.layout, world.fleet.initial = layout, Checkpoint(0, *LAYOUT.flatten(TENSORS))
    world.start()
    for car in world.cars(7):
        car.layout = LAYOUT.digest
        car.start()
    return world


def newest(world):
    model = world.cloud.newest[1]
    return {n: each.tobytes() for n, each in LAYOUT.unflatten(model.vector, model.integers).items()}


def unchanged(world):
    return {name for name, content in newest(world).items() if content == TENSORS[name].tobytes()}


def test_frozen_values_keep_their_bits_over_a_rollback_and_a_restore(tmp_path):
    world = world_of(tmp_path, FROZEN)
    world.until(lambda: world.version == 1)
    world.stop()
    shutil.copytree(world.folder, tmp_path / "backup")
    world.start().until(lambda: world.version == 2)
    world.stop()
    order_rollback(world.folder, 1)
    world.start().until(lambda: world.version == 4)
    assert unchanged(world) == {"frozen", "mean"}
    world.stop()
    shutil.rmtree(world.folder)
    shutil.copytree(tmp_path / "backup", world.folder)
    mark_job(world.folder)
    world.start().finish()
    assert unchanged(world) == {"frozen", "mean"}


def test_a_running_job_spares_frozen_values_from_its_next_batch_and_still_replays(tmp_path):
    world = world_of(tmp_path, LAYOUT)
    world.until(lambda: world.version == 2)
    world.stop()
    world.fleet.layout = FROZEN
    before = newest(world.start())
    world.finish()
    assert newest(world)["frozen"] == before["frozen"] != TENSORS["frozen"].tobytes()
    assert newest(world)["last"] != before["last"]
    found = replay_private(world.folder, FROZEN)
    assert (found.is_clean, found.first_version, found.last_version) == (True, 0, 6)


def test_a_sum_that_release_2f97f46_stored_makes_the_same_version():
    layout = replace(private_world.LAYOUT, frozen=frozenset({"w"}))
    terms = PrivacyOptions(vehicles=5, reports=3, versions=3, batch_min=2).terms("job", layout)
    initial = Checkpoint(0, np.full(layout.size, -0.0, np.float32), np.zeros(1, np.int64))
    made = add_sum(initial, unpack(SUM_OF_2F97F46), terms, layout)
    assert made.vector.tobytes().hex() == VERSION_OF_2F97F46
