"""A job starts from another one's model, with more signals and classes, on a real vehicle."""

import json

import pytest
import torch
from safetensors.torch import load_file

from hetertrain._sandbox.sandbox import weaknesses
from tests.support.processes.production import Production
from tests.support.waiting import wait_until

pytestmark = [
    pytest.mark.slow,
    pytest.mark.broker,
    pytest.mark.skipif(bool(weaknesses()), reason="this kernel lacks sandbox support"),
]
TASK = """
import torch
from pydantic import BaseModel, Field
from hetertrain import Task

class Style(Task):
    class Parameters(BaseModel):
        rate: float = 0.1
        signals: str = Field("ab", max_length=4)
        classes: str = "pq"

    def __init__(self):
        self.input_signals = list(self.parameters.signals)
        self.output_classes = list(self.parameters.classes)

    def model(self):
        return torch.nn.Linear(len(self.input_signals), len(self.output_classes))

    def inputs(self):
        return torch.eye(len(self.input_signals))[:2]

    def train_batches(self, node):
        return [self.inputs()]

    def examples(self, node):
        return 2

    def loss(self, model, batch):
        return torch.nn.functional.cross_entropy(model(batch), torch.arange(2))

    def optimizer(self, model):
        return torch.optim.SGD(model.parameters(), self.parameters.rate)

    def evaluate(self, model, node):
        return {"loss": self.loss(model, self.inputs()).item(), "examples": 2}
"""
GROWN = "--set", "signals=axb", "--set", "classes=qpr", "--set", "rate=0.2"


@pytest.fixture(scope="module")
def fleet(tmp_path_factory):
    """A cloud whose job ``first`` has trained, is stopped, and has a release."""
    made = Production(tmp_path_factory.mktemp("growing"))
    try:
        made.start()
        made.run("publisher", "create", "anna")
        made.spawn("car", "vehicle", "--config", str(made.enrol("car")))
        (made.directory / "style.py").write_text(TASK)
        (made.directory / "job.toml").write_text("evaluation_seconds = 1")
        made.run("job", "create", "first", *code(made), "--start")
        wait_until(lambda: made.json("job", "status", "first")["best"], "a best version")
        made.run("job", "stop", "first")
        wait_until(lambda: made.json("job", "status", "first")["state"] == "stopped", "the stop")
        made.run("release", "create", "first")
        yield made
    finally:
        codes = made.stop()
    assert set(codes.values()) <= {0}, {name: made.logs(name)[-2000:] for name in codes}


def code(fleet):
    folder = fleet.directory
    return str(folder / "job.toml"), "--task", str(folder / "style.py"), "--skip-export"


def weight(fleet, job, version):
    fleet.run("version", "download", job, str(version), str(file := fleet.directory / job))
    return load_file(file)["weight"]


def refusal(fleet, *arguments):
    done = fleet._command(*arguments)
    assert done.returncode
    return done.stderr


@pytest.mark.soak
def test_a_grown_job_begins_with_the_best_version_and_trains_on_a_vehicle(fleet):
    old = weight(fleet, "first", fleet.json("job", "status", "first")["best"])

    start = "--initial-model", "job:first", "--start"
    found = fleet.json("job", "create", "second", *code(fleet), *GROWN, *start)["conversion"]
    wait_until(lambda: fleet.json("job", "status", "second")["best"], "a trained version")

    assert found["filled"] == {"weight": [[2, 2], [3, 3]], "bias": [[2], [3]]}
    assert found["is_verified"]
    first = torch.stack([old[1], old[0], old.mean(0)])
    expected = torch.stack([first[:, 0], torch.zeros(3), first[:, 1]], 1)
    torch.testing.assert_close(weight(fleet, "second", 0), expected)
    assert weight(fleet, "second", fleet.json("job", "status", "second")["best"])[:, 1].all()
    fleet.run("job", "change", "second", "--set", "rate=0.05")
    fleet.run("job", "stop", "second")


def test_a_job_without_a_dry_run_trains_on_a_vehicle_from_a_downloaded_version(fleet):
    package = fleet.json("job", "status", "first")["specification"]["package"]
    (options := fleet.directory / "third.toml").write_text(f'package = "{package}"')
    old = weight(fleet, "first", "best")

    start = "--initial-model", str(fleet.directory / "first"), "--start"
    fleet.run("job", "create", "third", str(options), *start)
    wait_until(lambda: fleet.json("job", "status", "third")["version"], "a trained version")

    torch.testing.assert_close(weight(fleet, "third", 0), old)
    fleet.run("job", "stop", "third")


def test_a_change_that_would_misread_the_model_names_the_remedy(fleet):
    change = "job", "change", "first"
    assert "--initial-model job:NAME" in refusal(fleet, *change, "--set", "classes=pqr")
    assert "'b' has moved" in refusal(fleet, *change, "--set", "signals=ba")
    assert "'b' has moved" in refusal(fleet, *change, *code(fleet), "--set", "signals=ba")


def test_a_release_is_a_start_for_try_even_after_its_job_is_deleted(fleet):
    fleet.run("job", "delete", "first", "--yes")
    flags = "--steps", "4", "--vehicles", "2", "--output", str(fleet.directory / "try"), "--json"
    task = code(fleet)[2]

    printed = fleet.run("try", task, *GROWN, "--initial-model", "release:first-1", *flags)

    results = json.loads(printed)["results"]
    assert results["conversion"]["notes"][0].endswith("new x; moved b")
