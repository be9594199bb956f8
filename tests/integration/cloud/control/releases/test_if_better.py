"""``release create --if-better`` releases only what beats the released model on the same data."""

from __future__ import annotations

import json
from dataclasses import asdict
from math import nan

import pytest

from hetertrain_cloud.control.db.tables import Job
from hetertrain_cloud.store.records.code_record import CODES_NOTE, CodeRecord, JobCode
from tests.support.cloud.control import JOB, code, enrol
from tests.support.cloud.jobs.comparisons import Rounds
from tests.support.cloud.releases import PATH, run, weights_only

__all__ = ["run", "weights_only"]
ONES = [1.0] * 4


@pytest.fixture
def rounds(bench):
    """A running job whose best version is 7, with two cars in the north and two in the south."""
    client = bench.client()
    assert client.post("/api/v1/jobs", json=JOB).is_success
    assert client.post("/api/v1/jobs/fleet/start").is_success
    enrol(bench, client, ["car-0", "car-1"], labels={"region": "north"})
    enrol(bench, client, ["car-2", "car-3"], labels={"region": "south"})
    made = Rounds(bench)
    made.play(7, {7: ONES})
    return made


def attempt(rounds, **more):
    """Return the refusal's code, or why the version was released."""
    answer = rounds.bench.client().post(PATH, json={"job": "fleet", "if_better": 0.03} | more)
    return answer.json()["origin"]["improvement"] if answer.is_success else code(answer)


@pytest.mark.slow
def test_a_timer_releases_each_real_improvement_once(rounds):
    assert attempt(rounds) == "version 7 replaces no other released model"
    assert attempt(rounds) == "already_released"
    rounds.set_state("fleet-1", "complete")
    assert attempt(rounds) == "already_released"

    rounds.play(9, {9: [0.98] * 4, 7: ONES})
    assert attempt(rounds) == "not_better"

    # In winter, version 12 is worse than version 7 once was, and better than that is now.
    rounds.play(12, {12: [1.5] * 4, 7: [3.0] * 4})
    assert attempt(rounds) == (
        "version 12 is 50% better than fleet-1 (version 7) in mae, on the median vehicle "
        "(worse on 0 of 4)"
    )
    assert len(rounds.bench.client().get(PATH).json()["items"]) == 2


@pytest.mark.slow
def test_one_broken_sensor_neither_forces_nor_blocks_a_release(rounds):
    rounds.release()
    rounds.play(9, {9: [1.0, 1.0, 1.0, 5.0], 7: [1.0, 1.0, 1.0, 9000.0]})
    assert attempt(rounds) == "not_better"
    rounds.play(10, {10: [0.9, 0.9, 0.9, nan], 7: ONES})
    assert attempt(rounds).startswith("version 10 is 10% better")


def test_a_release_for_a_label_is_judged_by_the_vehicles_that_have_it(rounds):
    rounds.release()
    errors = {9: [0.5, 0.5, 1.1, 1.1], 7: ONES}
    rounds.play(9, errors)
    assert attempt(rounds, labels={"region": "south"}) == "not_better"
    rounds.answer(7, [9.0] * 4)  # The next round has begun.
    assert attempt(rounds, labels={"region": "south"}) == "comparison_pending"
    rounds.play(9, errors)
    assert attempt(rounds, labels={"region": "north"}).startswith("version 9 is 50% better")
    rounds.set_state("fleet-2", "complete")
    assert attempt(rounds, labels={"region": "north"}) == "already_released"


@pytest.mark.slow
def test_a_missing_or_old_comparison_releases_nothing(rounds):
    rounds.release()
    rounds.play(9, {9: [0.1] * 4})
    assert attempt(rounds) == "comparison_pending"
    assert rounds.bench.client().post("/api/v1/jobs/fleet/stop").is_success
    assert attempt(rounds) == "not_compared"

    rounds.play(9, {9: [0.1] * 4, 7: ONES})
    rounds.bench.clock.move(days=15)
    assert attempt(rounds) == "not_compared"

    rounds.play(9, {9: [0.1] * 4, 7: ONES})
    assert attempt(rounds).startswith("version 9 is 90% better")


def test_models_of_different_code_are_not_compared(rounds):
    rounds.release()
    rounds.play(9, {9: [0.1] * 4, 7: ONES})

    def advised():
        job = rounds.bench.client().get("/api/v1/jobs/fleet").json()
        return job["comparison"]["successor_command"]

    assert "--if-better" in advised()
    rounds.note(CODES_NOTE.name, json.dumps([asdict(CodeRecord(8, JobCode()))]))
    assert attempt(rounds) == "not_comparable"
    assert "--if-better" not in advised()

    rounds.release("rolling_out")  # By hand, and without enough evidence to complete.
    rounds.play(12, {12: [0.05] * 4, 9: [0.1] * 4})
    assert attempt(rounds).startswith("version 12 is 50% better than fleet-2")


def test_what_needs_an_operator_is_told_from_what_needs_time(rounds):
    name = rounds.release("unsigned")
    assert attempt(rounds) == "version 7 replaces no other released model"
    for each in (name, "fleet-2"):
        rounds.set_state(each, "failed")
    assert attempt(rounds) == "export_failed"
    assert attempt(rounds, version=7) == "options_contradict"


def test_a_timer_supersedes_a_rollout_with_a_version_that_beats_it_and_its_predecessor(rounds):
    rounds.release()
    rounds.play(9, {9: [0.5] * 4, 7: ONES})
    rounds.release("rolling_out")
    assert attempt(rounds) == "already_released"

    rounds.play(10, {10: [0.495] * 4, 9: [0.5] * 4, 7: ONES})
    assert attempt(rounds) == "not_better"
    rounds.play(11, {11: [0.25] * 4, 9: [0.5] * 4, 7: ONES})
    assert attempt(rounds).startswith("version 11 is 50% better than fleet-2")


def test_a_version_that_was_taken_back_is_released_only_by_its_number(rounds):
    rounds.release("taken_back")
    client = rounds.bench.client()
    assert attempt(rounds) == "version_taken_back"
    assert code(client.post(PATH, json={"job": "fleet"})) == "version_taken_back"
    named = client.post(PATH, json={"job": "fleet", "version": 7}).json()
    assert named["warnings"][0] == "version 7 was rolled back as fleet-1 (a test says so)"


@pytest.mark.slow
def test_a_timer_stops_after_two_take_backs_in_a_row(rounds):
    rounds.release()
    for version in (9, 10):
        rounds.play(version, {version: [0.5] * 4, 7: ONES})
        assert attempt(rounds).startswith(f"version {version} is 50% better")
        rounds.set_state(f"fleet-{version - 7}", "taken_back")
    rounds.play(11, {11: [0.5] * 4, 7: ONES})
    assert attempt(rounds) == "release_stuck"
    rounds.release()
    rounds.play(12, {12: [0.5] * 4, 11: ONES})
    assert attempt(rounds).startswith("version 12 is 50% better")


def test_a_model_of_a_deleted_job_is_not_replaced_without_a_comparison(rounds):
    rounds.release()
    client = rounds.bench.client()
    with rounds.bench.plane.database.begin() as transaction:
        job = transaction.get_one(Job, "fleet")
        job.wanted = job.state = "stopped"
    deleted = client.delete("/api/v1/jobs/fleet")
    assert deleted.is_success, deleted.text
    rounds.bench.clock.move(hours=1)
    assert client.post("/api/v1/jobs", json=JOB).is_success
    again = Rounds(rounds.bench)
    again.play(3, {3: [9.0] * 4})
    assert attempt(again) == "not_comparable"
    again.release(accept=["version_worse"])
    assert attempt(again) == "already_released"


@pytest.mark.usefixtures("weights_only")
def test_the_command_has_an_exit_code_and_json_for_each_outcome(rounds, run):
    def timer(more=""):
        ran = run(f"release create fleet --if-better 3% {more}")
        return ran.code, ran.out

    exit_code, printed = timer("--json")
    made = json.loads(printed)
    assert (exit_code, made["outcome"], made["release"]["publisher"]) == (0, "released", "anna")
    rounds.set_state("fleet-1", "complete")
    rounds.play(9, {9: [0.98] * 4, 7: ONES})
    assert timer() == (
        14,
        "Nothing was released: version 9 is 2% better than fleet-1 (version 7) in mae, "
        "on the median vehicle (worse on 0 of 4), and must be 3% better.\n",
    )
    rounds.bench.clock.move(days=15)
    exit_code, printed = timer("--json")
    assert (exit_code, json.loads(printed)["outcome"]) == (11, "not_compared")
