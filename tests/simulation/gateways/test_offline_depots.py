"""Cells whose gateways are without the cloud for hours, in virtual time."""

import random

import numpy as np
import pytest

from hetertrain_bench.scale.offline import Buses, Cars, simulate
from hetertrain_cloud.store.history import DISCARDED_NOTE, JobHistory
from hetertrain_core.base.logging import silent_logger
from hetertrain_core.learning.recipe import DAY, HOUR
from hetertrain_core.protocol.exclusions import Exclusions
from hetertrain_lab.sim.scenario import parse_scenario
from hetertrain_lab.sim.simulator import SimulatedFleet, memory_directory
from tests.support.simulation.trips import run, trip

CARS = {"count": 6, "step_seconds": (0.2, 0.2), "restart_seconds": (1e9, 1e9)}
OUTAGE_SECONDS = 12 * HOUR


@pytest.fixture
def depot():
    """Six parked cars behind one gateway, which has just lost its uplink."""

    def fleet(gateways=None, **more):
        gateways = {"count": 1, "restart_seconds": (1, 1)} | (gateways or {})
        plain = {"name": "depot", "vehicles": [CARS], "gateways": gateways}
        made = SimulatedFleet(parse_scenario(plain | more), 1, directory)
        for process in (made.cloud, *made.gateways):
            process.start()
        for car in made.vehicles:
            trip(made, car, 15)
        run(made, 5 * HOUR)
        made.gateways[0].lose_uplink(OUTAGE_SECONDS)
        run(made, 600)
        return made

    with memory_directory() as directory:
        yield fleet


@pytest.fixture
def logged(monkeypatch):
    """The warnings of the simulated processes."""
    lines, log = [], silent_logger()
    monkeypatch.setattr(log, "warning", lambda event, **more: lines.append({"event": event} | more))
    monkeypatch.setattr("hetertrain_lab.sim.world.silent_logger", lambda: log)
    return lines


def served(fleet):
    return fleet.gateways[0].driver.cell.downlink.broadcaster.model


def drive_all(fleet):
    for car in fleet.vehicles:
        assert trip(fleet, car, 30)[0]


def test_a_cells_work_reaches_the_cloud_as_the_model_that_it_has_trained_through_a_kill(depot):
    fleet = depot()
    start, counted = fleet.cloud.driver.machine.checkpoint, len(fleet.ledger.counted)
    drive_all(fleet)
    before = served(fleet)
    fleet.gateways[0].crash()
    run(fleet, 5 * HOUR)
    assert served(fleet).checkpoint.digest() == before.checkpoint.digest()
    drive_all(fleet)
    moved = fleet.gateways[0].driver._versions._merge._move

    run(fleet, OUTAGE_SECONDS)

    cloud = fleet.cloud.driver.machine.checkpoint
    assert (before.local, cloud.version) == (6, start.version + 1)
    assert len(fleet.ledger.counted) == counted + 12
    # The cloud's own momentum also moves that version a little.
    assert np.linalg.norm(cloud.vector - start.vector - moved) < 0.1 * np.linalg.norm(moved)
    assert (served(fleet).version, served(fleet).local) == (cloud.version, 0)


@pytest.mark.parametrize("why", ["excluded", "departed"])
@pytest.mark.parametrize("place", [0, 4])
def test_a_chain_is_cut_before_a_car_that_was_left_out_during_the_outage(depot, why, place):
    fleet = depot()
    start, counted = fleet.cloud.driver.machine.checkpoint, set(fleet.ledger.counted)
    drive_all(fleet)
    fleet.gateways[0].crash()
    left_out = Exclusions(**{why: frozenset({fleet.vehicles[place].name})})
    fleet.cloud.driver.leave_out(left_out, fleet.clock.now)

    run(fleet, OUTAGE_SECONDS)

    kept = {node for node, _ in fleet.ledger.counted - counted}
    assert kept == {car.name for car in fleet.vehicles[:place]}
    assert fleet.cloud.driver.store.noted(DISCARDED_NOTE.name) == str(6 - place)
    assert fleet.gateways[0].driver.backlog == (0, 0)
    cloud = fleet.cloud.driver.machine.checkpoint
    assert cloud.version == start.version + bool(place)
    # The cell must not train on from a local version with that car's work.
    np.testing.assert_allclose(served(fleet).checkpoint.vector, cloud.vector, atol=0.02)


@pytest.mark.slow
def test_a_batch_that_is_refused_again_after_a_restart_counts_its_lost_updates_once(depot):
    fleet = depot()
    drive_all(fleet)
    left_out = Exclusions(excluded=frozenset({fleet.vehicles[4].name}))
    fleet.cloud.driver.leave_out(left_out, fleet.clock.now)
    fleet.gateways[0].driver._settle = lambda *_: None  # The verdict does not reach its disk.
    run(fleet, OUTAGE_SECONDS)
    assert fleet.cloud.driver.store.noted(DISCARDED_NOTE.name) == "2"

    fleet.cloud.crash()
    run(fleet, 60)
    fleet.cloud.driver.leave_out(left_out, fleet.clock.now)
    fleet.gateways[0].crash()
    run(fleet, 60)

    assert fleet.gateways[0].driver.backlog == (0, 0)
    assert fleet.cloud.driver.store.noted(DISCARDED_NOTE.name) == "2"


@pytest.mark.slow
@pytest.mark.parametrize("forward", ["exact", "bundle"])
def test_what_an_offline_gateway_has_quarantined_is_noted_once_in_the_cloud(depot, forward):
    fleet = depot({"forward": forward})
    fleet.gateways[0].driver.machine.quarantined = (("faulty", 7, "too_large"),)
    drive_all(fleet)
    run(fleet, OUTAGE_SECONDS)
    drive_all(fleet)
    run(fleet, 600)

    rows = JobHistory(fleet.cloud.driver.store.path.parent).refusals(9, node="faulty")
    assert [(row["seq"], row["reason"], row["count"]) for row in rows] == [(7, "too_large", 1)]


def test_an_aggregator_expects_the_cars_that_a_control_plane_would_name():
    def expected(schedule, restart_at=0.0):
        cars = {"count": 6, "schedule": schedule}
        plain = {"name": "parked", "days": 1, "vehicles": [cars], "gateways": {"count": 1}}
        with memory_directory() as directory:
            fleet = SimulatedFleet(parse_scenario(plain), 1, directory)
            if restart_at:
                fleet.gateways[0].lose_uplink(DAY - HOUR)
                for car in fleet.vehicles:
                    car.join()
                run(fleet, restart_at)
            fleet.cloud.start()
            return fleet.cloud.driver.turns.roster.size

    assert expected({}) == expected({"minutes_a_day": 1}, restart_at=DAY - 2 * HOUR) == 6
    assert expected({"hours": (23.1, 24)}) == 0
    assert expected({"minutes_a_day": 1}, restart_at=DAY - HOUR / 2) == 0


def test_a_large_models_chain_is_repeated_a_part_at_a_time(depot, monkeypatch):
    fleet = depot()
    counted = len(fleet.ledger.counted)
    drive_all(fleet)
    monkeypatch.setattr("hetertrain_edge.updates.backlog.STEPPED_VALUES", 2 * fleet.layout.size)
    forwarding, parts = fleet.gateways[0].driver.stores.forwarding, []
    add = forwarding.add
    monkeypatch.setattr(forwarding, "add", lambda *a: (parts.append(len(a[1])), add(*a)))

    run(fleet, OUTAGE_SECONDS)

    assert (parts, len(fleet.ledger.counted)) == ([2, 2, 2], counted + 6)


def test_a_second_turn_begins_on_the_newest_local_version(depot, monkeypatch):
    fleet, began_on = depot(), []
    drive_all(fleet)
    run(fleet, 5 * HOUR)
    car = fleet.vehicles[1]
    car.start()
    participation, begin = car.driver.participation, car.driver.participation._begin_turn

    def note(*arguments):
        began_on.append(car.driver.uplink.model.local)
        begin(*arguments)

    monkeypatch.setattr(participation, "_begin_turn", note)
    run(fleet, 30)

    assert began_on == [6]


@pytest.mark.variations
@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        ({"gateways": {"local_after_seconds": None}}, "local_versions is off"),
        ({"gateways": {"forward": "bundle"}}, "has no chains"),
        ({"strategy": "fedadam"}, "has no chains"),
    ],
)
def test_a_gateway_says_why_its_vehicles_cannot_build_on_each_other(depot, logged, changes, reason):
    fleet = depot(**changes)
    trip(fleet, fleet.vehicles[0], 30)

    assert not served(fleet).local
    (said,) = [each for each in logged if each["event"] == "no_local_versions"]
    assert reason in said["reason"]


def test_an_outages_turns_reach_the_cloud_together_without_local_versions(depot):
    fleet = depot({"local_after_seconds": None})
    start, counted = fleet.cloud.driver.machine.checkpoint, len(fleet.ledger.counted)
    drive_all(fleet)

    run(fleet, OUTAGE_SECONDS)

    assert len(fleet.ledger.counted) == counted + 6
    assert fleet.cloud.driver.machine.checkpoint.version == start.version + 1


def test_a_gateway_without_the_memory_makes_no_local_versions(depot, logged):
    fleet = depot()
    fleet.gateways[0].driver._local.bytes_max = 100
    trip(fleet, fleet.vehicles[0], 30)

    assert not served(fleet).local
    assert "MiB of memory" in [each for each in logged if "reason" in each][-1]["reason"]


@pytest.mark.slow
def test_buses_take_turns_in_rounds_while_their_depot_is_offline_and_resume_after():
    buses = {"count": 4, "step_seconds": (5, 10)}
    plain = {"name": "depot", "vehicles": [buses], "gateways": {"count": 1}}
    with memory_directory() as directory:
        fleet = SimulatedFleet(parse_scenario(plain), 1, directory)
        for process in fleet.processes:
            process.start()
        run(fleet, 200)
        fleet.gateways[0].lose_uplink(3 * HOUR)

        def steps_in(seconds):
            before = [bus.usage().steps for bus in fleet.vehicles]
            run(fleet, seconds)
            return [bus.usage().steps - n for bus, n in zip(fleet.vehicles, before, strict=True)]

        assert min(steps_in(200)) > 8
        assert steps_in(3 * HOUR - 201) == [6 * 8] * 4
        assert min(steps_in(400)) > 20


@pytest.mark.soak
def test_cars_behind_rarely_connected_gateways_learn_nearly_as_well_as_direct_ones():
    fleet = Cars("charging", 12, 2, 2)
    ways = "direct", "hourly", "hourly_unchained"
    direct, chained, unchained = (simulate(fleet, "", way, 1)["error"] for way in ways)

    assert chained < min(1.5 * direct, 0.7 * unchained)


@pytest.mark.soak
def test_an_offline_depot_saves_most_steps_for_little_error():
    ways = "turns", "continuous"
    turns, continuous = (simulate(Buses("charging", 4, 8, 8), "", way, 1) for way in ways)

    assert turns["steps"] < 0.2 * continuous["steps"]
    assert turns["error"] < 1.05 * continuous["error"]


@pytest.mark.parametrize(
    "seed",
    [pytest.param(n, marks=pytest.mark.slow if n < 1 else pytest.mark.soak) for n in range(24)],
)
def test_the_invariants_hold_in_a_random_fleet_with_long_outages(seed):
    rng = random.Random(seed)
    cars = {
        "count": rng.randint(6, 14),
        "step_seconds": (0.5, rng.choice([1, 4])),
        "schedule": {"minutes_a_day": rng.choice([20, 60]), "trips_a_day": rng.choice([2, 4])},
        "roam_seconds": rng.choice([None, 300]),
        "loss": rng.choice([0.0, 0.05]),
        "outage_share": rng.choice([0.0, 0.2]),
    }
    gateways = {
        "count": rng.randint(1, 3),
        "forward": rng.choice(["exact", "exact", "encoded"]),
        "uplink_outage_share": rng.choice([0.6, 0.95]),
        "uplink_outage_seconds": (2 * HOUR, rng.choice([6, 20]) * HOUR),
        "crash_seconds": rng.choice([None, HOUR, 6 * HOUR]),
        "disk_seconds": rng.choice([None, (0.1, 2.0)]),
    }
    plain = {"name": "outages", "days": 1, "vehicles": [cars], "gateways": gateways}
    plain |= {"cloud": {"crash_seconds": rng.choice([None, DAY / 4])}, "installed": True}
    with memory_directory() as directory:
        fleet = SimulatedFleet(parse_scenario(plain), seed, directory)
        fleet.run()

    assert len(fleet.ledger.counted) >= cars["count"]
