"""Private jobs and fleet statistics in an installation with a shared store."""

from __future__ import annotations

from contextlib import closing
from dataclasses import replace

import pytest

from hetertrain_cloud.cluster import handover, member, outbox
from hetertrain_cloud.cluster.lease import take_lease
from hetertrain_cloud.cluster.migrate import migrate
from hetertrain_cloud.cluster.publisher import Publisher
from hetertrain_cloud.control.bucket.cache import ObjectCache
from hetertrain_cloud.control.bucket.objects import Objects
from hetertrain_cloud.control.db.database import Database
from hetertrain_cloud.control.settings import CloudSettings
from hetertrain_cloud.store.records.privacy_record import plan_of
from hetertrain_core.identity.security import utc_now
from tests.support.cloud.asked_fleet import NUM_VEHICLES, PATH, Fleet, is_near
from tests.support.cloud.control import control_plane
from tests.support.processes.cluster import Cluster, MemoryBucket
from tests.support.simulation.private_world import World
from tests.support.simulation.soundness import assert_sound


@pytest.mark.slow
def test_a_private_job_keeps_its_plan_and_its_budget_through_moves(any_bench, monkeypatch):
    monkeypatch.setattr(member, "REPORT_SECONDS", 0.0)
    monkeypatch.setattr(handover, "LEASE_SECONDS", 0.0)
    cluster, world = (
        Cluster(any_bench),
        World(any_bench.directory, epsilon=4, reports=5, versions=5),
    )
    cluster.join("a", "b")
    cluster.create()

    def aggregate(supervisor):
        assert cluster.supervise() == {"fleet": None}
        lease = take_lease(cluster.database, "fleet", cluster.folder(supervisor))
        world.start(cluster.folder(supervisor)).cloud.store.write(outbox.install)
        return lease, Publisher(lease, cluster.objects, world.folder)

    aggregate("a")
    cars = world.online(7)
    world.until(lambda: world.version == 1 and world.cloud.batches.chosen)
    plan, waiting = world.cloud.batches.plan, set(world.cloud.batches.waiting)
    world.kill()

    cluster.post("jobs/fleet/move")
    lease, publisher = aggregate("b")
    assert set(world.cloud.batches.waiting) == waiting
    world.until(lambda: world.version == 2)
    publisher.publish_models()
    world.until(lambda: world.version == 3)  # The key holder has opened it, and nothing is shared.
    lease.confirm(version=3)
    world.kill()

    (loss,) = cluster.post("jobs/fleet/move", to="a", force=True)["warnings"]
    _, publisher = aggregate("a")
    world.finish()
    publisher.publish_models()

    assert "it has lost version 3," in loss
    assert (world.cloud.batches.plan, len(world.trustee.answers)) == (plan, 5)
    assert_sound(world, cars)
    shown = cluster.get("jobs/fleet/versions")["items"][::-1]
    assert [(each["version"], each["privacy"]["batch"]) for each in shown] == [
        *((0, 0), (1, 1), (2, 2)),
        *((4, 2), (5, 4), (6, 5)),
    ]
    assert [each["privacy"]["epsilon"] for each in shown] == world.epsilons
    assert plan_of(any_bench.plane.history("fleet")) == plan.encoded


@pytest.mark.slow
def test_an_open_question_moves_to_postgresql_and_gets_its_result(postgres, tmp_path, monkeypatch):
    source, url = CloudSettings(state_directory=tmp_path), postgres.database("question")
    source.directory.mkdir()
    with control_plane(source.directory) as bench:
        fleet = Fleet(bench, monkeypatch)
        everybody, fleet.online = fleet.online, {"car-0", "car-1", "car-2"}
        fleet.ask()
        assert fleet.run()["answered"] == 3
    with closing(Database(url)) as database:
        target = Objects(database, MemoryBucket(), ObjectCache(tmp_path / "cache", 1), utc_now)
        migrate(source, target, lambda _what: None)

        bench = replace(bench, plane=replace(bench.plane, database=database))
        fleet.bench, fleet.plane, fleet.client = bench, bench.plane, bench.client()
        fleet.online = everybody
        fleet.alter = lambda reply: (
            fleet.resigned(reply, report=b"", refusal="no\0") if reply.node == "car-3" else reply
        )
        fleet.restart()
        shown = fleet.run()

        assert (shown["state"], shown["answered"], shown["refused"]) == (
            "done",
            NUM_VEHICLES - 1,
            1,
        )
        assert is_near(shown["result"][0]["mean"], 500)
        assert sorted(fleet.asked) == sorted(everybody)
        assert fleet.client.delete(f"{PATH}/q").status_code == 204
        fleet.ask()
        assert fleet.run()["state"] == "done"
