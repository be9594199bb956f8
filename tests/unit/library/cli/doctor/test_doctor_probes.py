"""The doctor names the true cause for a task, a sandbox or a GPU that does not work."""

from __future__ import annotations

import os
import re
import sys
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

import hetertrain_cloud
from hetertrain._cli.doctor.run import CheckStatus, DoctorFinding
from hetertrain._sandbox.sandbox import weaknesses
from hetertrain_cloud.aggregator.initial_model import from_task
from hetertrain_core.base.errors import TaskError
from hetertrain_core.protocol.messages import Assignment, WantedJob
from hetertrain_core.releases.packages.package_outline import Libraries
from hetertrain_core.releases.packages.packages import archive, digest_of, publish
from hetertrain_vehicle.commands.checks import vehicle_checks
from hetertrain_vehicle.commands.inspection import describe, inspect
from hetertrain_vehicle.settings import VehicleSettings
from tests.support.machine.kernels import cap_landlock
from tests.support.nodes.assignments import choice
from tests.support.nodes.publishers import ANNA, FINGERPRINT, LIST

pytestmark = pytest.mark.forks_tasks

needs_sandbox = pytest.mark.skipif(bool(weaknesses()), reason="this kernel lacks sandbox support")
HALF = "from hetertrain import Task\nclass Half(Task):\n    model = train_batches = print\n"
WHOLE = """import torch, hetertrain
class Whole(hetertrain.Task):
    def model(self): return torch.nn.Linear(1, 1)
    def train_batches(self, node):
        return [torch.tensor([float((node.data_directory / "speed").read_text())])]
    def examples(self, node): return 1
    def loss(self, model, batch): return model(batch).sum()
    def optimizer(self, model): return torch.optim.SGD(model.parameters(), 0.1)
    def evaluate(self, model, node): return {"mae": 1.0}
"""


def finding(layer: str, folder: Path, **settings: Any) -> DoctorFinding:
    made = VehicleSettings(node="car-1", state_directory=folder, fleet_key=FINGERPRINT, **settings)
    (check,) = (each for each in vehicle_checks(made) if each.layers == (layer,))
    return check.run()[0]


def test_a_slow_import_is_not_blamed_on_the_path(tmp_path: Path) -> None:
    (tmp_path / "slow.py").write_text("import time; time.sleep(600)")
    found = finding("task", tmp_path, task=str(tmp_path / "slow.py"), trainer_load_seconds=1)
    assert found.found.startswith("it took longer than 1 s")
    assert "PYTHONPATH" not in found.advice


@pytest.mark.parametrize(
    ("text", "cause"), [("import absent", "absent is missing"), ("1 / 0", "ZeroDivisionError")]
)
def test_only_a_missing_module_is_blamed_on_the_path(tmp_path: Path, text: str, cause: str) -> None:
    (tmp_path / "broken.py").write_text(text)
    found = finding("task", tmp_path, task=str(tmp_path / "broken.py"))
    assert cause in found.found
    assert "(broken.py:1)" in found.found
    assert ("PYTHONPATH" in found.advice) == ("missing" in cause)


@pytest.mark.parametrize("is_ambiguous", [False, True])
def test_an_ambiguous_file_fails_the_task_and_a_damaged_one_does_not(
    tmp_path: Path, is_ambiguous: bool
) -> None:
    reads = f"""
    def train_batches(self, node):
        from hetertrain._data.skipped import Skipped, report
        report(Skipped("b.csv", reason="give decimal", is_ambiguous={is_ambiguous}))
        return [torch.ones(1)]
"""
    (tmp_path / "reads.py").write_text(WHOLE + reads)
    found = finding("task", tmp_path, task=str(tmp_path / "reads.py"))
    assert found.status is (CheckStatus.FAILED if is_ambiguous else CheckStatus.OK)
    assert ("give decimal" in found.found) == is_ambiguous


@pytest.mark.parametrize("name", ["", "Half"])
def test_an_incomplete_task_is_a_typed_error_that_names_the_methods(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    (tmp_path / "half_a_task.py").write_text(HALF)
    monkeypatch.syspath_prepend(tmp_path)
    with pytest.raises(TaskError, match=r"Half.*examples"):
        from_task(f"half_a_task:{name}", 0, print)


def assigned(folder: Path) -> Any:
    (folder / "whole.py").write_text(WHOLE)
    content = publish(archive(folder / "whole.py"), "anna", ANNA, LIST)
    (folder / "fetched").write_bytes(content)
    job = WantedJob(job="air", task="whole:Whole", package=digest_of(content))
    made = choice(folder, fleet_key=FINGERPRINT)
    made.take(Assignment(node="car-1", number=1, jobs=(job,)))
    return made


def test_a_vehicle_without_a_job_is_not_called_good(tmp_path: Path) -> None:
    assert finding("task", tmp_path).status is CheckStatus.WARNING


@needs_sandbox
@pytest.mark.parametrize(
    ("name", "text"), [("absent", "absent is missing"), ("os", "yet to fetch")]
)
def test_a_declined_package_fails_and_names_what_is_still_missing(
    tmp_path: Path, name: str, text: str
) -> None:
    (made := assigned(tmp_path)).await_libraries(Libraries(libraries=(name,)))
    made.take(replace(made.order, number=2))  # As after a release.
    found = finding("task", tmp_path)
    assert found.status is (CheckStatus.FAILED if name == "absent" else CheckStatus.WARNING)
    assert text in found.found


@pytest.mark.parametrize(
    ("needs", "text"), [((), "only predicts"), (("cores > 9999",), "intended")]
)
def test_a_vehicle_that_is_not_meant_to_train_is_sound(tmp_path, monkeypatch, needs, text) -> None:
    monkeypatch.setitem(sys.modules, "torch", None)
    jobs = (WantedJob(job="air", task="whole:Whole", needs=needs),)
    choice(tmp_path, fleet_key=FINGERPRINT).take(Assignment(node="car-1", number=1, jobs=jobs))
    found = finding("task", tmp_path)
    assert (found.status, text in found.advice) == (CheckStatus.WARNING, True)


def test_a_vehicle_that_has_yet_to_record_is_sound(tmp_path: Path) -> None:
    task = str(Path(hetertrain_cloud.__file__).parent / "operator/new/template/signals/task.py")
    found = finding(
        "task", tmp_path, job="air", task=task, signals="file:signals.json", record_signals=("*",)
    )
    assert (found.status, "has recorded" in found.advice) == (CheckStatus.WARNING, True)


@pytest.mark.slow
@needs_sandbox
def test_a_packaged_task_is_verified_and_trained_in_the_sandbox(tmp_path: Path) -> None:
    made = assigned(tmp_path)
    made.install(tmp_path / "fetched")
    (data := made.settings().directory / "data").mkdir()
    (data / "speed").write_text("")
    files, found = set(tmp_path.rglob("*")), finding("task", tmp_path)
    assert found.status is CheckStatus.FAILED
    assert found.found.endswith("(whole.py:5)")
    (data / "speed").write_text("3")
    said = r"whole:Whole trained one step in the sandbox, in \S+ s and with (\d+) MiB of memory"
    assert int(re.fullmatch(said, finding("task", tmp_path).found)[1]) > 100  # PyTorch's alone.
    leaving = inspect(made.settings(), steps=1, is_dry_run=True, choice=made)
    assert describe(leaving, num_values=1)["values"][0]["value"] == pytest.approx(-0.3, rel=0.1)
    assert set(tmp_path.rglob("*")) == files
    (made.code / "whole.py").write_text("")
    assert "is damaged" in finding("task", tmp_path).found


def test_an_older_kernel_fails_until_it_is_accepted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    cap_landlock(monkeypatch, tmp_path, 1)
    assert finding("sandbox", tmp_path).status is CheckStatus.FAILED
    accepted = finding("sandbox", tmp_path, allow_older_landlock=True)
    assert accepted.status is CheckStatus.OK
    assert "signals" in accepted.found


@needs_sandbox
def test_a_key_in_a_system_folder_is_refused(tmp_path: Path) -> None:
    found = finding("sandbox", tmp_path, tls_key_file="/usr/local/etc/node.key")
    assert (found.status, "/usr/local/etc/node.key" in found.found) == (CheckStatus.FAILED, True)


@pytest.mark.slow
@needs_sandbox
def test_a_device_takes_a_real_step_in_the_sandbox(tmp_path: Path) -> None:
    found = finding("gpu", tmp_path, trainer_device="cpu:0")
    assert (found.status, found.found.split()[0]) == (CheckStatus.OK, "cpu:0")


@needs_sandbox
@pytest.mark.parametrize("has_device", [True, False])
def test_the_sandbox_is_blamed_only_for_a_gpu_that_works_outside(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, has_device: bool
) -> None:
    device, libraries = tmp_path / "device", tmp_path / "libraries"
    libraries.mkdir()
    (libraries / "torch.py").write_text(f"open({str(device)!r}); raise SystemExit(0)")
    monkeypatch.setenv("PYTHONPATH", str(libraries), prepend=os.pathsep)
    if has_device:
        device.touch()
    found = finding("gpu", tmp_path, trainer_device="cuda")
    assert found.status is CheckStatus.FAILED
    assert ("works outside the sandbox" in found.advice) == has_device


@pytest.mark.slow
@pytest.mark.parametrize(
    ("device", "status"), [("auto", CheckStatus.WARNING), ("cpu:0", CheckStatus.FAILED)]
)
def test_a_task_that_trains_only_without_the_gpu_is_a_warning_if_the_agent_would_move(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, device: str, status: CheckStatus
) -> None:
    monkeypatch.setattr("hetertrain_core.base.hardware.has_gpu", lambda *_: True)
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)
    (data := tmp_path / "car-1" / "data").mkdir(parents=True)
    (data / "speed").write_text("1")
    (file := tmp_path / "whole.py").write_text(
        f"{WHOLE}import os; os.environ['CUDA_VISIBLE_DEVICES']"
    )
    assert finding("task", tmp_path, task=str(file), trainer_device=device).status is status
