"""A second job's model succeeds the releases of the first, under their name."""

import io
import json
import shutil
import sys

import numpy as np
import pytest
from safetensors.numpy import load_file, save

from hetertrain._task.names import Names
from hetertrain_bench.cost.inference import linear_graph
from hetertrain_cloud.control.db.tables import Job, Release
from hetertrain_cloud.control.releases.released_versions import released_versions
from hetertrain_cloud.control.upkeep import release_files
from hetertrain_cloud.control.upkeep.rollouts import Rollouts
from hetertrain_core.base.errors import StoreError
from hetertrain_core.protocol.frames import unpack
from hetertrain_core.protocol.signals.declaration import SignalInput
from hetertrain_core.releases.packages.packages import digest_of
from hetertrain_core.releases.release import Manifest
from tests.support.cloud.control import JOB, TASK, code, enrol
from tests.support.cloud.jobs.comparisons import Rounds
from tests.support.cloud.releases import PATH, run, weights_only

__all__ = ["run", "weights_only"]
pytestmark = pytest.mark.usefixtures("weights_only")
ONES = [1.0] * 4


class Jobs:
    """The job ``fleet``, with two cars in the north and two in the south."""

    def __init__(self, bench, run):
        self.bench, self.client, self.run = bench, bench.client(), run
        assert self.client.post("/api/v1/jobs", json=JOB).is_success
        enrol(bench, self.client, ["car-0", "car-1"], labels={"region": "north"})
        enrol(bench, self.client, ["car-2", "car-3"], labels={"region": "south"})
        self.first = Rounds(bench)
        self.first.play(7, {7: ONES})

    def release(self, line):
        """Create a release that becomes complete."""
        ran = self.run(f"release create {line} --json")
        assert ran.code == 0, ran.err
        made = json.loads(ran.out)
        with self.bench.plane.database.begin() as transaction:
            transaction.get_one(Release, made["name"]).state = "complete"
        return made

    def second(self, weights=None):
        specification = {"task": TASK}
        if weights is not None:  # They are not of that task's model.
            specification = {"initial_model": (name := digest_of(content := save(weights)))}
            assert self.client.put(f"/api/v1/files/{name}", content=content).is_success
        body = {"name": "next", "specification": specification, "check_model": False}
        made = self.client.post("/api/v1/jobs", json=body)
        assert self.client.post("/api/v1/jobs/next/start").is_success, made.text
        self.warnings = made.json()["model_warnings"]
        return Rounds(self.bench, "next")

    def weights_of(self, release):
        file = Manifest.model_validate_json(release["manifest"]).files["model.safetensors"]
        return load_file(self.bench.plane.files.fetch(file.sha256))

    def in_use(self, job):
        with self.bench.plane.database.read() as transaction:
            return released_versions(transaction, transaction.get_one(Job, job)).in_use


@pytest.fixture
def jobs(bench, run):
    return Jobs(bench, run)


@pytest.mark.slow
def test_vehicles_get_it_as_the_next_release_with_a_delta_and_a_way_back(jobs):
    jobs.release("fleet")
    second = jobs.second()
    second.play(7, {7: [0.5] * 4})
    made = jobs.release("next --as fleet")
    assert [made[key] for key in ("name", "job", "model")] == ["fleet-2", "next", "fleet"]
    assert made["fallback"] == "its vehicles would return to fleet-1"
    assert "fleet-1" in [each["having"] for each in made["origin"]["downloads"]]
    (rollouts := Rollouts(jobs.bench.plane)).advance()
    manifest = json.loads(unpack(rollouts.frames("car-0", {})[0]).manifest)
    assert [manifest[key] for key in ("job", "number", "trained_by")] == ["fleet", 2, "next"]
    assert (jobs.in_use("fleet"), jobs.in_use("next")) == ((), (7,))

    second.play(9, {9: [0.1] * 4, 7: [0.5] * 4})
    assert jobs.release("next")["name"] == "fleet-3", "the job keeps the name"
    worse = "--accept version_worse"
    assert "which the job next has trained" in jobs.run(f"release create fleet {worse}").err


@pytest.mark.slow
def test_if_better_compares_with_the_other_jobs_figure_only_on_the_same_data(jobs):
    jobs.release("fleet")
    second = jobs.second()
    second.play(7, {7: [0.986] * 4})
    ran = jobs.run("release create next --as fleet --if-better 50%")
    assert (ran.code, "is 1.4% better than fleet-1 in mae" in ran.out) == (14, True)
    second.play(8, {8: [0.1] * 3})
    ran = jobs.run("release create next --as fleet --if-better 50%")
    assert (ran.code, "with --shadow" in ran.err) == (11, True)
    second.play(9, {9: [0.1] * 4})
    assert "Released, because" in jobs.run("release create next --as fleet --if-better 50%").out


@pytest.mark.slow
def test_a_warm_start_suggests_the_name_and_its_version_0_stands_for_the_release(jobs):
    second = jobs.second(jobs.weights_of(jobs.release("fleet")))
    assert "--as fleet" in jobs.warnings[0]
    assert jobs.in_use("next") == (0,)
    second.play(5, {5: [1.5] * 3, 0: [3.0] * 3})  # In winter, and without car-3.
    ran = jobs.run("release create next --as fleet --if-better 3% --json")
    made = json.loads(ran.out)
    assert "is 50% better than the weights of fleet-1" in made["detail"]
    assert made["release"]["origin"]["parent"] == "fleet-1"


@pytest.mark.slow
def test_a_warm_start_that_new_code_has_spoiled_is_no_excuse(jobs):
    second = jobs.second(jobs.weights_of(jobs.release("fleet")))
    second.play(5, {5: [3.0] * 4, 0: [9.0] * 4})
    assert jobs.run("release create next --as fleet --if-better 3%").code == 14
    assert jobs.run("release create next --as fleet --worst 'mae <= current by region'").code == 11


def test_some_of_a_releases_tensors_do_not_stand_for_it(jobs):
    jobs.second(dict(list(jobs.weights_of(jobs.release("fleet")).items())[1:]))
    assert (len(jobs.warnings), jobs.in_use("next")) == (1, ())


@pytest.mark.slow
def test_a_damaged_release_keeps_no_job_from_being_created(jobs, monkeypatch):
    made = jobs.release("fleet")
    weights, files = jobs.weights_of(made), type(jobs.bench.plane.files)

    def fetch(store, name, whole=files.fetch):
        if name in made["manifest"]:
            raise StoreError("it is altered")
        return whole(store, name)

    monkeypatch.setattr(files, "fetch", fetch)
    jobs.second(weights)
    assert jobs.warnings == []


@pytest.mark.slow
def test_a_discarded_shadow_leaves_the_job_its_own_name(jobs):
    jobs.release("fleet")
    jobs.second().play(7, {7: ONES})
    assert jobs.run("release create next --as fleet --shadow").code == 0
    jobs.run("release rollback fleet-2 enough")
    assert jobs.release("next --version 7")["name"] == "next-1"


@pytest.mark.slow
def test_other_weights_have_no_parent_and_a_new_head_has_one(jobs):
    weights = jobs.weights_of(jobs.release("fleet"))
    name = min(weights)
    jobs.second(weights | {name: weights[name] + 1})
    assert jobs.warnings == []
    with jobs.bench.plane.database.begin() as transaction:
        transaction.delete(transaction.get_one(Job, "next"))
    shutil.rmtree(jobs.bench.directory / "jobs" / "next")
    jobs.second(weights | {name: np.ones(1234, np.float32)}).play(5, {5: ONES})
    assert jobs.in_use("next") == ()
    assert "--as fleet" in jobs.run("release create next").err


@pytest.mark.slow
def test_another_interface_is_refused_by_name_unless_the_user_insists(jobs, monkeypatch):
    def exports(rows, outputs=1):
        def export(_code, scratch, *_, on_input, **__):
            on_input(SignalInput(signals=["Speed"], units=[""], rate=1, window=rows))
            scratch.mkdir()
            (scratch / "model.onnx").write_bytes(linear_graph(np.ones((rows, outputs))))
            return scratch

        monkeypatch.setattr(release_files, "export_task", export)

    exports(3)
    jobs.release("fleet")
    jobs.second().play(7, {7: ONES})
    exports(5)
    refusal = jobs.run("release create next --as fleet").err
    assert "window is 5 instead of 3" in refusal
    assert "5, 1] instead of float32 [" in refusal
    assert (
        "same windows" in jobs.run("release create next --as fleet --shadow --other-interface").err
    )
    ran = jobs.run("release create next --as fleet --other-interface")
    assert (ran.code, "warning: its interface differs" in ran.err) == (0, True)
    jobs.run("release rollback fleet-4 unwanted")
    exports(3, outputs=2)
    ran = jobs.run(
        "release create next --version 7 --other-interface --watch 'mae <= current for 2h'"
    )
    assert "fleet-1 runs as the shadow" in ran.err


@pytest.mark.slow
def test_a_job_needs_the_same_consent_for_another_meaning_of_its_own_model(jobs, monkeypatch):
    usual = {"signals": ["Oil", "Yaw"], "units": ["°C", "deg/s"], "rate": 1, "window": 3}
    ahead = {"signal": "Heat", "unit": "°C", "horizon_seconds": 2}

    def exports(**changes):
        def export(_code, scratch, *_, on_input, on_names, **__):
            on_input(given := SignalInput(**usual | {"target": ahead} | changes))
            on_names(Names.of_input(given))
            scratch.mkdir()
            (scratch / "model.onnx").write_bytes(linear_graph(np.ones((3, 1))))
            return scratch

        monkeypatch.setattr(release_files, "export_task", export)

    exports()
    first = jobs.release("fleet")
    for change in ({"signals": ["Yaw", "Oil"]}, {"target": ahead | {"unit": "K"}}):
        exports(**change)
        assert "--other-interface" in (ran := jobs.run("release create fleet --version 7")).err
        assert ran.code
    exports(units=["degC", "°/s"], target=ahead | {"unit": "celsius"})
    respelt = jobs.release("fleet --version 7")
    assert (respelt["interface"], respelt["input"]) == (first["interface"], first["input"])
    exports(rate=2)
    assert jobs.run("release create fleet --version 7 --other-interface").code == 0
    assert jobs.run("release create fleet --version 7").code == 0, "one under way has that rate"


def test_a_group_that_gets_worse_is_named_and_can_block_the_release(jobs):
    worst = {"job": "fleet", "worst": "mae <= 1.02 * current by region"}
    assert code(jobs.client.post(PATH, json=worst)) == "groups_unknown"
    jobs.release("fleet")
    jobs.first.play(9, {9: [0.5, 0.5, 2.06, 2.06], 7: [2.0] * 4})
    refusal = jobs.client.post(PATH, json=worst).json()["detail"]
    assert refusal.startswith("mae is 2.06 where region=south, and 2 with the released model")
    made = jobs.client.post(PATH, json=worst | {"worst": "mae <= 1.05 * current by region"}).json()
    assert made["worse_groups"] == ["region=south"]


@pytest.mark.combinations
@pytest.mark.variations
@pytest.mark.parametrize("is_rolled_back", [False, True])
@pytest.mark.parametrize("answer", [None, "y\n"])
def test_the_only_copy_of_a_trained_model_is_deleted_only_with_consent(
    jobs, monkeypatch, answer, is_rolled_back
):
    if is_rolled_back:
        jobs.release("fleet")
        assert jobs.run("release rollback fleet-1 bad").code == 0
    monkeypatch.setattr(sys, "stdin", typed := io.StringIO(f"n\n{answer}"))
    monkeypatch.setattr(typed, "isatty", lambda: answer is not None, raising=False)

    assert code(jobs.client.delete("/api/v1/jobs/fleet")) == "only_copy"
    assert jobs.run("job delete fleet").code == 11
    assert jobs.client.get("/api/v1/jobs/fleet").is_success
    assert jobs.run("job delete fleet" + " --yes" * (answer is None)).code == 0
    assert jobs.client.get("/api/v1/jobs/fleet").status_code == 404


@pytest.mark.variations
@pytest.mark.parametrize(("answer", "is_deleted"), [("n\n", False), ("y\n", True), (None, True)])
def test_deleting_a_job_whose_release_is_in_use_asks_in_a_terminal(
    jobs, monkeypatch, answer, is_deleted
):
    jobs.release("fleet")
    monkeypatch.setattr(sys, "stdin", typed := io.StringIO(answer))
    monkeypatch.setattr(typed, "isatty", lambda: answer is not None, raising=False)
    assert "fleet-1" in jobs.run("job delete fleet").err
    assert jobs.client.get("/api/v1/jobs/fleet").is_success != is_deleted
