"""Excluding vehicles from a job, and jobs that yield their vehicles, in the control plane."""

import numpy as np
import pytest

from hetertrain_cloud.control.db.tables import Job
from hetertrain_cloud.control.jobs.jobs import end_rollback, wanted_jobs
from hetertrain_cloud.control.jobs.models import kept
from hetertrain_cloud.control.upkeep.yielding import Yielding
from hetertrain_cloud.server import exclusions
from hetertrain_cloud.store.checkpoints import CheckpointStore
from hetertrain_cloud.store.history import open_store
from hetertrain_cloud.store.records.code_record import CODES_NOTE, CodeRecord, JobCode
from hetertrain_cloud.store.supervisor_files import EXCLUSIONS_FILE, GROUPS_FILE
from hetertrain_core.base.errors import StoreError
from hetertrain_core.evaluation.sample import place_of
from hetertrain_core.protocol.exclusions import Exclusions
from hetertrain_core.protocol.model import Checkpoint
from hetertrain_core.storage.records import FileFollower
from tests.support.builders import make_status, note_version
from tests.support.cloud.control import JOB, code, enrol
from tests.support.simulation.private_world import LAYOUT

PATH = "/api/v1/jobs/fleet"


@pytest.fixture
def client(bench):
    made = bench.client()
    assert made.post("/api/v1/jobs", json=JOB).is_success
    enrol(bench, made, ["car-1", "car-2", "car_3", "car-3"], labels={"region": "north"})
    return made


def send(client, action, *nodes):
    answer = client.post(f"{PATH}/{action}", json={"nodes": nodes})
    assert answer.is_success, answer.text
    return answer.json()


def save(bench, versions):
    store = CheckpointStore(bench.directory / "jobs" / "fleet" / "checkpoints", LAYOUT)
    vector, integers = np.zeros(LAYOUT.size, np.float32), np.zeros(LAYOUT.integer_size, np.int64)
    for version in versions:
        store.save(Checkpoint(version, vector, integers), {})


def test_exclusion_and_inclusion_are_audited_once_and_replace_each_other(client):
    send(client, "exclude", "car-1", "car-2")
    send(client, "exclude", "car-1")
    job = send(client, "include", "car-2")

    assert job["excluded"] == [{"node": "car-1", "sound_version": None}]
    assert job["included"] == ["car-2"]
    entries = client.get("/api/v1/audit", params={"kind": "job"}).json()["items"]
    assert [each["action"] for each in entries] == [
        "job_nodes_included",
        "job_nodes_excluded",
        "job_created",
    ]
    assert client.post("/api/v1/jobs", json=JOB).json()["excluded"] == job["excluded"]


def test_only_enrolled_vehicles_can_be_excluded(bench, client):
    enrol(bench, client, ["stop"], role="edge")
    assert code(client.post(f"{PATH}/exclude", json={"nodes": ["stop"]})) == "not_a_vehicle"
    assert client.post(f"{PATH}/exclude", json={"nodes": ["car-1", "car-9"]}).status_code == 404
    assert client.get(PATH).json()["excluded"] == []


@pytest.mark.slow
def test_a_version_from_before_a_cars_first_update_outlives_thinning(bench, client):
    folder = bench.directory / "jobs" / "fleet"
    note_version(folder, 100, ["car-3", 1, 0, 1, 1, 1.0])
    note_version(folder, 960, ["car_3", 1, 0, 1, 1, 1.0])
    save(bench, range(0, 1000, 10))

    (excluded,) = send(client, "exclude", "car_3")["excluded"]
    save(bench, range(1000, 100_000, 1000))

    assert 100 < excluded["sound_version"] < 960
    assert excluded["sound_version"] in kept(folder)
    assert client.post(f"{PATH}/versions/{excluded['sound_version']}/rollback").is_success
    with bench.plane.change("test") as change:
        end_rollback(change, "fleet", excluded["sound_version"], "")
    assert client.get(PATH).json()["excluded"] == [{"node": "car_3", "sound_version": None}]


def test_no_version_from_before_a_new_model_is_suggested(bench, client):
    folder = bench.directory / "jobs" / "fleet"
    note_version(folder, 15, *([car, 1, 0, 1, 1, 1.0] for car in ("car-1", "car-2", "car-3")))
    save(bench, [0, 10, 20])
    assert send(client, "exclude", "car-1")["excluded"][0]["sound_version"] == 10
    store = open_store(folder)
    CODES_NOTE.write(
        store, [CodeRecord(30, JobCode(1, generation=1)), CodeRecord(45, JobCode(2, 1))]
    )
    store.close(0.0)
    note_version(folder, 41, ["car-2", 2, 40, 1, 1, 1.0])
    save(bench, [30, 40, 50])

    excluded = send(client, "exclude", "car-2", "car-3")["excluded"]

    assert [each["sound_version"] for each in excluded] == [None, 40, None]


def test_an_aggregator_learns_which_vehicles_share_a_label(bench, client):
    enrol(bench, client, ["bus"], labels={"region": "south"})
    folder = bench.directory / "jobs"
    exclusions.ExclusionsWriter(bench.plane.database, folder).update("fleet", is_starting=True)
    small, large = sorted(FileFollower(GROUPS_FILE, folder / "fleet").poll(), key=len)
    assert (small, len(large)) == ((place_of("bus"),), 4)


def test_a_running_aggregator_learns_who_is_excluded_and_who_has_left(bench, client, monkeypatch):
    monkeypatch.setattr(exclusions, "CORE_SHARE", float("inf"))
    writer = exclusions.ExclusionsWriter(bench.plane.database, bench.directory / "jobs")
    reader = FileFollower(EXCLUSIONS_FILE, bench.directory / "jobs" / "fleet")

    def news():
        writer.update("fleet", is_starting=False)
        return reader.poll()

    assert (news(), news()) == (Exclusions(), None)
    send(client, "exclude", "car-1")
    assert client.post("/api/v1/nodes/car-2/revoke").is_success
    assert client.post("/api/v1/nodes/car-3/decommission").is_success
    assert news() == Exclusions(excluded={"car-1"}, departed={"car-2", "car-3"})
    with bench.plane.change("test") as change, change.to(change.find(Job, "fleet"), "job_changed"):
        job = change.find(Job, "fleet")
        job.specification = job.specification | {"eligible_labels": {"region": "south"}}
    assert news().departed == {"car-1", "car-2", "car-3", "car_3"}

    (bench.directory / "jobs" / "fleet" / EXCLUSIONS_FILE.name).write_text("{")
    with pytest.raises(StoreError, match=EXCLUSIONS_FILE.name):
        reader.poll()


class TwoJobs:
    """The job ``fleet``, and a later one of lower priority."""

    def __init__(self, bench, client):
        self.bench, self.yielding = bench, Yielding(bench.plane)
        later = {"name": "later", "specification": JOB["specification"] | {"priority": -1}}
        assert client.post("/api/v1/jobs", json=later).is_success
        for name in ("fleet", "later"):
            assert client.post(f"/api/v1/jobs/{name}/start").is_success
            self.be(name, "running")

    def be(self, name, state, restarts=0):
        with self.bench.plane.database.begin() as transaction:
            job = transaction.get(Job, name)
            job.state, job.state_at, job.restarts = state, self.bench.plane.now(), restarts

    def first(self, minutes=0, **plateaus):
        """Let time pass; return the job that a vehicle is then told to take."""
        self.bench.clock.move(minutes=minutes)
        for name in ("fleet", "later"):
            said = make_status(job=name, active=0, plateau_seconds=plateaus.get(name, 0.0))
            self.bench.plane.live.on_status(said)
        self.yielding.review()
        with self.bench.plane.database.read() as transaction:
            return wanted_jobs({}, transaction.query(Job).all())[0].job


def test_a_resting_job_yields_its_cars_and_has_them_back_for_a_day_each_week(bench, client):
    jobs, day = TwoJobs(bench, client), 24 * 60
    assert jobs.first(fleet=60.0) == "fleet"
    assert jobs.first(10, fleet=660.0) == "later"
    assert client.get(PATH).json()["yields"] == "resting"
    assert jobs.first(day) == "later"  # Without cars it cannot tell that it still rests.
    assert jobs.first(day, fleet=1e5, later=1e5) == "later"  # A move would gain nothing.
    assert jobs.first(5 * day, fleet=1e6, later=1e6) == "fleet"
    assert jobs.first(day - 1, fleet=1e6) == "fleet"


def test_a_job_that_keeps_failing_yields_its_cars_until_it_runs_steadily(bench, client):
    jobs = TwoJobs(bench, client)
    for restarts, first in enumerate(("fleet", "fleet", "later", "later"), 1):
        jobs.be("fleet", "failed", restarts)
        assert jobs.first() == first
        jobs.be("fleet", "running", restarts)
        assert jobs.first(5) == first
    assert jobs.first(5) == "fleet"


def test_an_operators_start_gives_a_job_its_cars_back_at_once(bench, client):
    jobs = TwoJobs(bench, client)
    assert jobs.first(fleet=660.0) == "later"
    assert client.post(f"{PATH}/start").is_success
    assert jobs.first() == "fleet"
