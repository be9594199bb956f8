"""Whose evaluation results count in a secured job: a node's own, a gateway's, or a heartbeat's."""

import pytest

from hetertrain_cloud.store.supervisor_files import BLOCK_FILE
from hetertrain_core.evaluation.evaluation import Result
from hetertrain_core.evaluation.messages import EvaluationReport
from hetertrain_core.link.downlink.downlink import Downlink
from hetertrain_core.protocol import topics
from hetertrain_core.protocol.frames import pack
from tests.support.builders import make_state
from tests.support.cloud.jobs.reported_job import ReportedJob

CARS, GHOSTS = ("a", "b", "c"), ("w", "x", "y", "z")


@pytest.fixture
def job(tmp_path):
    job = ReportedJob(tmp_path)
    job.next_round()
    yield job
    job.driver.close(job.now)


def test_metrics_in_heartbeats_are_no_results(job):
    job.beat(CARS)
    assert not job.history.measured(1)
    assert not job.driver.check_end()


@pytest.mark.parametrize("is_relayed", [False, True])
def test_unsigned_results_never_outvote_signed_ones(job, is_relayed):
    job.report(CARS)
    job.next_round()
    job.restart()
    job.rounds.roster.clear()  # As if the broker had hidden the cars for a week.
    if is_relayed:
        job.report((*GHOSTS, "a"), "gateway", 0.01, request=None)
    else:
        job.beat((*GHOSTS, "a"))
    assert not job.driver.check_end()
    assert not job.stored(2)
    job.report(CARS)
    assert job.stored(2) == dict.fromkeys(CARS, 2.0)
    assert (job.driver.versions.files.best, job.history.measured(2)) == (1, {"mae": 2.0})


def test_unsigned_results_do_not_end_a_job_whose_vehicles_have_yet_to_answer(job):
    job.beat(CARS, plan="")
    job.beat(GHOSTS)
    assert not job.stored(1)
    assert not job.driver.check_end()


def test_an_unsigned_result_suspends_nobody(job):
    for _ in range(3):
        job.beat(GHOSTS, 1.0)
        job.beat("a", 100.0, agreement=0.0)
        job.next_round()
    assert not job.on_nodes.watch.suspended


@pytest.mark.parametrize("via", [None, "honest"])
def test_a_gateway_cannot_replace_the_result_of_a_vehicle_in_another_cell(job, via):
    job.report(CARS, via)
    job.next_round()
    job.report("a", "rogue", 9.0)
    assert job.stored(2) == {"a": 18.0}, "it may have roamed"
    assert job.driver.cell.evaluation._owed(make_state("a"))
    job.restart()
    assert job.driver.cell.evaluation._owed(make_state("a"))
    job.report(CARS, via)
    job.report(CARS, "rogue", 9.0)
    assert job.stored(2) == dict.fromkeys(CARS, 2.0)


@pytest.mark.parametrize("usual", [None, "other", "gateway"])
def test_only_its_usual_route_can_have_a_vehicle_suspended(job, usual):
    job.report((*CARS, "d"), usual)
    for _ in range(3):
        job.next_round()
        job.report("d", "gateway", 100.0, agreement=0.0)
        job.report(CARS, usual)
        if job.on_nodes.watch.suspended:
            break
    assert bool(job.on_nodes.watch.suspended) == (usual == "gateway")
    assert job.on_nodes.watch.suspects["d"].is_named


def test_a_gateway_reports_for_a_limited_number_of_nodes(job, monkeypatch):
    for module in ("rounds", "routes"):
        monkeypatch.setattr(f"hetertrain_cloud.evaluation.{module}.CELL_NODES_MAX", 2)
    job.report("wxy", "rogue")
    job.restart()
    job.report("z", "rogue")
    job.report("ab", "honest")
    assert job.stored(1).keys() == job.rounds.roster.keys() == {*"abwx"}
    assert job.refused == {"frame_results": 1}
    job.next_round()
    job.report("yz", "rogue")
    assert job.rounds.answered() == {*"yz"}


def test_a_gateway_does_not_pass_on_what_another_gateway_relays():
    frame = pack(EvaluationReport(node="rogue", results=(Result(node="car"),)))
    ready = Downlink("fleet", "east").received(topics.up("fleet", "east", "t2", "rogue"), frame, 0)
    assert [event.reason for event in ready.events] == ["frame_identity"]


def block(job, is_blocked):
    BLOCK_FILE.write(job.folder, is_blocked)
    job.driver.evaluation.poll_released()


@pytest.mark.parametrize(("error", "ends"), [(0.1, True), (30.0, False)])
def test_stop_when_waits_for_the_results_of_vehicles_that_recover(job, error, ends):
    block(job, True)
    job.report(["a"], factor=0.1)
    assert not job.driver.check_end()
    job.beat(["b", "c"], plan="", heartbeat_seconds=600)
    block(job, False)
    job.settle()
    assert not job.driver.check_end()
    job.report(["b", "c"], factor=error)
    assert bool(job.driver.check_end()) == ends


@pytest.mark.parametrize("how", [{"failure": "OSError"}, {"factor": float("nan")}])
@pytest.mark.parametrize(("num_sound", "ends"), [(2, False), (12, True)])
def test_stop_when_does_not_pass_if_many_evaluations_fail(job, how, num_sound, ends):
    job.report(["broken"], **{"factor": 0.1} | how)
    job.report([f"car-{i}" for i in range(num_sound)], factor=0.1)
    assert bool(job.driver.check_end()) == ends
