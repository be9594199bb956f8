"""Private jobs in fleets with busy, absent and hostile vehicles."""

import sqlite3
from contextlib import closing

import numpy as np
import pytest

from hetertrain_cloud.aggregator.private.journal import read_journal, replay_private
from hetertrain_cloud.schemas.options.job_options import JobOptions
from hetertrain_core.privacy.plan import Terms
from hetertrain_core.storage.store import FILE
from tests.support.simulation.hostile_reports import make_hostile
from tests.support.simulation.private_world import LAYOUT, World

HOUR, DAY = 3600.0, 86_400.0


def batches_of(world, car):
    return [n for n, (_, keys) in world.trustee.answers.items() if car.name in dict(keys)]


def wait(world, seconds):
    world.run(4)
    world.skip(seconds)
    world.run(6)


def time_left(world):
    return world.cloud.status(world.now, {}).deadline_in_seconds


@pytest.mark.parametrize("who", ["cloud", "gateway", "vehicle"])
@pytest.mark.slow
@pytest.mark.variations
def test_vehicles_that_are_always_online_report_until_the_end_of_the_job(
    tmp_path, monkeypatch, who
):
    """Each party spreads the reports without the others, whose software may be older."""
    if who != "vehicle":
        monkeypatch.setattr("hetertrain_vehicle.private.reporter.due_batch", lambda *_: 0)
    if who != "gateway":
        monkeypatch.setattr("hetertrain_edge.private.private_cell.due_batch", lambda *_: 0)
    world = World(tmp_path, vehicles=10, reports=5, versions=20).start()
    cell = "cloud" if who == "cloud" else world.gateway().name
    buses, cars = world.online(2, cell), world.cars(8, cell)
    for car in cars * 5:
        car.start()
        world.run(8)
        car.kill()
    world.finish()

    assert world.version == 20
    for bus in buses:  # The fifth report is due in the fourth of five periods, or later.
        assert batches_of(world, bus)[-1] > 12
    assert sum(car.spent for car in buses + cars) == 40


@pytest.mark.slow
@pytest.mark.parametrize("has_gateway", [False, True])
def test_a_batch_that_is_overdue_takes_reports_before_their_time(tmp_path, has_gateway):
    world = World(tmp_path, vehicles=10, reports=5, versions=20).start()
    cars = world.online(2, world.gateway().name if has_gateway else "cloud")
    world.run(30)
    early = world.version
    assert early <= 2
    assert "save their reports for later batches" in world.waiting[1]
    wait(world, 11 * HOUR)
    assert world.version == early
    for _ in range(20):  # More often than a batch becomes overdue.
        world.kill()
        world.start()
        wait(world, 11 * HOUR)
    assert (world.version, [car.spent for car in cars]) == (5, [5, 5])
    assert world.waiting[0] == "reports_spent"


@pytest.mark.parametrize(
    ("vehicles", "reports", "batch_min"),
    [
        (2, 10, 2),
        pytest.param(3, 10, 2, marks=pytest.mark.soak),
        (3, 10, 3),
        pytest.param(4, 3, 3, marks=pytest.mark.soak),
        (7, 4, 5),
    ],
)
@pytest.mark.slow
def test_a_fleet_that_is_all_online_never_waits_for_the_spread(
    tmp_path, vehicles, reports, batch_min
):
    privacy = {"vehicles": vehicles, "reports": reports, "batch_min": batch_min, "versions": 80}
    world = World(tmp_path, **privacy).start()
    world.online(vehicles)
    world.until(lambda: world.cloud.outcome, HOUR / 4)
    assert world.version == world.fleet.options.privacy.schedule().versions


def test_a_job_uses_its_waiting_reports_at_its_deadline_and_says_why_it_has_ended(tmp_path):
    world = World(tmp_path, {"keep_journal": True}, epsilon=4, vehicles=10, reports=1, versions=2)
    world.start().online(7)
    wait(world, 29 * DAY)
    assert (world.version, world.cloud.outcome) == (1, "")
    assert world.waiting[1].endswith("the deadline is in 24 hours")
    wait(world, DAY)

    assert [len(keys) for _, keys in world.trustee.answers.values()] == [4, 3]
    assert world.version == 2
    assert world.cloud.outcome == "its deadline of 30 days has passed, after 2 of 2 batches"
    world.stop()
    assert replay_private(world.folder, LAYOUT).is_clean


def test_a_last_batch_is_never_below_the_plans_minimum(tmp_path):
    world = World(tmp_path, {"deadline_days": 1}, vehicles=10, reports=1, versions=2).start()
    world.online(5)
    wait(world, DAY)
    assert world.cloud.outcome == "its deadline of 24 hours has passed, after 1 of 2 batches"
    assert len(world.trustee.reports) == 4


def test_nobody_is_invited_whose_report_could_miss_the_deadline(tmp_path):
    world = World(tmp_path, {"deadline_days": 1}).start()
    wait(world, 23 * HOUR)
    world.run(HOUR - 300)
    cars = world.online(5)
    world.finish()
    assert [car.spent for car in cars] == [0] * 5


def test_the_deadline_counts_running_time_through_pauses_kills_and_changes(tmp_path):
    world = World(tmp_path).start()
    wait(world, 10 * DAY)
    world.stop()
    wait(world, 40 * DAY)
    world.start()
    wait(world, 5 * DAY)
    world.kill()
    world.start().run(5)
    assert time_left(world) == pytest.approx(15 * DAY, abs=700)
    for days, is_over in ((16, False), (14, True)):
        world.stop()
        world.fleet.options = world.fleet.options.model_copy(update={"deadline_days": days})
        world.start().run(5)
        assert bool(world.cloud.outcome) is is_over


def test_a_job_that_began_without_a_deadline_has_none_until_it_is_given_one(tmp_path):
    world = World(tmp_path).start()
    world.online(3)
    wait(world, 20 * DAY)
    world.stop()
    with closing(sqlite3.connect(world.folder / FILE)) as database, database:
        database.execute("DELETE FROM notes WHERE name = 'privacy clock'")
    for _ in range(2):
        world.start()
        wait(world, 16 * DAY)
        assert (world.cloud.outcome, time_left(world)) == ("", None)
        world.stop()
    world.fleet.options = world.fleet.options.model_copy(update={"deadline_days": 33})
    world.start().run(5)
    assert time_left(world) == pytest.approx(DAY, abs=700)


def test_a_plain_job_refuses_a_deadline():
    with pytest.raises(ValueError, match=r"deadline_days needs \[privacy\]"):
        JobOptions(deadline_days=30)


@pytest.mark.parametrize("lacks", ["nothing", "reports", "time"])
@pytest.mark.slow
def test_the_server_rate_decays_to_the_end_that_the_job_will_reach(tmp_path, lacks):
    options = {"keep_journal": True, "deadline_days": 10}
    world = World(tmp_path, options, vehicles=10, reports=10, versions=40).start()
    cars = world.cars({"reports": 4}.get(lacks, 10))
    for first in range(0, 80, 2):
        for car in (pair := [cars[(first + n) % len(cars)] for n in range(2)]):
            car.start()
        world.until(lambda: all(each.driver.uplink.state.call for each in pair))
        world.run(3)
        for car in pair:
            car.kill()
        world.skip({"nothing": 60, "reports": HOUR * 3, "time": DAY}[lacks])
        if world.cloud.outcome:
            break

    sums = read_journal(world.cloud.store.read("SELECT id, content FROM records")).sums
    rates = [each.server_rate for each in sums.values()]
    assert rates[:5] == [1.0] * 5
    assert (rates[-1] == 1.0, len(rates) == 40) == (lacks == "nothing",) * 2


def test_sums_that_a_looser_norm_check_accepted_recover_and_replay(tmp_path, monkeypatch):
    world = World(tmp_path, {"keep_journal": True}).start()
    with monkeypatch.context() as earlier:
        earlier.setattr(Terms, "norm_max", lambda *_: np.inf)
        make_hostile(world.online(4)[0], earlier)
        world.until(lambda: world.version == 2)
        newest = world.cloud.newest
        world.kill()
    for path in sorted((world.folder / "checkpoints").glob("*.safetensors"))[1:]:
        path.unlink()
    found = replay_private(world.folder, LAYOUT)
    assert (found.is_clean, found.last_version) == (True, 2)
    run_id, checkpoint = world.start().cloud.newest
    assert (run_id, checkpoint.digest()) == (newest[0], newest[1].digest())


@pytest.mark.slow
@pytest.mark.parametrize("has_gateway", [False, True])
def test_a_vehicle_that_keeps_spoiling_batches_is_excluded_and_no_other(
    tmp_path, monkeypatch, has_gateway
):
    world = World(tmp_path, vehicles=9, reports=20, versions=36).start()
    hostile, *honest = world.online(9, world.gateway().name if has_gateway else "cloud")
    make_hostile(hostile, monkeypatch)
    for condition in (lambda: batches_of(world, hostile)[1:], lambda: world.cloud.batches.excluded):
        world.until(condition, HOUR)
        world.kill()  # The counts and the exclusion are durable.
        world.start().run(0.5)
    assert f"1 excluded for spoiling batches: {hostile.name}" in world.waiting[1]
    world.until(lambda: world.cloud.outcome, HOUR)

    dropped = batches_of(world, hostile)
    assert 3 <= len(dropped) <= 8
    assert world.version == 36 - len(dropped)
    assert has_gateway or hostile.spent == len(dropped)
    assert all(batches_of(world, car)[-1] > dropped[-1] for car in honest)
    assert world.refusals() == {("", "batch_norm"), (hostile.name, "batch_norm")}
    (why, *_) = (row["detail"] for row in world.history.refusals(100) if row["node"])
    assert "batches were dropped, and it is the only suspect in batches" in why
