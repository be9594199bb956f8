"""What a gateway's word can do to the updates of vehicles in other cells."""

from dataclasses import asdict, replace
from itertools import permutations

import pytest

from hetertrain_cloud.aggregator.merge import relayed
from hetertrain_core.aggregation import gate, queue
from hetertrain_core.aggregation.relay import bundle_of
from hetertrain_core.protocol.events import ConfigRecord, Tick
from hetertrain_core.protocol.frames import pack
from hetertrain_core.protocol.messages import Mode, Need, Reason, UpdateOutcome
from tests.support.builders import make_state, make_update
from tests.support.cloud.jobs.job_driver import LAYOUT, start
from tests.support.cloud.routes import Cloud

FORGED = 0.2


@pytest.fixture(params=["sums", "bundle"])
def cloud(request):
    return Cloud(request.param)


@pytest.mark.parametrize("via", ["direct", "honest"])
@pytest.mark.parametrize("numbers", [range(2, 9), range(1000, 1020, 2)], ids=["next", "floor"])
def test_a_gateway_cannot_use_up_the_numbers_of_another_cell(cloud, monkeypatch, via, numbers):
    monkeypatch.setattr(gate, "GAPS_NODE_MAX", 4)
    assert cloud.merges(via, make_update("car", 1))
    cloud.send("rogue", *(make_update("car", seq, FORGED) for seq in numbers))
    for seq in (2, 3):
        assert cloud.merges(via, make_update("car", seq))
        assert not cloud.merges(via, make_update("car", seq))
        cloud.restart()


def test_a_gateway_cannot_use_up_the_numbers_of_another_gateway(cloud):
    cloud.send("rogue", *(make_update("honest", seq) for seq in range(9)))
    assert cloud.merges("honest", make_update("car", 1))
    assert cloud.handle(cloud.journal[-1]).verdict.outcome is UpdateOutcome.DUPLICATE


def test_a_gateway_has_one_guess_at_an_update(cloud):
    cloud.send("honest", make_update("car", 1))
    cloud.send("rogue", make_update("car", 2, FORGED))
    assert not cloud.merges("rogue", make_update("car", 2))
    assert cloud.merges("honest", make_update("car", 2))


@pytest.mark.parametrize("routes", list(permutations(["direct", "east", "west"], 2)))
def test_a_roaming_vehicles_update_counts_once_however_late_its_copy_is(cloud, routes):
    assert cloud.merges(routes[0], make_update("car", 1))
    for version in range(6):
        assert not cloud.merges(routes[1], make_update("car", 1))
        cloud.send("direct", make_update("other", version, base_version=version))
        cloud.restart()


def test_a_flood_of_fingerprints_displaces_only_its_own(cloud, monkeypatch):
    monkeypatch.setattr(relayed, "FINGERPRINTS_MAX", 4)
    cloud.send("honest", make_update("car", 1))
    cloud.send("rogue", *(make_update("ghost", seq) for seq in range(20)))
    cloud.restart()
    assert sum(len(each[0]) for each in cloud.machine._relayed._fingerprints.values()) == 4
    assert not cloud.merges("direct", make_update("car", 1))
    assert not cloud.merges("rogue", make_update("ghost", 0))


def test_a_gateways_further_nodes_wait_for_the_next_version(cloud, monkeypatch):
    monkeypatch.setattr(relayed, "CELL_NODES_MAX", 2)
    first, second, third = (make_update(name, 1) for name in "abc")
    assert not cloud.merges("east", first, second, third)
    assert cloud.merges("east", first, second) == 2
    verdict = cloud.send("east", third)
    assert (verdict.outcome, verdict.reason, verdict.known) == (
        UpdateOutcome.REJECTED,
        Reason.FULL,
        (),
    )
    assert cloud.merges("east", make_update("a", 2))
    assert cloud.merges("west", make_update("d", 1))
    cloud.now += 1000
    cloud.handle(Tick())
    assert cloud.merges("east", third)


def test_a_gateway_makes_no_batch_of_more_nodes_than_the_cloud_takes():
    waiting, limits = queue.UpdateQueue(), queue.BatchLimits(1, 1e9, queue.BATCH_UPDATES_MAX)
    for number in range(10_001):
        waiting.add(queue.Queued((f"car-{number}", 1), 0, 1))
    assert waiting.exceeds(limits)
    assert [len(waiting.take(limits)) for _ in range(2)] == [10_000, 1]


def test_an_earlier_releases_journal_replays_by_its_own_rules(cloud, monkeypatch):
    monkeypatch.setattr(relayed, "CELL_NODES_MAX", 1)
    machine = cloud.machine
    plain = asdict(ConfigRecord(machine.policy, machine.weights, ""))
    del plain["checks_relayed"]
    machine.replay(ConfigRecord.from_plain(plain))
    assert cloud.merges("east", make_update("a", 1), make_update("b", 1)) == 2
    assert not cloud.merges("west", make_update("a", 1, FORGED))
    assert machine.adopt(machine.policy, machine.weights, "").checks_relayed
    assert not cloud.merges("west", make_update("a", 1))
    assert not cloud.merges("west", make_update("c", 1), make_update("d", 1))


def test_a_gateway_cannot_postpone_the_turn_of_a_vehicle_that_connects_directly(tmp_path):
    driver = start(tmp_path)
    turns, run_id = driver.turns, driver.machine.gate.run_id
    turns.steps = 10
    driver.start(0.0)
    turns.worked((f"parked-{number}" for number in range(100)), 0.0)
    state = make_state("car", need=Need.LEARNING, invitation=0)
    turns.on_heartbeat(state, 0.0)
    turns.gone("car", 1.0)
    forged = replace(make_update("car", 1), layout=LAYOUT.digest, run_id=run_id)
    driver._take_cell(bundle_of("rogue", 1, None, [pack(forged)], run_id, {}), 9000.0)
    assert driver.machine.checkpoint.version == 1
    turns.on_heartbeat(state, 9000.0)
    assert dict(turns.due(9000.0))["car"].mode == Mode.TURN
    driver.close(9000.0)


@pytest.mark.parametrize(("relayed", "mode"), [("a", Mode.TURN), ("c", Mode.REST)])
def test_the_work_of_another_car_that_has_roamed_brings_a_turn_forward(tmp_path, relayed, mode):
    driver = start(tmp_path)
    turns = driver.turns
    turns.steps = 10
    for hour, node in enumerate("abc"):
        state = make_state(node, need=Need.LEARNING, invitation=0)
        turns.on_heartbeat(state, 3600.0 * hour)
        turns.worked((node,), 3600.0 * hour)
        turns.gone(node, 3600.0 * hour + 1)
    turns.worked((relayed,), 8000.0, is_relayed=True)
    turns.on_heartbeat(state, 9000.0)
    assert dict(turns.due(9000.0))["c"].mode == mode
    driver.close(9000.0)
