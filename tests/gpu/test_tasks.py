"""Ordinary tasks train, evaluate and pass the dry run on a GPU, whichever device they expect."""

import inspect

import numpy as np
import pytest
import torch
from structlog.testing import capture_logs

from hetertrain import Node
from hetertrain_core.protocol.messages import TrainCommand
from hetertrain_vehicle.trainer.commands import carry_out_command
from hetertrain_vehicle.trainer.trainer import Trainer
from tests.support.gpu import DEVICE, IS_REAL, needs_real_gpu, on_gpu
from tests.support.plugins.marks import with_soak
from tests.support.tasks import device_tasks as tasks
from tests.support.tasks.dry_runs import findings_of

pytestmark = pytest.mark.slow

SOUND = [
    tasks.Plain,
    tasks.Sgd,
    tasks.MovesItsBatch,
    tasks.MovesOnlyItsInputs,
    tasks.CallsAMethod,
    tasks.PoolsOnDevice,
    tasks.UsesTorchmetrics,
    tasks.PlacesItsTensors,
    tasks.ChannelsLast,
    tasks.AveragesItsModel,
    tasks.ScalesFloat16,
    tasks.FusedWithScaler,
    tasks.PinnedWorkers,
    tasks.Generates,
    tasks.GeneratesFromCpu,
]
MIXING = [
    tasks.GlobalWeights,
    tasks.HeldCriterion,
    tasks.AddsNoise,
    tasks.WeighsItsErrors,
    tasks.CountsItsLabels,
    tasks.UsesNumpy,
]
ONLY_REAL = [
    tasks.Compiled,
    tasks.CompiledWithGraphs,
    tasks.CapturesItsStep,
    tasks.CompiledWithWeights,
    tasks.PacksSequences,
]
FURTHER = [
    *(tasks.Sgd, tasks.MovesItsBatch, tasks.UsesTorchmetrics, tasks.PlacesItsTensors),
    *(tasks.ChannelsLast, tasks.ScalesFloat16, tasks.GeneratesFromCpu, tasks.HeldCriterion),
    *(tasks.WeighsItsErrors, tasks.CountsItsLabels),
]
"""Other tests of this folder train these tasks, or others of their kind."""
CASES = [
    *with_soak([*SOUND, *MIXING], *FURTHER),
    *(pytest.param(each, marks=needs_real_gpu) for each in ONLY_REAL),
]


def trained(kind, versions=3):
    """Return a trainer after some turns, with the last turn's report and model."""
    trainer = Trainer(kind(), Node(id="car", device="auto"))
    vector, integers = trainer.vector()
    for version in range(versions):
        command = TrainCommand(
            steps=12,
            is_fresh=version == 1,
            version=version,
            has_start=True,
            integers=tuple(map(int, integers)),
            moment_gain=1.0,
            offsets_classes=True,
            reports_batch_norm=True,
        )
        report = carry_out_command(trainer, command, vector, skips=True, share_log=True)
        assert (report.skipped_batches, report.skip_cause) == (0, "")
        integers = report.integers
    return trainer, report, vector


@pytest.mark.parametrize("kind", CASES)
@on_gpu
def test_a_task_learns_and_evaluates_on_the_gpu(kind):
    with capture_logs() as logged:
        trainer, report, vector = trained(kind)
    command = TrainCommand(steps=0, is_fresh=False, measures=True, integers=report.integers)

    results = [trainer.evaluate(command, vector, share_log=True) for _ in range(2)]

    assert [each.failure for each in results] == ["", ""]
    assert results[0].metrics[trainer.task.headline_metric] > 0.9
    assert results[1].metrics == pytest.approx(results[0].metrics)
    assert {each.device.type for each in trainer.model.parameters()} == {DEVICE}
    assert not report.offset_failure
    mixes = kind in (*MIXING, tasks.CompiledWithWeights, tasks.PacksSequences)
    assert [each["event"] for each in logged] == ["tensor_on_cpu"] * mixes


@on_gpu
def test_a_tensor_on_the_cpu_that_a_step_writes_to_gets_the_result():
    trainer, _, _ = trained(tasks.CountsItsLabels, 1)

    assert (trainer.task.counts.device.type, trainer.task.counts.sum()) == ("cpu", 12 * 16)


@on_gpu
def test_a_model_goes_to_the_gpu_and_back_unchanged():
    class Varied(tasks.ChannelsLast):
        def model(self, node):
            model = super().model(node)
            model.register_buffer("odd", torch.ones(3, dtype=torch.int8))
            model.register_buffer("empty", torch.ones(0, 2))
            model.narrow, model.wide = torch.nn.Linear(3, 1).half(), torch.nn.Linear(1, 1).double()
            return model

    trainer, on_cpu = (Trainer(Varied(), Node(id="car", device=each)) for each in ("auto", "cpu"))
    vector, integers = on_cpu.vector()
    vector, integers = np.random.default_rng(0).random(vector.size, np.float32), integers + 5

    for each in (trainer, on_cpu):
        each.load(vector, integers)

    assert np.array_equal(trainer.write(written := np.empty_like(vector)), integers)
    assert np.array_equal(written, on_cpu.vector()[0])
    for name, tensor in trainer.model.state_dict().items():
        assert torch.equal(tensor.cpu(), on_cpu.model.state_dict()[name]), name


DRY = with_soak(
    [tasks.Plain, tasks.MovesItsBatch, tasks.CallsAMethod, tasks.GlobalWeights],
    tasks.Plain,
    tasks.MovesItsBatch,
)


@pytest.mark.parametrize("kind", [*SOUND, *MIXING, *ONLY_REAL[:2]] if IS_REAL else DRY)
@on_gpu
def test_the_dry_run_finds_on_a_gpu_what_it_finds_on_a_cpu(kind, tmp_path):
    found = findings_of(kind, tmp_path, node=Node(id="car", device="auto"), exports=IS_REAL)

    assert [each.code for each in found] == ["tensor_on_cpu"] * (kind in MIXING)


@pytest.mark.parametrize("counts", [False, True])
@on_gpu
def test_the_dry_run_refuses_no_task_because_two_devices_compute_differently(counts, tmp_path):
    class Counting(tasks.Network):
        calls = 0

        def forward(self, x):
            if counts and self.training:  # It differs from the release's, and does no harm.
                self.calls += 1
            return super().forward(x)

    class Sampling(tasks.Plain):
        headline_metric, headline_direction = "loss", "min"

        def model(self, _node):
            return Counting()

        @torch.no_grad()
        def evaluate(self, model, _node):
            x, y = (each.to(model.head.weight.device) for each in tasks.windows(64, 2))
            if not x.is_cpu:
                torch.rand(1)  # The stand-in would draw the CPU's numbers.
            return {"loss": self.loss(model, (x + torch.randn_like(x), y)), "examples": 64}

    assert findings_of(Sampling, tmp_path, node=Node(id="car", device="auto")) == []


@pytest.mark.parametrize("kind", with_soak(MIXING, tasks.HeldCriterion, tasks.WeighsItsErrors))
@on_gpu  # Even a step on the CPU would keep later forks of this process from using CUDA.
def test_a_dry_run_without_a_gpu_names_the_line_and_refuses_nothing(kind, tmp_path):
    lines, first = inspect.getsourcelines(kind)
    line = first + next(index for index, text in enumerate(lines) if "# stays" in text)

    (found,) = findings_of(kind, tmp_path)

    assert (found.code, found.is_error) == ("tensor_on_cpu", False)
    assert f"device_tasks.py:{line})" in found.text


@pytest.mark.variations
@pytest.mark.parametrize("kind", [tasks.PlacesItsTensors, tasks.AveragesItsModel, tasks.Generates])
@on_gpu
def test_a_dry_run_without_a_gpu_finds_nothing_in_a_task_that_places_its_tensors(kind, tmp_path):
    assert findings_of(kind, tmp_path) == []
