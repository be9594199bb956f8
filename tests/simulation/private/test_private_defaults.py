"""A new private job on daily trips: absent and slow cars, blank batches, and the kept versions."""

import pytest

from hetertrain_cloud.aggregator.private.journal import replay_private
from hetertrain_cloud.aggregator.service import AggregatorSettings
from hetertrain_cloud.control.releases.releases import contributors
from hetertrain_cloud.store.checkpoints import OLDER, kept_versions
from hetertrain_core.protocol.private import Call
from hetertrain_lab.sim.scenario import parse_scenario
from hetertrain_lab.sim.simulator import simulate
from tests.support.simulation.private_world import LAYOUT, World

HOUR = 3600.0
PLAN = {"epsilon": 4, "vehicles": 20, "reports": 3, "versions": 24}
"""Batches of two, which a vehicle may join five apart: ten vehicles must take part."""


def run(cars, **more):
    usual = {"name": "test", "learning": {"parameters": 10}, "quiet_seconds": HOUR}
    return simulate(parse_scenario(usual | {"vehicles": [cars]} | more), 1)


def wait(world, hours):
    for _ in range(hours // 6):
        world.skip(6 * HOUR)
        world.run(130)


def sizes(world):
    return [len(row["contributions"]) for row in world.history.after(0)]


@pytest.mark.slow
@pytest.mark.variations
@pytest.mark.parametrize(
    ("present", "more"), [(9, {}), (4, {"gateways": {"count": 1}, "cloud": {"crash_seconds": 4e4}})]
)
def test_less_than_half_of_the_planned_cars_send_their_reports_by_the_deadline(present, more):
    job = {"privacy": PLAN | {"batch_min": 2}, "days": 4.2, "deadline_days": 4}
    result = run({"count": present, "schedule": {}}, **job, **more)
    assert result.updates >= 3 * present - 2
    assert "deadline" in result.privacy.outcome


def test_blank_batches_end_a_stall_hold_no_report_and_survive_a_kill(tmp_path):
    world = World(tmp_path, {"keep_journal": True}, **PLAN).start()
    world.online(8)
    wait(world, 12)
    assert sizes(world) == [2] * 4
    assert world.waiting[0] == "reports"
    wait(world, 24)
    assert sizes(world)[:10] == [2] * 4 + [0] * 2 + [2] * 4
    world.kill()
    wait(world.start(), 96)
    assert sum(sizes(world)) == 8 * 3
    assert world.cloud.batches.num_blank == sizes(world).count(0) <= 4
    assert sum(contributors(world.history.after(0)).values()) == pytest.approx(1)
    assert world.waiting[0] == "reports_spent"
    kinds = [
        {node.partition("-")[0] for node, _ in keys} for _, keys in world.trustee.answers.values()
    ]
    assert kinds == [{"car" if size else "blank"} for size in sizes(world)]
    assert replay_private(world.folder, LAYOUT).is_clean


@pytest.mark.slow
@pytest.mark.parametrize(("returning", "has_blanks"), [(20, False), (6, True)])
def test_a_weekend_costs_no_batch_and_cars_that_leave_cause_no_stall(
    tmp_path, returning, has_blanks
):
    world = World(tmp_path, **PLAN).start()
    cars = world.online(20)
    world.until(lambda: world.version == 10)
    for car in cars:
        car.kill()
    wait(world, 66)
    for car in cars[:returning]:
        car.start()
    wait(world, 96 if has_blanks else 12)
    assert (0 in sizes(world)) == has_blanks
    assert world.cloud.outcome or {car.spent for car in cars[:returning]} == {3}


@pytest.mark.parametrize(("options", "most"), [({}, 4), ({"max_versions": 5}, 0)])
def test_blank_batches_neither_outpace_the_deadline_nor_end_a_job(tmp_path, options, most):
    world = World(tmp_path, options, **PLAN).start()
    world.online(2)
    wait(world, 60)
    assert (sizes(world).count(0), world.cloud.outcome) == (most, "")


@pytest.mark.parametrize(("step_seconds", "steps"), [(0.1, 32), (3.1, 9), (25, 1)])
def test_a_slow_car_makes_the_steps_that_fit_into_its_turn(step_seconds, steps):
    cars = {"count": 2, "step_seconds": (step_seconds, step_seconds), "step_jitter": 0}
    result = run(cars, privacy={"batch_min": 2, "versions": 1}, seconds=60)
    assert (result.versions, result.steps) == (1, 2 * steps)


@pytest.mark.parametrize(
    ("defaults", "given", "called", "ordered"),
    [(2, None, 1, (32, 0.1)), (2, 5, 5, (5, 0.1)), (1, None, 1, (1, None)), (1, 5, 5, (5, None))],
)
@pytest.mark.parametrize("cell", ["cloud", "stop"])
def test_only_agents_that_can_bound_their_steps_are_asked_for_many_by_default(
    tmp_path, defaults, given, called, ordered, cell
):
    world = World(tmp_path, {"pace_steps": given}, defaults=defaults, clip=0.03).start()
    world.gateway()
    (car,) = world.online(1, cell)
    world.until(lambda: car.orders)
    assert (car.orders[0].steps, car.orders[0].step_bound) == ordered
    assert {call.steps for call in world.link.messages(Call)} == {called}


@pytest.mark.variations
@pytest.mark.parametrize(("versions", "wanted"), [(8, range(1, 6)), (44, (10, 20, 30, 40))])
def test_earlier_versions_are_kept_for_a_later_evaluation(tmp_path, versions, wanted):
    world = World(tmp_path, vehicles=2, reports=60, versions=versions).start()
    world.online(2)
    world.finish()
    kept = kept_versions(world.folder / "checkpoints" / OLDER)
    assert set(wanted) <= set(kept)
    assert len(kept) < 10


@pytest.mark.parametrize(("began_with", "steps"), [(None, 32), (1, 1), (2, 32)])
def test_a_standalone_job_keeps_the_defaults_of_its_folder(tmp_path, began_with, steps):
    given = {"epsilon": 4, "vehicles": 300, "batch_min": 2, "clip": 1.0, "versions": 80}
    world = World(tmp_path, defaults=began_with, reports=None, **given)
    settings = AggregatorSettings(job="co2", state_directory=tmp_path / "own", privacy=given)
    if began_with:
        world.start(settings.directory).run(1)
        world.stop()
    world.fleet.options = settings.with_privacy_defaults(LAYOUT)
    (car,) = world.start(settings.directory).online(1)
    world.until(lambda: car.orders)
    assert car.orders[0].steps == steps
    assert world.cloud.batches.plan.terms.reports == (10 if began_with == 1 else 5)
