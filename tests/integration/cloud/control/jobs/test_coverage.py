"""Every result says whom it covers, and failures outlive heartbeats, jobs and restarts."""

from math import nan

import pytest
from sqlalchemy import select

from hetertrain_cloud.client.parsing import parse
from hetertrain_cloud.console.screens import compare
from hetertrain_cloud.control.coverage.tally import Tally, causes_of
from hetertrain_cloud.control.db.tables import Job, Participation, Release
from hetertrain_cloud.control.nodes.job_news import UNCOUNTED, JobNews, JobPart, JobReport
from hetertrain_cloud.control.releases.create.provenance import facts_of
from hetertrain_cloud.control.upkeep.ledger import ParticipationLedger
from hetertrain_cloud.schemas.jobs import JobShown
from hetertrain_cloud.server.exclusions import ExclusionsWriter
from hetertrain_cloud.store.supervisor_files import BLOCK_FILE
from hetertrain_core.base.reasons import Code, Coded, refusal_in
from hetertrain_core.protocol.messages import WantedJob
from hetertrain_core.storage.records import FileFollower
from hetertrain_vehicle.releases import assignment
from hetertrain_vehicle.settings import VehicleSettings
from tests.support.builders import make_state, make_status
from tests.support.cloud.control import TASK, code, control_plane, enrol, say
from tests.support.cloud.depot import relay
from tests.support.cloud.jobs.comparisons import Rounds
from tests.support.cloud.printing import printed
from tests.support.cloud.releases import PATH

pytestmark = pytest.mark.usefixtures("route")
__all__ = ["printed"]
JOB, CARS = "/api/v1/jobs/fleet", ["car-0", "car-1", "car-2"]
POOR = "1 of 3 eligible vehicles; 1 failed, 1 declined"
TRAINS = {"doing": "training", "updates": 1, "steps": 9}
FAILS = {"doing": "train_failed", "waiting_for": "another trainer: OSError: truncated"}
DECLINES = {"job": "none", "doing": "no_job", "refused_jobs": {"fleet": "av is missing"}}


class Fleet:
    """Three cars, of which the first has met the job's target."""

    def __init__(self, bench):
        self.bench, self.client, self.ledger = (
            bench,
            bench.client(),
            ParticipationLedger(bench.plane),
        )
        options = {"task": TASK, "stop_when": "mae <= 4"}
        self.client.post("/api/v1/jobs", json={"name": "fleet", "specification": options})
        self.client.post(f"{JOB}/start")
        enrol(bench, self.client, CARS)
        self.rounds = Rounds(bench)
        self.rounds.play(7, {7: [0.77]})
        bench.plane.live.on_status(make_status(active=1, waiting_code="updates"))

    def hear(self, *said):
        for car, each in zip(CARS, said, strict=True):
            say(self.bench, car, **each)
        return self.job()

    def job(self):
        self.ledger.review()
        return self.client.get(JOB).json()

    def set(self, **columns):
        with self.bench.plane.change("test") as change:
            for name, value in columns.items():
                setattr(change.find(Job, "fleet"), name, value)

    @property
    def is_blocked(self):
        plane = self.bench.plane
        ExclusionsWriter(plane.database, plane.jobs_directory).update("fleet", is_starting=True)
        return FileFollower(BLOCK_FILE, self.rounds.directory).poll()


def alerts(bench):
    ParticipationLedger(bench.plane).review()
    found = bench.client().get("/api/v1/alerts").json()["items"]
    return {a["code"]: a for a in found if a["code"] in ("trainers_failing", "job_declined")}


@pytest.fixture
def fleet(bench):
    return Fleet(bench)


@pytest.mark.combinations
def test_stop_when_waits_for_starting_and_failed_vehicles_until_they_recover(any_bench):
    fleet = Fleet(any_bench)
    assert fleet.is_blocked, "nobody has been counted yet"
    job = fleet.hear(TRAINS, {"doing": "loading"}, {"job": "none", "doing": "no_job"})
    assert fleet.is_blocked
    assert "2 vehicles are still starting" in job["waiting_for"]["text"]
    job = fleet.hear(TRAINS, FAILS, DECLINES)
    assert (job["waiting_for"]["code"], job["coverage"]["text"]) == ("coverage", POOR)
    assert "job exclude fleet" in job["waiting_for"]["text"]
    for away in ({"is_online": False}, TRAINS | {"job": "other"}, {"doing": "training"}):
        assert fleet.hear(TRAINS, away, away)["coverage"]["text"] == POOR
        assert fleet.is_blocked
    fleet.rounds.play(9, {9: [1.0] * 3})
    assert fleet.hear(TRAINS, TRAINS, TRAINS)["coverage"]["text"] == "3 of 3 eligible vehicles"
    assert not fleet.is_blocked
    assert not alerts(any_bench)
    earlier = fleet.client.get(f"{JOB}/versions/7").json()["coverage"]
    assert earlier["text"] == "1 of 3 eligible vehicles; 2 without a result"


@pytest.mark.slow
def test_skipped_data_counts_once_and_outlives_restarts_until_it_is_repaired(fleet):
    first, second = TRAINS | {"skipped_data": (3, 100)}, TRAINS | {"skipped_data": (0, 1100)}
    text = "1 of 3 eligible vehicles; 2 without a result; 2 vehicles skipped 3 files and 1,200 rows"
    for updates in (1, 2):
        found = fleet.hear(first | {"updates": updates}, second, TRAINS)["coverage"]
        assert found["text"] == text
    assert (found["skipping"], found["skipped_files"], found["skipped_rows"]) == (2, 3, 1200)
    fleet.ledger = ParticipationLedger(fleet.bench.plane)
    for away in ({"is_online": False}, TRAINS | {"steps": 0}, {"doing": "standby"}):
        assert fleet.hear(away, away, away)["coverage"]["text"] == text
    assert fleet.hear(first, TRAINS, TRAINS)["coverage"]["skipped_rows"] == 100
    fleet.client.post(f"{JOB}/exclude", json={"nodes": ["car-0"]})
    assert "skipped" not in fleet.job()["coverage"]["text"]


@pytest.mark.variations
def test_parked_and_stuck_vehicles_do_not_block_a_job_for_ever(fleet):
    fleet.hear(TRAINS, {"is_online": False}, {"doing": "loading"})
    fleet.bench.clock.move(hours=2)
    assert not fleet.job()["coverage"]["failed"]
    assert not fleet.is_blocked


@pytest.mark.parametrize(
    ("counts", "blocks"),
    [
        ({"trained": 3, "failed": 1}, False),
        ({"trained": 80, "ready": 2500, "declined": 30, "failed": 2, "starting": 40}, False),
        ({"trained": 120, "ready": 2500, "failed": 60}, True),
        ({"trained": 10, "ready": 2960, "failed": 30}, False),
        ({"trained": 60, "declined": 30}, True),
        ({"trained": 1, "starting": 80}, True),
    ],
)
def test_a_large_fleet_is_judged_by_the_vehicles_that_were_heard(counts, blocks):
    assert Tally(eligible=3000, is_running=True, **counts).blocks_stop == blocks


def refusal(needs=(), task="a:B", **settings):
    """Return the heartbeat of an agent that refuses the job, in its own words."""
    wanted = WantedJob(job="fleet", task=task, needs=needs)
    why = assignment.job_refusal(VehicleSettings.model_construct(**settings), wanted)
    return DECLINES | {"refused_jobs": {"fleet": why}, "refusals": {"fleet": refusal_in(why)}}


@pytest.mark.variations
@pytest.mark.slow
def test_the_jobs_own_needs_exempt_vehicles_even_after_a_failure(fleet, printed):
    fleet.hear(TRAINS, FAILS, {})
    job = fleet.hear(TRAINS, *[refusal(("cores >= 9999",))] * 2)
    assert job["coverage"]["text"] == "1 of 3 eligible vehicles; 2 exempt"
    assert "the job needs cores" in printed("job status", "fleet", job)
    assert not fleet.is_blocked
    assert not alerts(fleet.bench)
    release = fleet.client.post(PATH, json={"job": "fleet", "if_better": 0}).json()
    assert "2 of its 3 vehicles" in str(release["warnings"])
    fleet.hear(TRAINS, TRAINS, refusal(("package_format >= 99",)))
    assert fleet.is_blocked


@pytest.mark.variations
@pytest.mark.slow
def test_owners_choices_block_only_a_job_that_few_vehicles_take(fleet, monkeypatch):
    monkeypatch.setattr(assignment, "find_spec", lambda _: None)
    fleet.hear(refusal(accept_jobs=()), refusal(key_holder_fingerprint="0"), refusal())
    assert fleet.is_blocked
    enrol(fleet.bench, fleet.client, vans := [f"van-{i}" for i in range(16)])
    for van in vans:
        say(fleet.bench, van, **TRAINS)
    assert "3 exempt" in fleet.job()["coverage"]["text"]
    assert not fleet.is_blocked
    assert not alerts(fleet.bench)


@pytest.mark.variations
@pytest.mark.slow
def test_a_single_failure_after_an_update_clears_without_a_turn(fleet):
    rests = {"doing": "standby"}
    damage = "package_damaged: a.py; the package is fetched again"
    repairs = FAILS | {"failure": Coded.of(Code.PACKAGE_DAMAGED, damage)}
    fleet.hear(TRAINS, rests, rests)
    fleet.hear(FAILS, FAILS, repairs)
    assert fleet.hear(FAILS, FAILS, repairs)["dropouts"][0]["nodes"] == CARS[:2]
    assert fleet.hear(rests, rests, rests)["coverage"]["failed"] == 1
    fleet.hear(FAILS, rests, rests)
    assert fleet.hear(rests, rests, rests)["coverage"]["failed"] == 2


@pytest.mark.combinations
@pytest.mark.variations
@pytest.mark.parametrize(("labels", "warns"), [({}, True), ({"kind": "van"}, False)])
def test_a_release_warns_of_the_excluded_vehicles_that_it_reaches(fleet, labels, warns):
    fleet.client.post(f"{JOB}/exclude", json={"nodes": CARS[1:]})
    fleet.hear(TRAINS, FAILS, DECLINES)
    release = fleet.client.post(PATH, json={"job": "fleet", "labels": labels}).json()
    assert ("deliberately left out" in str(release["warnings"])) == warns


def test_a_loop_that_ends_normally_has_not_failed():
    news = JobNews()
    ended = Coded.of(Code.LOOP_ENDED, "it closed its pipe")
    news.add(None, make_state("a", doing="train_failed", failure=ended, updates=3))
    assert list(news.peek().values()) == [JobReport(JobPart.TRAINED, UNCOUNTED)]


def test_causes_are_grouped_and_bounded():
    same = {
        f"car-{i}": JobReport(JobPart.FAILED, f"/{'x' * i}/a.jpg: {i} bytes") for i in range(99)
    }
    causes = causes_of(same | {name: JobReport(JobPart.FAILED, name) for name in "abcde"})
    assert [(each.vehicles, len(each.nodes)) for each in causes] == [(99, 3), (1, 1), (1, 1)]


@pytest.mark.variations
@pytest.mark.slow
def test_alerts_outlive_the_job_and_a_restart_until_the_vehicles_are_excluded(fleet, printed):
    fleet.hear(TRAINS, FAILS, DECLINES)
    fleet.set(state="completed")
    status = printed("job status", "fleet", fleet.hear(*[TRAINS | {"doing": "resting"}] * 3))
    assert POOR in status
    assert status.endswith("Next: hetertrain node show car-1\n")
    with control_plane(fleet.bench.directory) as restarted:
        found = alerts(restarted)
    assert "car-1: OSError: truncated" in found["trainers_failing"]["text"]
    assert "car-2: av is missing" in found["job_declined"]["text"]
    assert "node show car-2" in found["job_declined"]["advice"]
    fleet.client.post(f"{JOB}/exclude", json={"nodes": ["car-1"]})
    assert list(alerts(fleet.bench)) == ["job_declined"]
    fleet.bench.clock.move(days=8)
    assert not alerts(fleet.bench)
    assert fleet.job()["coverage"]["text"] == "1 of 3 eligible vehicles; 1 declined, 1 excluded"


def test_a_release_is_refused_if_most_vehicles_have_failed(fleet):
    fleet.hear(TRAINS, FAILS, FAILS)
    assert code(fleet.client.post(PATH, json={"job": "fleet"})) == "coverage_poor"
    made = fleet.client.post(PATH, json={"job": "fleet", "accept": ["coverage_poor"]}).json()
    assert "1 of 3 eligible vehicles; 2 failed" in made["origin"]["accepted"][0]["text"]


def test_a_release_is_not_refused_because_most_vehicles_decline_to_train(fleet):
    fleet.hear(TRAINS, DECLINES, DECLINES)
    made = fleet.client.post(PATH, json={"job": "fleet"}).json()
    assert any("1 of 3 eligible vehicles; 2 declined" in each for each in made["warnings"])


@pytest.mark.variations
@pytest.mark.slow
def test_a_release_carries_its_coverage_and_keeps_the_alerts_until_it_is_replaced(fleet, printed):
    fleet.hear(TRAINS, FAILS, DECLINES)
    fleet.set(state="completed")
    assert code(fleet.client.post(PATH, json={"job": "fleet", "if_better": 0})) == "coverage_poor"
    made = fleet.client.post(PATH, json={"job": "fleet"}).json()
    assert any(POOR in each for each in made["warnings"])
    with fleet.bench.plane.database.read() as transaction:
        job = transaction.get(Job, "fleet")
    assert facts_of(fleet.bench.plane.stores, job, "fleet-1")["about"]["coverage"]["text"] == POOR
    fleet.rounds.set_state("fleet-1", "complete")
    fleet.bench.clock.move(days=8)
    assert len(alerts(fleet.bench)) == 2
    fleet.rounds.release()
    with fleet.bench.plane.change("test") as change:
        change.find(Release, "fleet-2").job = "successor"
    assert not alerts(fleet.bench)
    status = printed("job status", "fleet", fleet.job())
    assert status.endswith("Next: hetertrain release show fleet-2\n")
    assert "Promoted" not in status


def test_a_failed_evaluation_counts_and_ranks_its_job_last(fleet):
    fleet.rounds.play(8, {8: [0.6] * 3})
    whole = fleet.hear(TRAINS, TRAINS, TRAINS) | {"name": "whole"}
    fleet.rounds.play(9, {9: [0.1, 0.1, nan]})
    broken = fleet.job()
    assert broken["coverage"]["text"] == "2 of 3 eligible vehicles; 1 failed"
    assert "mae is not finite" in alerts(fleet.bench)["trainers_failing"]["text"]
    rows = compare.best_rows(parse(list[JobShown], [broken, whole]), {}, {})
    assert [row["key"] for row in rows] == ["whole", "fleet"]


def test_vehicles_behind_a_cell_count(fleet):
    said = TRAINS, FAILS, {"refused_jobs": DECLINES["refused_jobs"]}
    members = (make_state(n, **s) for n, s in zip(CARS, said, strict=True))
    relay(fleet.bench.plane.live, "edge", *members)
    assert fleet.job()["coverage"]["text"] == POOR


@pytest.mark.variations
def test_a_job_of_an_earlier_release_has_unknown_coverage(fleet, printed):
    fleet.set(state="completed", tally=None)
    assert "Coverage     unknown" in printed("job status", "fleet", fleet.hear(*[TRAINS] * 3))


@pytest.mark.variations
def test_forgetting_a_vehicle_and_deleting_a_job_erase_their_rows(fleet):
    def stored():
        with fleet.bench.plane.database.read() as transaction:
            columns = Participation.node, Participation.reason, Job.tally
            return [each for column in columns for each in transaction.scalars(select(column))]

    fleet.hear(TRAINS, FAILS, DECLINES)
    assert fleet.client.post("/api/v1/nodes/car-1/decommission").is_success
    assert fleet.client.post("/api/v1/nodes/car-1/forget").is_success
    assert "car-1" not in str(stored())
    assert "truncated" not in str(stored())
    fleet.set(state="completed")
    assert fleet.client.delete(f"{JOB}?confirm=true").is_success
    assert not stored()
