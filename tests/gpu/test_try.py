"""``try`` and the dry run compute on the GPU, and give their result even if that fails."""

import io
import json
import subprocess
import sys
from contextlib import redirect_stderr
from pathlib import Path
from unittest.mock import patch

import pytest
import torch

from hetertrain import Node, try_task
from hetertrain._sandbox.dry_run import DryRun, run_dry
from hetertrain._task import gpu_fallback
from hetertrain_core.base import hardware
from hetertrain_core.base.errors import DeviceError, SettingsError
from hetertrain_lab.baselines.pooled import pooled_trainer
from hetertrain_lab.sim.learning import gpu_trainer
from hetertrain_lab.sim.learning.fleet_task import FleetTask
from tests.support.gpu import DEVICE, needs_real_gpu, on_gpu
from tests.support.tasks import gpu_trials
from tests.support.tasks.gpu_trials import SEEN, Classifier

pytestmark = pytest.mark.usefixtures("blank_plots")

SHORT = {
    "vehicles": 3,
    "steps": 12,
    "step_seconds": 0.5,
    "skip_export": True,
    "skip_forecast": True,
}
HETERTRAIN = Path(sys.executable).with_name("hetertrain")


def write_task(folder):
    (folder / "mine.py").write_text(Path(gpu_trials.__file__).read_text())
    return folder / "mine.py"


def devices_of(method):
    return {device for name, device in SEEN if name == method}


@on_gpu
def test_a_trial_and_its_baselines_compute_on_the_gpu():
    SEEN.clear()
    result = try_task(Classifier, **SHORT)
    assert result.details["device"] == DEVICE
    assert DEVICE in devices_of("loss") & devices_of("evaluate")
    assert not result.details["pooled_not_mixed"]
    untrained = result.curves["loss"][0][1]
    assert max(result.metrics["loss"], *result.baselines.values()) < untrained
    assert next(result.model.parameters()).is_cpu


@pytest.mark.slow
@pytest.mark.parametrize(
    "options",
    [
        {"vehicles": 20, "epsilon": 4.0, "steps": 1, "privacy": {"versions": 2}},
        {"vehicles": 3, "days": 2, "step_seconds": 20.0},
    ],
    ids=["private", "days"],
)
@on_gpu
def test_other_trials_compute_on_the_gpu_while_waiting_vehicles_leave_it(options):
    with patch.object(gpu_trainer, "_budget_bytes", lambda _: 0):
        result = try_task(Classifier, skip_export=True, skip_forecast=True, **options)
    assert result.details["device"] == DEVICE


@pytest.mark.slow
@on_gpu
def test_a_task_with_a_tensor_on_the_cpu_keeps_the_gpu_and_its_mixed_batches():
    class Weighted(Classifier):
        def loss(self, model, batch):
            return torch.nn.functional.cross_entropy(model(batch[0]), batch[1], torch.ones(3))

    details = try_task(Weighted, **SHORT).details
    assert (details["device"], details["pooled_not_mixed"]) == (DEVICE, "")


@pytest.mark.slow
@on_gpu
def test_the_device_can_be_chosen():
    SEEN.clear()
    assert try_task(Classifier, device="cpu", **SHORT | {"steps": 2}).details["device"] == "cpu"
    assert devices_of("loss") == {"cpu"}


@on_gpu
def test_an_unknown_device_is_refused():
    with pytest.raises(SettingsError):
        try_task(Classifier, device="abacus", **SHORT)


@pytest.mark.slow
@pytest.mark.parametrize(
    "name",
    [
        "EndedInLoss",
        pytest.param("FullInLoss", marks=pytest.mark.soak),
        "FullInEvaluate",
        pytest.param("EndedInEvaluate", marks=pytest.mark.soak),
    ],
)
@on_gpu
def test_a_trial_that_fails_on_the_gpu_starts_again_on_the_cpu(name):
    result = try_task(getattr(gpu_trials, name), **SHORT)
    assert result.details["device"] == "cpu"
    assert result.metrics["loss"] < result.curves["loss"][0][1]


@pytest.mark.slow
@on_gpu
def test_a_trial_does_not_leave_a_gpu_that_was_asked_for():
    with pytest.raises(DeviceError):
        try_task(gpu_trials.FullInLoss, device=DEVICE, **SHORT)


@on_gpu
def test_waiting_vehicles_leave_the_gpu_and_learn_the_same():
    def train(budget_bytes):
        fleet = FleetTask(f"{gpu_trials.__name__}:Classifier", {}, 1, {}, device=DEVICE)
        with patch.object(gpu_trainer, "_budget_bytes", lambda _: budget_bytes):
            cars = [fleet.trainer(Node(id=f"car-{n}", seed=n)) for n in range(6)]
            weights = []
            for car in cars * 2:
                gpu_trainer.make_room(car)
                car.step()
                weights.append(car.model[2].weight)
            present = sum(bool(each.untyped_storage().nbytes()) for each in weights[:6])
            return present, torch.stack([torch.from_numpy(car.vector()[0]) for car in cars])

    (few, learnt), (many, usual) = train(0), train(1 << 30)
    assert (few, many) == (1, 6)
    torch.testing.assert_close(learnt, usual)


@on_gpu
def test_the_pooled_optimisers_state_stays_when_a_vehicle_that_has_used_it_leaves():
    def train(budget_bytes):
        fleet = FleetTask(f"{gpu_trials.__name__}:OwnHeads", {}, 1, {}, device=DEVICE)
        with patch.object(gpu_trainer, "_budget_bytes", lambda _: budget_bytes):
            cars = [fleet.trainer(Node(id=f"car-{n}", seed=n)) for n in range(3)]
            pooled, _ = pooled_trainer(fleet, cars, 1)
            for _ in range(6):
                pooled.step()
                gpu_trainer.make_room(pooled)
                states = pooled._optimizer.state.values()
                tensors = [each for state in states for each in state.values()]
                assert all(each.untyped_storage().nbytes() for each in tensors)
            return torch.from_numpy(pooled.vector()[0])

    torch.testing.assert_close(train(0), train(1 << 30))


@pytest.mark.parametrize("build", [None, "13.0"])
def test_a_user_hears_why_a_gpu_stays_idle(build):
    with (
        patch.object(hardware, "has_gpu", lambda: True),
        patch.object(torch.version, "cuda", build),
    ):
        assert gpu_fallback.describe_device("cpu", is_chosen=False) != gpu_fallback.CPU_TEXT
        assert gpu_fallback.describe_device("cpu", is_chosen=True) == gpu_fallback.CPU_TEXT


@needs_real_gpu
@pytest.mark.parametrize(("name", "device"), [("Classifier", "cuda"), ("EndedInLoss", "cpu")])
def test_the_command_gives_its_result_with_its_forked_processes(name, device, tmp_path):
    flags = "--vehicles 3 --steps 12 --step-seconds 0.5 --skip-export --json"
    words = HETERTRAIN, "try", f"{write_task(tmp_path)}:{name}", *flags.split()
    done = subprocess.run(words, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr[-3000:]
    results = json.loads(done.stdout)["results"]
    assert (results["device"], results["errors"]) == (device, [])
    assert None not in (results["pooled"], results["forecast"])


@needs_real_gpu
@pytest.mark.parametrize(("name", "has_gpu"), [("Classifier", True), ("EndedInLoss", False)])
def test_a_sandboxed_dry_run_uses_the_gpu_or_else_the_cpu(name, has_gpu, tmp_path):
    (code := tmp_path / "code").mkdir()
    write_task(code)
    node = Node(id="car", device="auto")
    plan = DryRun(task=f"mine:{name}", code=code, scratch=tmp_path / "s", node=node, exports=False)
    with redirect_stderr(io.StringIO()) as said:
        found = run_dry(plan)
    assert not found.failure
    assert ("has trained on" in said.getvalue()) == has_gpu, said.getvalue()
