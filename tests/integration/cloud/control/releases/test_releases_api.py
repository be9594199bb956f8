"""A release's way through the control plane: exported, signed, approved, rolled out, taken back."""

from __future__ import annotations

import base64
import json
import tempfile
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
import torch
from fastapi.testclient import TestClient

import hetertrain
from hetertrain._inference.released import Released
from hetertrain_cloud.client.parsing import parse
from hetertrain_cloud.console.screens.releases import ONE
from hetertrain_cloud.control.db.tables import Job, Release
from hetertrain_cloud.control.releases import releases
from hetertrain_cloud.control.upkeep.release_files import export_next
from hetertrain_cloud.control.upkeep.rollouts import Rollouts
from hetertrain_cloud.operator.releases import publishing
from hetertrain_cloud.schemas.evaluations import EvaluationShown
from hetertrain_cloud.schemas.releases import DownloadShown
from hetertrain_cloud.store.checkpoints import BEST, checkpoint_path, metadata_of
from hetertrain_cloud.store.records.headline_record import HEADLINE_NOTE
from hetertrain_cloud.text import figure_text
from hetertrain_core.base.errors import SettingsError, TaskError
from hetertrain_core.evaluation.evaluation import Result
from hetertrain_core.learning.metrics import check_metrics
from hetertrain_core.protocol.messages import ReleaseState
from tests.support.builders import note_results, note_row, note_text, note_version
from tests.support.cloud.clients import stub_client
from tests.support.cloud.console import visit
from tests.support.cloud.control import JOB, TASK, Bench, code, enrol, say
from tests.support.cloud.releases import PATH, client, create, keep_versions, sign, weights_only
from tests.support.nodes.publishers import LIST

pytestmark = pytest.mark.forks_tasks

__all__ = ["client", "weights_only"]


def judge(bench: Bench, release: dict[str, Any], good: int, worse: int = 0) -> dict[str, Any]:
    """Let vehicles say what they found, and the control plane go on."""
    with bench.plane.change("test") as change:
        row = change.find(Release, release["name"])
        digest = releases.digest_of(row)
        for index in range(good + worse):
            said = ReleaseState(release=digest, state="in_use", is_good=index < good, why="so")
            say(bench, f"car-{index}", releases=(said,))
    Rollouts(bench.plane).advance()
    shown: dict[str, Any] = bench.client().get(f"{PATH}/{release['name']}").json()
    return shown


@pytest.mark.slow
def test_a_release_is_the_best_version_and_tells_its_whole_story(
    bench: Bench, client: TestClient
) -> None:
    made = create(client, share=0.1, watch="error <= 0.2 for 1h", labels={"region": "north"})
    assert (made["name"], made["version"], made["state"]) == ("fleet-1", 7, "exporting")
    assert export_next(bench.plane)
    shown = sign(client, "fleet-1")
    assert (shown["state"], shown["num_vehicles"], shown["publisher"]) == ("rolling_out", 1, "anna")
    assert shown["origin"]["metrics"] == {"r2": 0.5}
    assert shown["vehicles"] == {"offered": 1}

    for stage, (num, good) in enumerate(((1, 1), (3, 2), (10, 5))):
        shown = client.get(f"{PATH}/fleet-1").json()
        assert (shown["stage"], shown["num_vehicles"]) == (stage, num)
        shown = judge(bench, made, good)
    assert shown["state"] == "complete"
    assert [stage["good"] for stage in shown["stages"]] == [1, 2, 5]
    assert client.get("/api/v1/jobs/fleet").json()["promoted"] == [7]
    done = client.get("/api/v1/audit", params={"kind": "release"}).json()["items"]
    assert [entry["action"] for entry in done][-3:] == [
        "release_signed",
        "release_exported",
        "release_created",
    ]


@pytest.mark.usefixtures("weights_only")
def test_a_vehicle_is_in_all_stages_after_its_first_and_others_keep_the_release_before(
    bench: Bench, client: TestClient
) -> None:
    rows = []
    for share in (1.0, 0.3):
        made = create(client, share=share)
        export_next(bench.plane)
        sign(client, made["name"])
        if share == 1.0:
            judge(bench, made, 10)
    with bench.plane.database.read() as transaction:
        rows = [transaction.get_one(Release, name) for name in ("fleet-2", "fleet-1")]
    frames = [row.frame for row in rows]
    rollouts = Rollouts(bench.plane)
    rollouts.hear()
    wanted = [rollouts.frames(f"car-{i}", {}) for i in range(10)]
    assert sorted(frames.index(found[0]) for found in wanted) == [0] * 3 + [1] * 7


@pytest.mark.usefixtures("weights_only")
def test_too_many_vehicles_that_find_it_worse_take_it_back_everywhere(
    bench: Bench, client: TestClient
) -> None:
    made = create(client)
    export_next(bench.plane)
    sign(client, "fleet-1")
    assert judge(bench, made, good=4, worse=2)["state"] == "rolling_out"
    shown = judge(bench, made, good=4, worse=3)
    assert shown["state"] == "taken_back"
    assert "3 of 7 vehicles failed its rule" in shown["reason"]
    found = client.get("/api/v1/alerts").json()["items"]
    assert ("release_taken_back", "fleet-1") in {(each["code"], each["name"]) for each in found}


@pytest.mark.usefixtures("weights_only")
def test_where_two_must_agree_nobody_releases_alone(bench: Bench, client: TestClient) -> None:
    bench.plane.needs_second_approval = True
    create(client)
    export_next(bench.plane)
    assert sign(client, "fleet-1")["state"] == "waiting_for_approval"
    assert code(client.post(f"{PATH}/fleet-1/approve")) == "same_person"
    assert code(bench.client("operator").post(f"{PATH}/fleet-1/approve")) == "right_missing"
    shown = bench.client("releaser").post(f"{PATH}/fleet-1/approve").json()
    assert (shown["state"], shown["approved_by"]) == ("rolling_out", "a-releaser")


@pytest.mark.slow
@pytest.mark.usefixtures("weights_only")
def test_a_second_person_approves_a_release_in_the_console(
    bench: Bench, client: TestClient
) -> None:
    bench.plane.needs_second_approval = True
    create(client)
    export_next(bench.plane)
    sign(client, "fleet-1")

    for role, state in (("admin", "waiting_for_approval"), ("releaser", "rolling_out")):
        visit(bench, ONE, lambda page: page.click("Approve"), role, name="fleet-1")
        assert client.get(f"{PATH}/fleet-1").json()["state"] == state


@pytest.mark.slow
@pytest.mark.usefixtures("weights_only")
def test_a_forged_signature_and_a_model_without_a_file_are_refused(
    bench: Bench, client: TestClient
) -> None:
    assert client.post(PATH, json={"job": "fleet", "version": 4}).status_code == 404
    create(client)
    export_next(bench.plane)
    text = base64.b64encode(LIST).decode()
    body = {"publisher": "anna", "publishers": text, "signature": "AAAA"}
    assert code(client.put(f"{PATH}/fleet-1/signature", json=body)) == "signature_invalid"


def evaluate(bench, r2_by_node, differing=(), digest=None, **more):
    """Let nodes have evaluated version 7."""
    directory = bench.directory / "jobs" / "fleet"
    results = [
        Result(node=node, metrics={"r2": r2}, examples=10, is_held_out=True, differing=differing)
        for node, r2 in r2_by_node.items()
    ]
    digest = digest or metadata_of(checkpoint_path(directory / BEST, 7))["digest"]
    note_results(directory, 7, digest, *results, **more)


@pytest.mark.parametrize(
    ("south", "problem"),
    [
        ({"far": 0.1, "farther": np.nan}, "group_too_bad"),
        ({"far": np.nan}, "groups_unknown"),
        ({}, "groups_unknown"),
    ],
)
@pytest.mark.slow
def test_missing_evidence_lets_no_region_pass(bench, client, south, problem):
    enrol(bench, client, ["far", "farther"], labels={"region": "south"})
    note_row(bench.directory / "jobs" / "fleet", "roster", node="far", at=0.0)
    evaluate(bench, {"car-1": 0.9} | south)
    refused = client.post(PATH, json={"job": "fleet", "worst": "r2 >= 0.8 by region"})
    assert code(refused) == problem
    assert "region=south" in refused.json()["detail"]


@pytest.mark.parametrize("flaw", [{"digest": "an average"}, {"is_complete": False}])
@pytest.mark.slow
def test_a_release_claims_no_figure_that_is_not_its_own(bench, client, flaw):
    evaluate(bench, {"car-1": 0.9}, **flaw)
    origin = create(client)["origin"]
    assert origin["metrics"] == {}
    assert origin["caveat"].startswith("no metrics")


def test_a_release_whose_frozen_tensors_no_node_has_is_refused_by_name(bench, client):
    evaluate(bench, {"car-1": 0.9}, differing=("base.weight",))
    refused = client.post(PATH, json={"job": "fleet"})
    assert code(refused) == "frozen_tensors_differ"
    assert "base.weight" in refused.json()["detail"]


def test_a_release_of_the_initial_model_warns_that_it_is_untrained(bench, client):
    keep_versions(bench, 0, 9)
    assert "version 0 is untrained" in create(client, version=0)["warnings"][0]


@pytest.fixture
def higher_r2_is_better(bench, client):  # noqa: ARG001  # the client creates the job
    evaluate(bench, {"car-1": 0.9})
    headline = json.dumps({"name": "r2", "direction": "max"})
    note_text(bench.directory / "jobs" / "fleet", HEADLINE_NOTE.name, headline)


@pytest.mark.variations
@pytest.mark.usefixtures("higher_r2_is_better")
@pytest.mark.parametrize(
    ("rule", "is_reversed"),
    [
        ({"watch": "r2 <= 1.05 * current for 2h"}, True),
        ({"watch": "r2 >= 0.95 * current for 2h"}, False),
        ({"watch": "latency <= 5 for 2h"}, False),
        ({"worst": "r2 < 1 by region"}, True),
        ({"worst": "r2 > 0 by region"}, False),
    ],
)
def test_a_rule_that_asks_for_bad_values_is_refused(client, rule, is_reversed):
    answer = client.post(PATH, json={"job": "fleet"} | rule)
    assert answer.status_code == (409 if is_reversed else 201)
    assert ("higher r2 is better. Compare with >=." in answer.text) == is_reversed


@pytest.mark.usefixtures("higher_r2_is_better")
def test_a_stop_rule_that_asks_for_bad_values_causes_a_warning(bench, client):
    with bench.plane.change("admin") as change:
        job = change.find(Job, "fleet")
        job.specification = job.specification | {"stop_when": "r2 <= 0.95 for 3"}
    (warning,) = client.get("/api/v1/jobs/fleet").json()["warnings"]
    assert ("stop_when" in warning, "r2 <= 0.95 for 3" in warning) == (True, True)


def test_job_and_release_say_why_the_best_version_is_far_behind_the_newest(bench, client):
    directory = bench.directory / "jobs" / "fleet"
    note_version(directory, 118)
    waits = {"is_complete": False, "needed": 2, "num_absent": 2, "absent": ("car-2", "car-3")}
    note_results(directory, 118, "", Result(node="car-1", metrics={"r2": 0.9}), **waits)

    (warning,) = client.get("/api/v1/jobs/fleet").json()["warnings"]

    assert warning == (
        "version 7 is far behind the newest, 118: the evaluation of version 118 has 1 of the 2 "
        "answers that it needs (none from car-2, car-3)"
    )
    assert warning in create(client)["warnings"]


def test_operators_learn_which_node_dominates_a_mean_and_vehicles_do_not(bench, client):
    evaluate(bench, {"car-1": 0.9, "car-2": 0.9, "car-3": 0.9, "car-4": -500.0})

    evaluation = client.get("/api/v1/jobs/fleet").json()["best_evaluation"]
    release = create(client)

    assert figure_text.figures(None, parse(EvaluationShown, evaluation)) == (
        "r2 -124.3 (4 nodes, 40 examples; car-4 dominates: 0.9000 without it)"
    )
    assert release["warnings"][0].startswith("car-4 dominates the mean r2 of version 7")
    assert release["origin"]["caveat"] == "one node dominates the mean of the headline metric"
    assert "car-4" not in evaluation["figures"]["r2"]["basis"]  # It goes into the manifest.


@pytest.mark.slow
@pytest.mark.usefixtures("weights_only")
def test_the_verdicts_of_vehicles_that_have_left_end_no_stage(bench, client):
    made = create(client)
    assert export_next(bench.plane)
    sign(client, made["name"])
    assert judge(bench, made, good=4)["state"] == "rolling_out"

    for index in range(4):
        assert client.post(f"/api/v1/nodes/car-{index}/revoke").is_success

    shown = judge(bench, made, good=0)
    assert (shown["state"], shown["num_vehicles"]) == ("rolling_out", 6)


def test_a_job_says_that_its_parameters_have_not_taken_effect(bench, client):
    assert client.get("/api/v1/jobs/fleet").json()["warnings"] == []
    note_version(bench.directory / "jobs" / "fleet", 8, parameters={"learning_rate": 0.5})
    (warning,) = client.get("/api/v1/jobs/fleet").json()["warnings"]
    assert "not taken effect" in warning


def test_each_nodes_result_is_listed_with_its_problem(bench, client):
    evaluate(bench, {"car-1": 0.9, "car-2": np.inf})
    items = client.get("/api/v1/jobs/fleet/versions/7/results").json()["items"]
    assert [(each["metrics"], each["problem"]) for each in items] == [
        ({"r2": 0.9}, ""),
        ({"r2": None}, "r2 is inf"),
    ]
    figure = client.get("/api/v1/jobs/fleet").json()["best_evaluation"]["figures"]["r2"]
    assert figure["basis"] == "1 of 2 nodes, 10 examples"


def test_a_version_that_is_bad_in_one_region_is_not_released(
    bench: Bench, client: TestClient
) -> None:
    enrol(bench, client, ["far"], labels={"region": "south"})
    evaluate(bench, {"car-1": 0.9, "car-2": 0.8, "far": 0.2})
    found = client.get("/api/v1/jobs/fleet/versions/7/groups", params={"by": "region"}).json()
    assert [(g["label"], g["nodes"]) for g in found["items"]] == [
        ("region=north", 2),
        ("region=south", 1),
    ]
    refused = client.post(PATH, json={"job": "fleet", "worst": "r2 >= 0.5 by region"})
    assert code(refused) == "group_too_bad"
    assert "region=south" in refused.json()["detail"]
    create(client, worst="r2 >= 0.1 by region")


@pytest.mark.slow
def test_a_released_model_gives_the_same_results_as_a_file_of_two_kinds(
    bench: Bench, client: TestClient, tmp_path: Path
) -> None:
    create(client)
    export_next(bench.plane)
    with bench.plane.database.read() as transaction:
        manifest = transaction.get_one(Release, "fleet-1").manifest
    import onnxruntime

    for name, file in json.loads(manifest)["files"].items():
        (tmp_path / name).write_bytes((bench.directory / "files" / file["sha256"]).read_bytes())
    model = hetertrain.load_model(TASK, tmp_path / "model.safetensors")
    inputs = torch.randn(5, 25)
    session = onnxruntime.InferenceSession(tmp_path / "model.onnx")
    (found,) = session.run(None, {session.get_inputs()[0].name: inputs.numpy()})
    np.testing.assert_allclose(found, model(inputs).detach().numpy(), rtol=1e-3, atol=1e-4)
    with pytest.raises(TaskError, match="another model"):
        hetertrain.load_model("hetertrain_lab.digits:DigitsTask", tmp_path / "model.safetensors")


@pytest.mark.slow
def test_a_release_without_a_task_leaves_no_temporary_file(bench, client, tmp_path, monkeypatch):
    create(client)
    with bench.plane.database.begin() as transaction:
        job = transaction.get_one(Job, "fleet")
        job.specification = job.specification | {"task": None}
    (tmp_path / "tmp").mkdir()
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / "tmp"))
    export_next(bench.plane)
    assert client.get(f"{PATH}/fleet-1").json()["state"] == "unsigned"
    assert list((tmp_path / "tmp").iterdir()) == []


@pytest.mark.slow
@pytest.mark.usefixtures("weights_only")
def test_a_release_says_what_a_vehicle_downloads(bench: Bench, client: TestClient) -> None:
    first = create(client)
    assert export_next(bench.plane)
    (whole,) = sign(client, "fleet-1")["origin"]["downloads"]
    assert judge(bench, first, 10)["state"] == "complete"
    create(client, version=3)
    assert export_next(bench.plane)
    new, upgraded = sign(client, "fleet-2")["origin"]["downloads"]
    assert (whole["having"], new["having"], upgraded["having"]) == ("nothing", "nothing", "fleet-1")
    assert upgraded["bytes"] < new["bytes"] == new["formats"]["safetensors"]
    assert figure_text.download(parse(DownloadShown, new)).endswith(" kB in full")


def evaluate_scores(bench, scores_by_node, **more):
    """Let nodes have evaluated version 7 as a detector; a number has no statistics."""
    directory, results = bench.directory / "jobs" / "fleet", []
    for node, scores in scores_by_node.items():
        top = scores if isinstance(scores, float) else hetertrain.metrics.quantile(scores, 0.99)
        results.append(Result(node=node, metrics=check_metrics({"r2": 0.9, "threshold": top})))
    digest = metadata_of(checkpoint_path(directory / BEST, 7))["digest"]
    note_results(directory, 7, digest, *results, **more)


SCORES = np.linspace(0, 1, 50)
SOUND = {f"car-{i}": SCORES * (1 + i / 10) for i in range(5)}


@pytest.mark.usefixtures("weights_only")
def test_a_vehicles_program_reads_the_pooled_threshold_from_the_signed_manifest(bench, client):
    evaluate_scores(bench, SOUND)
    truth = np.quantile(list(SOUND.values()), 0.99)

    made = create(client, worst=f"threshold >= {truth - 1e-9} by region")
    assert export_next(bench.plane)
    model = Released(Path(), 7, "", json.loads(sign(client, made["name"])["manifest"]))

    assert model.figure("threshold") == pytest.approx(truth)
    assert model.manifest["basis"]["threshold"]["text"] == "pooled over 5 nodes"
    assert made["origin"]["evaluation"]["figures"]["threshold"]["is_pooled"]
    assert made["origin"]["doubts"] == []
    with pytest.raises(SettingsError, match="it has r2, threshold"):
        model.figure("limit")


@pytest.mark.parametrize(
    ("others", "more", "warning"),
    [
        ({"car-7": 1000 * SCORES}, {}, "car-7 dominates the pooled threshold of version 7"),
        ({"car-7": 1000 * SCORES, "car-8": 1000 * SCORES}, {}, "a few nodes dominate threshold"),
        ({"car-7": 1.0}, {}, "threshold is a mean over nodes, not a pooled metric: 1 gave no"),
        ({}, {"is_complete": False}, "the release lacks threshold"),
    ],
)
@pytest.mark.slow
def test_a_release_warns_of_a_threshold_that_is_not_the_fleets(
    bench, client, others, more, warning
):
    evaluate_scores(bench, SOUND | others, **more)
    assert create(client)["warnings"][0].startswith(warning)


def test_a_version_without_a_metric_that_the_job_wants_released_is_refused(bench, client):
    wanted = JOB["specification"] | {"release_metrics": ["threshold"]}
    tag = {"If-Match": client.get("/api/v1/jobs/fleet").headers["ETag"]}
    assert client.put("/api/v1/jobs/fleet", json=wanted, headers=tag).is_success
    evaluate_scores(bench, {"car-1": [np.nan]})

    assert code(client.post(PATH, json={"job": "fleet"})) == "figure_missing"
    assert create(client, without_metrics=True)["warnings"][0].startswith(
        "the release lacks threshold"
    )


@pytest.mark.usefixtures("weights_only")
def test_release_sign_warns_before_it_signs(bench, client, tmp_path, monkeypatch, capsys):
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    publishing.Keys.here().add("anna")
    evaluate_scores(bench, SOUND | {"car-7": 1000 * SCORES})
    name, said = create(client)["name"], []
    assert export_next(bench.plane)

    def put(_path, _body):
        said.append(capsys.readouterr().err)
        return {"warnings": []}

    api = SimpleNamespace(get=lambda path: client.get(f"/api/v1{path}").json(), put=put)
    publishing.sign_release(stub_client(api), SimpleNamespace(name=name, publisher="anna"))

    assert "warning: car-7 dominates the pooled threshold of version 7" in said[0]
