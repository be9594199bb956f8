"""A private job is refused if its noise would drown a pretrained model."""

import hashlib
import re

import numpy as np
import pytest
from torch import nn

from hetertrain._task import build_model, layout_of, load_task, read_tensors
from hetertrain._task.private import examine
from hetertrain_cloud.schemas.options.privacy_options import PrivacyOptions
from hetertrain_cloud.store.checkpoints import write_model
from hetertrain_core.protocol.model import Checkpoint
from hetertrain_lab.driving import DrivingTask
from tests.support.cloud.control import code
from tests.support.cloud.jobs.private_jobs import TASK, bench
from tests.support.cloud.releases import run

__all__ = ["bench", "run"]
NOISY = {"epsilon": 4, "vehicles": 30}


def upload(bench, client, factor):
    """Upload the task's own initial weights, times a factor."""
    task, file = load_task(TASK), bench.directory / "model.safetensors"
    model = build_model(task, None)
    layout = layout_of(task, model)
    vector, integers = layout.flatten(read_tensors(model))
    write_model(file, layout, Checkpoint(0, vector * np.float32(factor), integers), {})
    name = hashlib.sha256(file.read_bytes()).hexdigest()
    client.put(f"/api/v1/files/{name}", content=file.read_bytes()).raise_for_status()
    return name


@pytest.mark.slow
@pytest.mark.forks_tasks
def test_only_noise_that_drowns_pretrained_weights_is_refused_and_the_remedy_passes(bench):
    client = bench.client()
    warm = {"task": TASK, "privacy": NOISY, "initial_model": upload(bench, client, 1.1)}

    def create(name, accept=(), **options):
        body = {"name": name, "specification": warm | options, "accept": accept}
        return client.post("/api/v1/jobs", json=body)

    refused = create("warm")
    assert code(refused) == code(create("warm", server_rate=100)) == "noise_exceeds_weights"
    assert client.get("/api/v1/jobs/warm").status_code == 404
    rate = float(re.search(r"Set server_rate = (\S+)", refused.json()["detail"])[1])
    assert create("warm", server_rate=rate).json()["model_warnings"] == []
    assert create("accepted", accept=["noise_exceeds_weights"]).is_success
    assert create("accepted").is_success, "creating it again changes nothing"
    assert create("cold", initial_model=None).json()["model_warnings"] == []
    assert create("own", initial_model=upload(bench, client, 1)).json()["model_warnings"] == []
    for name, privacy in (("masks", {"vehicles": 30}), ("large", NOISY | {"vehicles": 100_000})):
        assert "default server_rate" in create(name, privacy=privacy).json()["model_warnings"][0]
    headers = {"If-Match": client.get("/api/v1/jobs/warm").headers["ETag"]}
    path = "/api/v1/jobs/warm"
    assert code(client.put(path, json=warm, headers=headers)) == "noise_exceeds_weights"
    assert client.put(f"{path}?accept=noise_exceeds_weights", json=warm, headers=headers).is_success


@pytest.mark.parametrize(
    ("loads", "freezes", "is_pretrained"),
    [(False, False, False), (True, False, True), (True, True, False)],
)
def test_only_loaded_weights_that_are_trained_count_as_pretrained(loads, freezes, is_pretrained):
    class FineTuned(DrivingTask):
        def model(self):
            backbone = nn.Linear(64, 32)
            if loads:
                backbone.load_state_dict(nn.Linear(64, 32).state_dict())
            return nn.Sequential(backbone.requires_grad_(not freezes), nn.Linear(32, 1))

    assert examine(FineTuned()).is_pretrained == is_pretrained


def test_the_computed_noise_is_that_of_the_key_holders_correlation():
    options = PrivacyOptions(epsilon=4, vehicles=300).for_new_job()
    terms, schedule = options.terms_for("job", size=1, digest="0" * 32), options.schedule()
    rng, state, total = np.random.default_rng(7), np.zeros((2, 4000)), np.zeros(4000)
    for number in range(schedule.versions):
        fresh = (1e6 * terms.noise_multiplier * rng.standard_normal(4000)).astype(np.int64)
        noise, state = terms.correlation.step(state, fresh)
        total += 2.0 * (1 - number / schedule.versions) * noise / 1e6 * terms.clip / schedule.batch

    assert options.final_noise(2.0) == pytest.approx((2.0, total.std()), rel=0.05)


CODE = """
import torch
from hetertrain_lab.driving import DrivingTask

class Tuned(DrivingTask):
    def model(self):
        net = torch.nn.Linear(200, 20)
        if {loads}:
            net.load_state_dict(torch.nn.Linear(200, 20).state_dict())
        return net
"""


@pytest.mark.slow
@pytest.mark.forks_tasks
@pytest.mark.parametrize("loads", [False, True])
def test_job_create_refuses_a_task_only_if_it_loads_its_weights(run, tmp_path, loads):
    (task := tmp_path / "tuned.py").write_text(CODE.format(loads=loads))
    (job := tmp_path / "job.toml").write_text("[privacy]\nepsilon = 4\nvehicles = 300\n")
    command = f"job create tuned {job} --task {task} --skip-export"

    done = run(command)

    assert (done.code, "--accept noise_exceeds_weights" in done.err) == (11 * loads, loads), (
        done.err
    )
    assert not loads or run(f"{command} --accept noise_exceeds_weights").code == 0
