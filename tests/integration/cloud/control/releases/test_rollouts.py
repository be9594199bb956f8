"""Verdicts in the database, and what the control plane makes of them."""

from __future__ import annotations

import re

import pytest
from sqlalchemy import delete, select

from hetertrain_cloud.control.db.tables import Release, ReleaseVerdict
from hetertrain_cloud.control.releases.releases import files_in_use
from hetertrain_cloud.control.releases.rollout.rollout import KEPT
from hetertrain_core.releases.release import RECALLED, SILENT
from tests.support.cloud.control import enrol
from tests.support.cloud.rollouts import Cloud

pytestmark = pytest.mark.usefixtures("route")


@pytest.fixture
def cloud(bench):
    return Cloud(bench, 5)


@pytest.mark.combinations
def test_verdicts_outlast_last_wills_and_restarts(any_bench):
    cloud = Cloud(any_bench, 5)
    cloud.release()
    for car in range(3):
        cloud.say(1, car, is_good=True, why="a\0")
        cloud.say(1, car, state="downloading", is_online=False)
        assert cloud.show(1)["good"] == car + 1
        cloud.restart()
    assert (cloud.show(1)["state"], cloud.alerts()) == ("complete", {})
    assert [each["state"] for each in cloud.show(1, "/vehicles")["items"]] == ["in_use"] * 3
    (own,) = cloud.client.get("/api/v1/nodes/car-0/releases").json()["items"]
    assert own["name"] == "slope-1"


@pytest.mark.combinations
def test_the_database_counts_how_far_a_release_has_come(any_bench):
    cloud = Cloud(any_bench, 5)
    enrol(any_bench, cloud.client, ["bus"], labels={"region": "south"})
    cloud.release(labels={"region": "north"})
    cloud.say(1, 0, is_good=True, reports=30)
    cloud.say(1, 1)
    cloud.say(1, 2, state="damaged")
    cloud.say(1, 3, state="downloading")
    counts = {"target": 5, "running": 3, "passed": 1, "unchecked": 0, "failed": 1}
    assert cloud.show(1)["reach"] == counts | {"others": {"downloading": 1}}
    assert cloud.client.get("/api/v1/fleet/models").json()["items"][0]["reporting"] == 1
    nodes = cloud.client.get("/api/v1/nodes").json()["items"]
    assert [each["name"] for each in nodes if each["releases"]] == ["car-0", "car-1", "car-2"]
    (own,) = cloud.client.get("/api/v1/nodes/car-0").json()["releases"]
    assert (own["name"], own["state"]) == ("slope-1", "in_use")


@pytest.mark.variations
@pytest.mark.slow
def test_verdicts_count_after_completion(cloud):
    for number in (1, 2):
        cloud.release()
        cloud.say(number, 0, 1, 2, is_good=True)
        assert cloud.show(number)["state"] == "complete"
    cloud.say(2, 3, is_good=False)
    assert cloud.alerts() == {}, "one vehicle may be faulty"
    cloud.say(2, 4, is_good=False)
    assert "2 of 5 vehicles failed its rule" in cloud.alerts()["release_taken_back"]


@pytest.mark.variations
@pytest.mark.slow
def test_a_complete_successor_ends_the_alert_of_a_take_back(cloud):
    cloud.release()
    cloud.say(1, 0, 1, is_good=False)
    assert cloud.show(1)["state"] == "taken_back"
    cloud.release()
    assert "release_taken_back" in cloud.alerts()
    cloud.say(2, *range(5), is_good=True)
    assert cloud.alerts() == {}


def test_a_take_backs_reason_leaves_out_what_a_vehicle_was_waiting_for(cloud):
    cloud.release()
    why = "mae is 2, asked for is <= 1"
    cloud.say(1, 0, 1, is_good=False, state="waiting", why=f"it has not switched back yet; {why}")
    assert re.fullmatch(r"2 of 2 [^:]+car-0: mae\D+2\D+<= 1", cloud.show(1)["reason"])


def test_the_first_verdict_after_an_upgrade_does_not_decide_alone(cloud):
    cloud.release()
    cloud.say(1, *range(5), is_good=True)
    cloud.show(1)
    with cloud.bench.plane.database.begin() as transaction:
        transaction.execute(delete(ReleaseVerdict))
    cloud.restart()
    cloud.say(1, 0, is_good=False)
    assert cloud.show(1)["state"] == "complete"


def test_a_vehicle_that_finds_a_release_worse_is_offered_the_one_before(cloud):
    frames = []
    for number in (1, 2):
        frames.append(cloud.release())
        cloud.say(number, *range(4), is_good=True)
        assert cloud.frames(4)[0] == frames[-1]
    cloud.say(2, 4, is_good=False)
    assert [cloud.frames(car)[0] for car in (4, 0)] == frames


@pytest.mark.parametrize(
    ("good", "worse", "state"),
    [(5, 0, "complete"), (4, 1, "complete"), (4, 0, "rolling_out"), (0, 4, "taken_back")],
)
@pytest.mark.slow
@pytest.mark.variations
def test_a_stage_waits_for_no_more_vehicles_than_there_are(cloud, good, worse, state):
    cloud.release(vehicles=20)
    assert "it is for 5 vehicles" in cloud.show(1)["warnings"][0]
    cloud.say(1, *range(good), is_good=True)
    cloud.say(1, *range(good, good + worse), is_good=False)
    assert cloud.show(1)["state"] == state


def test_a_release_without_a_rule_says_that_nothing_rolls_it_back(cloud):
    cloud.release(watch="")
    assert "--watch" not in str(cloud.show(1)["warnings"])


def test_a_rollout_is_stalled_after_a_day_without_progress(cloud):
    cloud.release()
    for day in range(3):
        cloud.say(1, 0, why=f"{day} of 20 reports")
        assert cloud.alerts() == {}
        cloud.bench.clock.move(hours=25)
    assert "4 not reporting yet, 1 in use (car-0: 2 of 20" in cloud.alerts()["release_stalled"]


@pytest.mark.variations
def test_a_rollout_that_cannot_end_is_stalled_at_once(cloud):
    cloud.release()
    cloud.say(1, 0, 1, 2, why=SILENT)
    assert cloud.alerts().keys() == {"release_stalled", "release_failing"}
    assert "no reports" in cloud.show(1)["waiting_for"]


def test_a_first_stage_stays_small_when_its_vehicles_enrol_later(cloud):
    frame = cloud.release(share=0.2, labels={"region": "south"})
    assert "no active vehicle" in cloud.alerts()["release_stalled"]
    enrol(cloud.bench, cloud.client, [f"car-{i}" for i in range(5, 10)], labels={"region": "south"})
    assert sum(frame in cloud.frames(car, "south") for car in range(5, 10)) == 1


def test_a_restored_cloud_learns_what_it_has_forgotten(cloud):
    cloud.release()
    cloud.say(1, *range(5), is_good=True)
    cloud.digests[2] = "2" * 64
    cloud.say(2, 4)
    cloud.say(1, 0, state="taken_back", why=RECALLED, is_good=True)
    assert cloud.alerts().keys() == {"release_returned", "release_unknown"}
    cloud.say(1, 1, state="taken_back", why=RECALLED, is_good=True)
    assert cloud.show(1)["state"] == "taken_back"


@pytest.mark.variations
@pytest.mark.slow
def test_verdicts_and_files_of_old_releases_are_bounded(cloud):
    for number in range(1, KEPT + 4):
        cloud.release()
        cloud.say(number, *range(5), is_good=True)
        assert cloud.show(number)["state"] == "complete"
    with cloud.bench.plane.database.read() as transaction:
        assert len(transaction.scalars(select(ReleaseVerdict)).all()) == 5 * KEPT
        assert len(files_in_use(transaction.scalars(select(Release)))) == 2 * (KEPT + 1)
    assert cloud.show(1)["good"] == 5
