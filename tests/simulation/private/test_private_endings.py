"""How a private job ends early, and what it says when it cannot reach its end."""

import re

import pytest

from hetertrain_cloud.store.records.evaluation_record import EvaluationRecord
from hetertrain_core.base.errors import PrivacyError
from hetertrain_core.evaluation.evaluation import Result, summarise
from tests.support.simulation.private_world import World

HOUR = 3600.0
MEASURED = {"node": "cloud", "metrics": {"r2": 0.95}}


def assert_ended(world: World) -> None:
    with pytest.raises(PrivacyError, match="plan_ended"):
        world.trustee.holder.make_plan(world.cloud.batches.plan.terms)


@pytest.mark.parametrize("missing", ["left", "refuse"])
@pytest.mark.slow
def test_a_job_says_after_a_day_that_its_other_vehicles_do_not_report(tmp_path, missing):
    world = World(tmp_path, vehicles=10, reports=2, versions=4).start()
    cars = world.online(4)
    world.until(lambda: world.version == 1)
    if missing == "left":
        for car in cars:
            car.kill()
    else:
        world.online(6, fingerprint="0" * 64)
    world.run(10)
    world.run(23 * HOUR)
    assert world.waiting[0] == "reports"
    assert "6 of the 10 planned vehicles have never reported" in world.waiting[1]
    world.run(2 * HOUR)
    assert world.waiting[0] == "reports_overdue"
    assert "no report has arrived for 25 hours" in world.waiting[1]
    assert "stop the job and use its versions" in world.waiting[1]
    world.online(1)
    world.run(10)
    assert world.waiting[0] == "reports"


def test_max_versions_ends_the_plan_even_if_the_key_holder_is_down_then(tmp_path):
    world = World(tmp_path, {"max_versions": 1}, epsilon=4).start()
    cars = world.online(5)
    world.until(lambda: world.version == 1)
    world.trustee.is_down = True
    world.run(10)
    assert (world.cloud.outcome, world.waiting[0]) == ("", "key_holder")
    world.kill()
    world.trustee.is_down = False
    world.start().finish()
    assert (world.cloud.outcome, world.version) == ("reached max_versions (1)", 1)
    assert sum(car.spent for car in cars) == 4
    assert_ended(world)


def test_stop_when_ends_the_plan(tmp_path):
    world = World(tmp_path, {"stop_when": "r2 >= 0.9"}, epsilon=4).start()
    world.online(3)
    world.run(5)
    standing, summary = world.cloud.evaluation.standing, summarise([Result(**MEASURED)])
    standing.record(EvaluationRecord(version=0, source=standing.source, digest="", summary=summary))
    world.finish()
    assert re.search(r"r2 >= 0\.9\b.*0\.95", world.cloud.outcome)
    assert_ended(world)


def test_a_job_spends_neither_budget_nor_time_while_its_vehicles_record(tmp_path):
    world = World(tmp_path, {"deadline_days": 1}, epsilon=4)
    world.fleet.cloud.opens_at = world.fleet.wall_milliseconds() / 1000 + 72 * HOUR
    cars = world.start().online(5)
    world.run(10)
    world.skip(48 * HOUR)
    world.stop()
    world.start().run(60)

    assert (sum(car.spent for car in cars), world.version) == (0, 0)
    assert (world.waiting[0], world.cloud.outcome) == ("recording", "")

    world.skip(24 * HOUR)
    world.finish()
    assert (world.version, world.cloud.batches.num_blank) == (3, 0)
