"""Private evaluation in one process: API, commands, leader, key holder and the agents' own code."""

import json
from contextlib import nullcontext

import pytest

from hetertrain._cli import main
from hetertrain._task.private import Suitability
from hetertrain_cloud.client.parsing import parse
from hetertrain_cloud.console.cards import evaluations
from hetertrain_cloud.console.cards.quality import quality_chart
from hetertrain_cloud.control.db.tables import Job
from hetertrain_cloud.control.operations import jobs
from hetertrain_cloud.control.queries import evaluations as drafting
from hetertrain_cloud.control.upkeep import release_files
from hetertrain_cloud.operator import calls
from hetertrain_cloud.operator.jobs import tracking
from hetertrain_cloud.operator.jobs.job_requests import _check_private_metric
from hetertrain_cloud.operator.queries import query_commands
from hetertrain_cloud.schemas.jobs import JobShown, Measurement
from hetertrain_core.releases.release import Manifest
from tests.support.cloud.asked_fleet import NUM_VEHICLES, Fleet
from tests.support.cloud.clients import api_client
from tests.support.cloud.control import code, control_plane
from tests.support.nodes.evaluating import Evaluator
from tests.support.simulation.private_world import JOB, World

PATH = f"/api/v1/jobs/{JOB}"
TASK = "not_in_the_cloud:Task"
PRIVACY = {"vehicles": 5, "reports": 3, "versions": 3, "batch_min": 2, "clip": 1.0}
EXACT = {"epsilon": 100, "evaluation_share": 0.5}
"""So much that 24 vehicles give a result."""


class Trained(Fleet):
    """Its vehicles find a version's mae to be 4 less its number, unless ``values`` differs."""

    def __init__(self, bench, monkeypatch):
        super().__init__(bench, monkeypatch)
        self.values = lambda _node, version: 4.0 - version
        for node, settings in self.settings.items():
            self.settings[node] = settings.model_copy(update={"job": JOB, "task": "own.py"})
            self.agents[node] = Evaluator(
                self.settings[node],
                lambda file: self.plane.files.fetch(file).read_bytes(),
                lambda _, asked, node=node: self.values(node, asked.version),
            )

    def create(self, privacy, **options):
        usual = {"task": TASK, "headline_metric": "mae", "headline_bounds": [0, 4]}
        specification = usual | {"privacy": PRIVACY | privacy} | options
        return self.client.post("/api/v1/jobs", json={"name": JOB, "specification": specification})

    def train(self, privacy, *, state="completed", **options):
        made = self.create(privacy, **options)
        assert made.status_code == 201, made.text
        world = World(self.bench.directory / "world", **made.json()["specification"]["privacy"])
        world.start(self.plane.jobs_directory / JOB).online(5)
        world.until(lambda: world.version == 3, 6000)
        world.run(2)
        world.stop()
        self.store(wanted="running", state=state)

    def store(self, **columns):
        with self.plane.database.begin() as transaction:
            for name, value in columns.items():
                setattr(transaction.get(Job, JOB), name, value)

    def evaluate(self, version=3, **body):
        return self.client.post(f"{PATH}/versions/{version}/evaluations", json=body)

    def release(self, **body):
        return self.client.post("/api/v1/releases", json={"job": JOB} | body)

    def job(self):
        return self.client.get(PATH).json()

    def questions(self):
        return self.client.get("/api/v1/questions").json()["items"]


@pytest.fixture
def fleet(tmp_path, monkeypatch):
    monkeypatch.setattr(jobs, "examine_job", lambda *_: Suitability())  # That takes seconds.
    with control_plane(tmp_path) as bench:
        yield Trained(bench, monkeypatch)


@pytest.fixture
def run(fleet, monkeypatch, capsys):
    """Run a command, and return what it prints."""
    monkeypatch.setattr(calls, "connect", lambda _: nullcontext(api_client(fleet.client)))
    # Noise decides how long a cell is, and so whether the usual width would wrap it.
    monkeypatch.setattr(calls, "PIPED_COLUMNS", 1000)
    monkeypatch.setattr(query_commands, "sleep", lambda _: fleet.run(1))

    def run(words):
        has_failed, (out, err) = main(words.split()), capsys.readouterr()
        return err if has_failed else out

    return run


@pytest.mark.slow
def test_a_completed_job_is_evaluated_once_within_its_epsilon(fleet):
    fleet.train(EXACT)
    before = fleet.job()["privacy"]
    assert (before["epsilon"] < 70, before["epsilon_max"]) == (True, pytest.approx(100, 1e-4))
    for _ in range(8):
        fleet.run(2)
        fleet.restart()
    (question,) = fleet.questions()
    assert (question["state"], question["answered"]) == ("done", NUM_VEHICLES)
    assert fleet.job()["privacy"]["epsilon"] == pytest.approx(100, 1e-4)
    assert code(fleet.client.delete(f"/api/v1/questions/{question['name']}")) == "question_in_use"
    assert code(fleet.evaluate()) == "no_reserve"


@pytest.mark.slow
def test_two_replicas_cannot_both_spend_the_reserve(fleet):
    fleet.train(EXACT)
    with fleet.plane.database.read() as transaction:
        stale = drafting.EvaluatedJob.of(fleet.plane.stores, transaction.get(Job, JOB))
    fleet.run(1)
    with pytest.raises(drafting.ProblemError) as raised:
        stale.ask(3, drafting.NewEvaluation(), fleet.plane.key_holders, "other")
    assert raised.value.problem == "no_reserve"


@pytest.mark.slow
def test_the_metric_and_its_interval_are_shown_wherever_metrics_are(fleet, run):
    fleet.train(EXACT)
    fleet.run()
    job, get = fleet.job(), fleet.client.get
    figure = job["best_evaluation"]["figures"]["mae"]
    mean, basis = figure["private"]["mean"], figure["basis"]
    assert (job["best"], job["headline"]) == (3, {"name": "mae", "direction": "min"})
    assert job["best_metrics"] == job["newest"]["metrics"] == {"mae": pytest.approx(1, abs=0.15)}
    assert 0.7 < mean["low"] < mean["value"] < mean["high"] < 1.3
    assert basis.startswith("95 %: ")
    for words in (
        f"job status {JOB}",
        "job list",
        f"version list {JOB}",
        f"version results {JOB} 3",
    ):
        assert basis in run(words)
    assert evaluations.headline_stats(parse(JobShown, job))[0][2] == basis
    (row,) = get(f"{PATH}/metrics", params={"points": 10}).json()
    assert get(f"{PATH}/metrics", params={"after": 2}).json() == [row]
    chart, _ = quality_chart([parse(Measurement, row)], "mae", "version", parse(JobShown, job))
    (bar,) = (each["data"] for each in chart["series"] if each["name"] == "95 % interval")
    assert [end for _, end in bar] == pytest.approx([mean["low"], mean["high"]], rel=1e-3)
    assert tracking._figures(parse(Measurement, row))["mae/high"] == mean["high"]
    gauges = get("/metrics").text
    assert f'hetertrain_job_metric{{job="{JOB}",metric="mae"}} {mean["value"]}' in gauges
    assert f'metric_interval{{end="low",job="{JOB}",metric="mae"}} {mean["low"]}' in gauges


@pytest.mark.slow
def test_a_release_waits_for_the_evaluation_and_has_its_metric(fleet, monkeypatch):
    fleet.train(EXACT)
    assert "about to be evaluated" in fleet.release().json()["detail"]
    fleet.online.discard("car-0")
    fleet.run()
    assert "still open, with 23 of 24 answers" in fleet.release().json()["detail"]
    fleet.client.post(f"/api/v1/questions/{fleet.job()['candidate']['question']}/close")
    fleet.run()

    def export(_code, scratch, *_, refuses_personal, **_others):
        assert not refuses_personal
        scratch.mkdir()
        (scratch / "model").write_text("weights")
        return scratch

    monkeypatch.setattr(release_files, "export_task", export)
    assert fleet.release().json()["version"] == 3
    release_files.export_next(fleet.plane)
    release = fleet.client.get(f"/api/v1/releases/{JOB}-1").json()
    manifest = Manifest.model_validate_json(release["manifest"])
    basis = manifest.basis["mae"]
    assert basis.interval[0] < manifest.metrics["mae"] < basis.interval[1]
    assert (basis.nodes, basis.bounds, manifest.caveat) == (pytest.approx(23, abs=1), (0, 4), "")
    assert release["origin"]["privacy"]["epsilon"] == pytest.approx(100, 1e-4)


@pytest.mark.slow
def test_three_vehicles_give_a_release_with_a_metric_that_is_called_swamped(fleet):
    fleet.train({"epsilon": 4, "batch_min": 3}, eligible_labels={"region": "south"})
    fleet.run()
    origin = fleet.release().json()["origin"]
    assert 0 <= origin["metrics"]["mae"] <= 4
    assert fleet.questions()[0]["answered"] == 3
    # Once in some hundred runs, the noise happens to look like an exact result.
    is_swamped = origin["evaluation"]["figures"]["mae"]["private"]["mean"]["is_swamped"]
    assert ("noise dominates mae" in origin["caveat"]) == is_swamped


@pytest.mark.slow
def test_a_job_without_epsilon_is_evaluated_without_noise(fleet):
    fleet.train({})
    fleet.values = lambda node, _: None if node < "car-2" else 1.0
    fleet.run()
    job = fleet.job()
    assert job["best_evaluation"]["figures"]["mae"]["basis"].endswith(
        "; mean over 12 of 24 vehicles"
    )
    assert job["best_metrics"]["mae"] == pytest.approx(1, abs=1e-3)
    assert "only 12 of 24 vehicles had a value of mae" in job["warnings"][-1]


@pytest.mark.slow
def test_an_evaluation_without_any_value_gives_no_best_version(fleet):
    fleet.train({})
    fleet.values = lambda *_: None
    fleet.run()
    assert (fleet.job()["best"], fleet.job()["newest"]) == (None, None)
    assert code(fleet.release()) == "nothing_measured"


@pytest.mark.slow
def test_an_older_version_is_the_best_only_beyond_both_intervals(fleet):
    fleet.train(EXACT)
    fleet.run()
    for version, value, best in ((2, 0.99, 3), (1, 0.1, 1)):
        fleet.values = lambda *_, value=value: value
        assert fleet.evaluate(version, epsilon=20).status_code == 201
        fleet.run()
        assert fleet.job()["best"] == best
    privacy = fleet.job()["privacy"]
    assert privacy["epsilon"] == pytest.approx(privacy["epsilon_max"], 1e-4)
    assert privacy["epsilon"] > 110


@pytest.mark.slow
def test_a_discarded_version_is_not_the_best_and_its_open_evaluation_is_not_awaited(fleet):
    fleet.train({}, state="running")
    for version, value in ((1, 1.0), (2, 0.1)):
        fleet.values = lambda *_, value=value: value
        fleet.evaluate(version)
        fleet.run()
    assert (fleet.job()["best"], fleet.evaluate(3).status_code) == (2, 201)

    fleet.store(rollback_to=1)

    assert fleet.job()["best"] == fleet.release().json()["version"] == 1


@pytest.mark.slow
def test_a_groups_result_is_not_the_versions_metric(fleet):
    fleet.train({}, state="running")
    assert fleet.evaluate(labels={"region": "south"}).json()["sampled"] == 3
    fleet.run()
    (row,) = fleet.client.get(f"{PATH}/versions/3/results").json()["items"]
    assert (row["node"], round(row["metrics"]["mae"], 3)) == ("region=south", 1)
    assert fleet.job()["best"] is None


@pytest.mark.slow
def test_the_reserve_of_a_running_job_is_kept_and_that_of_a_stopped_one_can_be_used(fleet):
    fleet.train({"epsilon": 4}, state="running")
    assert code(fleet.evaluate()) == "no_reserve"
    assert code(fleet.evaluate(epsilon=0.1)) == "result_swamped"
    fleet.store(wanted="stopped", state="stopped")
    assert fleet.evaluate().json()["evaluation"]["is_reserved"]


@pytest.mark.slow
def test_the_command_previews_asks_and_prints_the_result(fleet, run):
    fleet.train(EXACT, state="running")
    asked = f"version evaluate {JOB} 2 --epsilon 50 --metric rmse"
    assert "the bounds of rmse are unknown" in run(asked)
    assert "Expected error with 24 answers: ± " in run(f"{asked} --bounds 0:8 --dry-run")
    assert fleet.questions() == []
    shown = json.loads(run(f"{asked} --bounds 0:8 --name q --json"))
    assert shown["evaluation"]["result"]["mean"]["value"] == pytest.approx(2, abs=0.3)
    assert f"rmse of {JOB}, version 2 in 24 vehicles" in run("query show q")
    assert f"version 2 of {JOB}" in run("query list")


@pytest.mark.parametrize(
    ("options", "privacy", "warning"),
    [
        ({"headline_bounds": None}, {}, "the bounds of mae are unknown: give --bounds"),
        ({"headline_metric": None}, {}, "its task declares no headline_metric"),
        ({}, {"evaluation_share": 0}, "will not evaluate it unless you ask"),
        ({}, {"epsilon": 4}, "noise will dominate the evaluation"),
        ({"headline_metric": "val_accuracy", "headline_bounds": None}, {}, ""),
        ({}, {"epsilon": 4, "vehicles": 1000}, ""),
    ],
)
@pytest.mark.slow
@pytest.mark.variations
def test_job_create_says_if_the_job_would_end_without_a_metric(fleet, options, privacy, warning):
    said = [
        each for each in fleet.create(privacy, **options).json()["warnings"] if "evaluat" in each
    ]
    assert [warning in each for each in said] == ([True] if warning else [])


def test_job_create_refuses_a_metric_that_the_sample_lacks(capsys):
    with pytest.raises(Exception, match="headline_metric is 'mea', but evaluate returns mae"):
        _check_private_metric({"headline_metric": "mea", "privacy": {}}, ("mae",))
    _check_private_metric({"privacy": {}}, None)
    assert "give --sample" in capsys.readouterr().err


@pytest.mark.slow
def test_bounds_that_come_after_the_completion_still_give_the_evaluation(fleet):
    fleet.train({}, headline_bounds=None)
    fleet.run()
    assert (fleet.questions(), code(fleet.release())) == ([], "nothing_measured")
    changed = fleet.job()["specification"] | {"headline_bounds": [0, 4]}
    headers = {"If-Match": fleet.client.get(PATH).headers["ETag"]}
    assert fleet.client.put(PATH, json=changed, headers=headers).status_code == 200
    fleet.run()
    assert fleet.job()["best"] == 3


@pytest.mark.slow
def test_a_job_of_an_earlier_release_gets_no_reserve_and_is_not_evaluated(fleet):
    fleet.train({"epsilon": 4, "evaluation_share": 0})
    stored = fleet.job()["specification"]
    del stored["privacy"]["evaluation_share"], stored["privacy"]["evaluation_seconds"]
    fleet.store(specification=stored)
    assert (
        fleet.create({"epsilon": 4}).json()["specification"]["privacy"]["evaluation_share"] is None
    )
    fleet.run()
    assert (fleet.questions(), code(fleet.evaluate())) == ([], "no_reserve")


@pytest.mark.slow
def test_the_model_is_offered_while_its_evaluation_is_open(fleet, monkeypatch):
    monkeypatch.setattr("hetertrain_cloud.control.plane.FILE_SECONDS", -1e9)
    fleet.train({})
    fleet.online.clear()
    fleet.run()
    fleet.plane.forget_files()
    assert len(fleet.plane.files.names("")) == 1
    assert fleet.client.delete(f"{PATH}?confirm=true").status_code == 204
    fleet.plane.forget_files()
    assert (fleet.questions()[0]["state"], fleet.plane.files.names("")) == ("cancelled", {})


@pytest.mark.slow
def test_a_new_job_inherits_nothing_from_a_deleted_one_of_its_name(fleet):
    fleet.train({})
    fleet.run()
    assert fleet.client.delete(f"{PATH}?confirm=true").is_success
    assert fleet.create({}).json()["node_evaluation"] is None
    assert fleet.client.delete(f"/api/v1/questions/{fleet.questions()[0]['name']}").is_success
