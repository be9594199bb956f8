"""A private job goes on with other code, under the same plan and budget."""

from functools import partial

from hetertrain_cloud.aggregator.assembly import Assembly
from hetertrain_cloud.aggregator.private.journal import replay_private
from hetertrain_cloud.store.history import JobHistory
from hetertrain_lab.sim.processes import cloud
from tests.support.simulation.private_world import World


def test_new_code_gets_the_newest_model_and_what_is_left_of_the_budget(tmp_path, monkeypatch):
    world = World(tmp_path, epsilon=4, vehicles=5, reports=6, versions=6).start()
    world.online(7)
    world.until(lambda: world.version == 3)
    before = world.cloud.model.checkpoint.digest()
    world.stop()
    corrected = partial(Assembly, code_number=1, package="new")
    monkeypatch.setattr(cloud, "Assembly", corrected)

    world.start()

    assert (world.version, world.cloud.model.checkpoint.digest()) == (4, before)
    assert world.epsilons[4] == world.epsilons[3]
    world.finish()
    assert len(world.trustee.answers) == 6
    assert [row["package"] for row in JobHistory(world.folder).after(2)] == [None, *["new"] * 4]
    assert replay_private(world.folder, world.fleet.layout).is_clean
