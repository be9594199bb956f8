"""A backend starts a job from a package alone, a version, a release or plain safetensors."""

import numpy as np
import pytest
from cryptography.hazmat.primitives.asymmetric import ec
from safetensors.numpy import load, save

from hetertrain._arrays import load_initial, save_initial
from hetertrain._sandbox.sandbox import weaknesses
from hetertrain_cloud.aggregator.initial_model import from_file
from hetertrain_cloud.control import stored_package
from hetertrain_cloud.control.db.tables import Release
from hetertrain_cloud.control.upkeep import release_files
from hetertrain_cloud.store.checkpoints import BEST, checkpoint_path, write_model
from hetertrain_core.aggregation.bound import Start
from hetertrain_core.learning.layout import Role
from hetertrain_core.protocol.model import Checkpoint
from hetertrain_core.releases.packages.packages import archive, digest_of, publish
from tests.support.builders import note_metrics, note_version
from tests.support.cloud.control import TASK, code, enrol
from tests.support.cloud.releases import weights_only

__all__ = ["weights_only"]
pytestmark = [
    pytest.mark.slow,
    pytest.mark.forks_tasks,
    pytest.mark.skipif(bool(weaknesses()), reason="this kernel lacks sandbox support"),
]
SOURCE = """
{first}
import torch
from pydantic import BaseModel
from hetertrain import Task

class Style(Task):
    class Parameters(BaseModel):
        rate: float = 0.1

    input_signals = list({signals!r})
    headline_metric, headline_direction = "score", "max"
    examples = evaluate = optimizer = train_batches = loss = None

    def model(self):
        return torch.nn.Sequential(torch.nn.Linear({width}, 2), torch.nn.BatchNorm1d(2))

    def inputs(self):
        return torch.eye({width})
"""
JOBS = "/api/v1/jobs"


class Backend:
    """A client that has only signed files, and no command."""

    def __init__(self, bench):
        self.bench, self.client = bench, bench.client()

    def upload(self, content):
        name = digest_of(content)
        self.client.put(f"/api/v1/files/{name}", content=content).raise_for_status()
        return name

    def package(self, signals="ab", first=""):
        file = self.bench.directory / "style.py"
        file.write_text(SOURCE.format(first=first, signals=signals, width=len(signals)))
        key = ec.generate_private_key(ec.SECP256R1())
        return self.upload(publish(archive(file), "anna", key, b""))

    def create(self, name, check_model=False, **specification):
        body = {"name": name, "specification": specification, "check_model": check_model}
        return self.client.post(JOBS, json=body)

    def change(self, name, **specification):
        return self.client.put(f"{JOBS}/{name}", json=specification, headers={"If-Match": "*"})

    def model_of(self, answer):
        """Return what the job's aggregator would begin with."""
        assert answer.is_success, answer.text
        return from_file(self.file_of(answer))

    def file_of(self, answer):
        return self.bench.plane.files.fetch(answer.json()["specification"]["initial_model"])

    def train(self, package):
        """Create the job ``fleet``, whose best version 5 has other weights; return its answer."""
        first = self.model_of(made := self.create("fleet", package=package))
        folder = self.bench.directory / "jobs" / "fleet"
        note_version(folder, 5)
        note_metrics(folder, 5)
        trained = Checkpoint(5, first.initial.vector + 1, first.initial.integers)
        write_model(checkpoint_path(folder / BEST, 5), first.layout, trained, dict(first.names))
        return made

    def download(self):
        return self.client.get(f"{JOBS}/fleet/versions/best/model").content


@pytest.fixture
def backend(bench):
    return Backend(bench)


def refusal(answer, problem):
    assert code(answer) == problem, answer.text
    assert "/tmp" not in answer.text  # The cloud's paths mean nothing to a caller.
    return answer.json()["detail"]


def test_a_package_alone_makes_a_job_and_repeating_the_request_changes_nothing(backend):
    package = backend.package()
    made = backend.create("fleet", package=package)

    model, shown = backend.model_of(made), made.json()
    roles = {place.name: place.role for place in model.layout.places}
    assert (roles["1.running_mean"], roles["1.num_batches_tracked"]) == (Role.BUFFER, Role.INTEGER)
    assert (shown["specification"]["task"], model.headline) == ("style:Style", ("score", "max"))
    assert (shown["started_from"], shown["conversion"], shown["model_warnings"]) == (None, None, [])
    assert [shown["specification"][n] for n in ("evaluate_on_nodes", "outliers")] == [
        True,
        "suspend",
    ]
    silent = backend.create("silent", package=package, evaluate_on_nodes=False).json()
    assert not silent["specification"]["evaluate_on_nodes"]
    assert backend.create("fleet", package=package).json()["revision"] == shown["revision"]
    backend.client.post(f"{JOBS}/fleet/start")
    changed = backend.change("fleet", package=package, priority=3).json()
    assert changed["specification"] == shown["specification"] | {"priority": 3}
    copy = backend.create("copy", **shown["specification"] | {"parameters": {"rate": 0.2}})
    assert backend.file_of(copy) == backend.file_of(made)


def test_a_download_a_float_state_dict_and_a_file_in_another_order_get_the_tasks_layout(backend):
    package = backend.package()
    layout = backend.model_of(backend.train(package)).layout
    tensors = load(backend.download())
    save_initial(tensors, file := backend.bench.directory / "own", buffers=["*.running_*"])
    floats = save({name: each.astype(np.float32) for name, each in tensors.items()})

    for number, content in enumerate((backend.download(), floats, file.read_bytes())):
        wanted = {"package": package, "initial_model": backend.upload(content)}
        made = backend.create(f"next-{number}", check_model=True, **wanted)
        model = backend.model_of(made)
        assert (model.layout.digest, model.start) == (layout.digest, Start.TRAINED)
        np.testing.assert_array_equal(model.initial.vector, layout.flatten(tensors)[0])
        assert backend.create(f"next-{number}", **wanted).status_code == 201


def test_another_jobs_version_is_converted_to_a_wider_model(backend):
    backend.train(backend.package())
    old, wider = load(backend.download())["0.weight"], backend.package("bxa")

    made = backend.create("next", package=wider, initial_model="job:fleet")

    assert made.json()["started_from"] == "job:fleet@5"
    assert made.json()["conversion"]["filled"] == {"0.weight": [[2, 2], [2, 3]]}
    weight = load_initial(backend.file_of(made))[0]["0.weight"]
    np.testing.assert_array_equal(weight, np.stack([old[:, 1], [0, 0], old[:, 0]], 1))
    for source, problem in {
        "job:fleet@4": "version_unknown",
        "job:next@latest": "nothing_saved",
        "job:none": "job_unknown",
        "release:none-1": "release_unknown",
        "job:fleet@first": "request_invalid",
        "0" * 64: "file_unknown",
    }.items():
        refusal(backend.create("other", package=wider, initial_model=source), problem)


def test_a_job_that_has_begun_takes_other_weights_only_as_a_new_generation(backend):
    backend.train(backend.package())
    wanted = {"package": backend.package("abc"), "initial_model": "job:fleet@best"}

    assert "Raise generation" in refusal(backend.change("fleet", **wanted), "task_fixed")
    changed = backend.change("fleet", **wanted, generation=1).json()
    assert (changed["conversion"]["is_grown"], changed["started_from"]) == (True, "job:fleet@5")
    again = backend.change("fleet", **wanted, generation=1).json()
    assert again["specification"] == changed["specification"]


@pytest.mark.usefixtures("weights_only")
def test_a_release_is_a_start_even_after_its_job_is_deleted(backend):
    bench, client = backend.bench, backend.client
    backend.train(package := backend.package())
    trained = load(backend.download())["0.weight"]
    enrol(bench, client, ["car"])
    client.post("/api/v1/releases", json={"job": "fleet", "version": 5}).raise_for_status()
    release_files.export_next(bench.plane)
    with bench.plane.database.begin() as transaction:
        transaction.get_one(Release, "fleet-1").state = "complete"

    for name in ("before", "after"):
        made = backend.create(name, package=package, initial_model="release:fleet-1")
        assert "--as fleet" in made.json()["model_warnings"][0]
        np.testing.assert_array_equal(load_initial(backend.file_of(made))[0]["0.weight"], trained)
        client.delete(f"{JOBS}/fleet?confirm=true")
    assert client.get(f"{JOBS}/fleet").status_code == 404
    given = load(client.get("/api/v1/initial-models/release:fleet-1").content)
    np.testing.assert_array_equal(given["0.weight"], trained)


def test_a_token_starts_only_from_models_that_it_may_read(backend):
    body = {"label": "ci", "scopes": ["jobs:read", "jobs:write"]}
    secret = backend.client.post("/api/v1/tokens", json=body).json()["secret"]
    backend.client.headers["Authorization"] = f"Bearer {secret}"

    for source, right in {"job:fleet": "versions:read", "release:a-1": "releases:read"}.items():
        for answer in (
            backend.create("next", initial_model=source),
            backend.change("next", initial_model=source),
            backend.client.get(f"/api/v1/initial-models/{source}"),
        ):
            assert (answer.status_code, right in answer.text) == (403, True)


def test_a_model_that_no_vehicle_could_train_is_refused(backend):
    package = backend.package()
    tensors = load_initial(backend.file_of(backend.create("fleet", package=package)))[0]
    broken = tensors | {"0.bias": np.float32([np.nan, 0])}
    other = {"w": np.ones(3, np.float32)}

    for given, content, words in (
        ({"package": package}, b"PK a checkpoint of torch.save", "is not a safetensors file"),
        ({"package": package}, save(broken), "not finite"),
        ({"package": package}, save(other), "the initial model does not fit"),
        ({"task": TASK}, save(other), "the initial model is of another model: the task has no"),
        ({}, save({"w": np.int64([1])}), "no array is a parameter"),
    ):
        answer = backend.create("next", **given, initial_model=backend.upload(content))
        assert words in refusal(answer, "model_invalid")
    for given, words in (
        ({"package": package, "task": "stile:Style"}, "the package, which has style"),
        ({"package": package, "task": "style:Stile"}, "cannot be imported"),
        ({"package": package, "parameters": {"rat": 1}}, "is it 'rate'?"),
        ({"package": backend.package(first="1 / 0")}, "style.py:2"),
        ({"package": backend.upload(b"no package")}, ""),
    ):
        assert words in refusal(backend.create("next", **given), "task_invalid")
    assert backend.client.get(JOBS).json()["total"] == 1


def test_the_cloud_builds_a_package_in_the_sandbox(backend):
    (private := backend.bench.directory / "private").write_text("text")
    answer = backend.create("fleet", package=backend.package(first=f"open({str(private)!r})"))
    assert "PermissionError" in answer.json()["detail"]


@pytest.mark.parametrize("lacks", ["library", "sandbox"])
def test_a_task_that_cannot_run_in_the_cloud_needs_the_file_of_a_dry_run(
    backend, lacks, monkeypatch
):
    made = backend.create("first", package=backend.package()).json()["specification"]
    package = backend.package(first="import lidar_kit" * (lacks == "library"))
    if lacks == "sandbox":
        monkeypatch.setattr(stored_package, "kernel_refusal", lambda **_: "it has no Landlock")
    wanted = made | {"package": package}

    assert "job create --task" in refusal(backend.create("next", package=package), "task_invalid")
    refusal(backend.create("next", check_model=True, **wanted), "task_invalid")
    assert "could not check" in backend.create("next", **wanted).json()["model_warnings"][0]
