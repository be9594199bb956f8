"""``job create`` examines a private job's model, and its aggregator learns what is frozen."""

import pytest
from safetensors.torch import save_model

from hetertrain._task import build_model
from hetertrain_cloud.aggregator.initial_model import from_file
from hetertrain_cloud.control.settings import CloudSettings
from hetertrain_cloud.key_holder.key_holders import KeyHolders
from hetertrain_cloud.operator.jobs.task_package import prepare
from hetertrain_cloud.operator.releases.publishers import Keys
from hetertrain_cloud.schemas.job_specification import JobSpecification
from hetertrain_cloud.server.children import frozen_tensors
from hetertrain_core.releases.packages.packages import digest_of
from tests.support.cloud.control import code, control_plane
from tests.support.cloud.releases import run
from tests.support.tasks import frozen_tasks

__all__ = ["run"]
pytestmark = [pytest.mark.slow, pytest.mark.forks_tasks]
FILE = frozen_tasks.__file__


@pytest.fixture
def bench(tmp_path, monkeypatch):
    monkeypatch.setattr(Keys, "here", lambda: Keys(tmp_path / "publishers"))
    Keys.here().add("publisher")
    with control_plane(tmp_path) as bench:
        bench.plane.key_holders = KeyHolders(None, tmp_path)
        bench.plane.files_directory = CloudSettings(state_directory=tmp_path).files_directory
        yield bench


def create(bench, specification, name="co2", **privacy):
    body = {"name": name, "specification": specification | {"privacy": privacy}}
    return bench.client().post("/api/v1/jobs", json=body)


def packaged(bench, task, sample=None, *, is_private=True):
    """Store files as ``job create --task`` does; not ``is_private``: without findings."""
    with prepare(f"{FILE}:{task}", None, sample, {}, is_private=is_private) as made:
        files = {"package": made.package, "initial_model": made.initial_model.read_bytes()}
    bench.plane.files_directory.mkdir(parents=True, exist_ok=True)
    for content in files.values():
        (bench.plane.files_directory / digest_of(content)).write_bytes(content)
    return {"task": made.task} | {key: digest_of(content) for key, content in files.items()}


def test_an_installed_task_with_batch_norm_is_refused_unless_the_job_allows_it(bench):
    job = {"task": f"{frozen_tasks.__name__}:Normalised"}
    refused = create(bench, job)
    assert code(refused) == "model_unsuitable"
    assert "1.running_mean" in refused.text
    assert "allow_untrained = true" in refused.text
    assert bench.client().get("/api/v1/jobs").json()["items"] == []
    (warning,) = create(bench, job, allow_untrained=True).json()["model_warnings"]
    assert "1.running_mean" in warning


def test_what_a_sample_has_shown_refuses_a_packaged_task(bench, tmp_path):
    (tmp_path / "sample").mkdir()
    refused = create(bench, packaged(bench, "Moving", tmp_path / "sample"))
    assert code(refused) == "model_unsuitable"
    assert "1.centre" in refused.text


def test_it_also_refuses_a_task_that_starts_from_older_weights(run, tmp_path):
    (tmp_path / "sample").mkdir()
    (tmp_path / "job.toml").write_text("[privacy]")
    save_model(build_model(frozen_tasks.Moving(), None), weights := tmp_path / "weights")
    flags = f"--sample {tmp_path}/sample --initial-model {weights} --publisher anna --skip-export"
    ran = run(f"job create co2 {tmp_path}/job.toml --task {FILE}:Moving {flags}")
    assert (ran.code, "model_unsuitable" in ran.err, "1.centre" in ran.err) == (11, True, True)


def test_a_model_without_a_task_is_judged_by_its_tensors_names(bench):
    job = {"initial_model": packaged(bench, "Normalised", is_private=False)["initial_model"]}
    assert "1.running_var" in create(bench, job).json()["detail"]
    warnings = create(bench, job, allow_untrained=True).json()["model_warnings"]
    assert "could not be examined (the job has no task)" in warnings[-1]


def frozen_in(bench, job):
    cloud = CloudSettings(state_directory=bench.directory)
    initial = cloud.files_directory / job["initial_model"]
    return frozen_tensors("co2", initial, cloud, JobSpecification(**job, privacy={}))


def test_the_frozen_tensors_of_a_package_follow_the_jobs_parameters(bench):
    job = packaged(bench, "FrozenMiddle")
    file = bench.plane.files_directory / job["initial_model"]
    assert from_file(file).layout.frozen == set(frozen_in(bench, job)) == {"1.bias", "1.weight"}
    assert frozen_in(bench, job | {"parameters": {"is_frozen": False}}) == ()


def test_the_package_of_an_earlier_releases_job_is_asked_what_is_frozen(bench):
    job = packaged(bench, "FrozenMiddle", is_private=False)
    assert frozen_in(bench, job) == ("1.bias", "1.weight")
