"""On a GPU, the guard skips what it skips on a CPU, and costs few operations and waits."""

import warnings
from collections import Counter
from math import inf, nan

import pytest
import torch
from torch import nn
from torch.utils._python_dispatch import TorchDispatchMode

from hetertrain import Node
from hetertrain_core.learning.batch_norm.layers import FIXED
from hetertrain_core.protocol.messages import TrainCommand
from hetertrain_vehicle.trainer.commands import carry_out_command
from hetertrain_vehicle.trainer.trainer import Trainer
from tests.support.gpu import IS_REAL, on_gpu
from tests.support.tasks import device_tasks as tasks

pytestmark = pytest.mark.slow


def turn(trainer, steps, *, offsets=False):
    command = TrainCommand(
        steps=steps, is_fresh=False, version=1, moment_gain=1.0, offsets_classes=offsets
    )
    return carry_out_command(trainer, command, trainer.vector()[0], skips=True)


class Clipping(tasks.Sgd):
    def local_step(self, model, optimizer, batches, _step):
        loss = self.loss(model, next(batches))
        loss.backward()
        nn.utils.clip_grad_norm_(model.parameters(), 1.0, foreach=True)
        optimizer.step()
        return loss


@pytest.mark.combinations
@pytest.mark.parametrize("repeats", [1, 512], ids=["small", "large"])
@pytest.mark.parametrize("value", [nan, inf, 1e30])
@pytest.mark.parametrize("kind", [tasks.Sgd, Clipping])
@on_gpu
def test_a_bad_batch_leaves_no_trace(kind, value, repeats):
    torch.backends.cudnn.deterministic = True
    good = [tasks.windows(16 * repeats, seed) for seed in range(4)]
    bad = good[0][0].clone().fill_(value).cumsum(0), good[0][1]
    sound, spoiled = (
        Trainer(kind(), Node(id="car", device="auto"), batches=batches)
        for batches in (good, [*good[:2], bad, *good[2:]])
    )

    reports = [turn(each, 4, offsets=True) for each in (sound, spoiled)]

    assert [each.skipped_batches for each in reports] == [0, 1]
    assert reports[1].classes == reports[0].classes != {}
    assert spoiled.vector()[0] == pytest.approx(sound.vector()[0], abs=1e-6)
    assert spoiled.vector()[1].tolist() == sound.vector()[1].tolist()


@on_gpu
def test_an_error_that_only_mentions_a_device_costs_its_batch_like_any_other():
    class Checking(tasks.Sgd):
        def loss(self, model, batch):
            loss = super().loss(model, batch)
            if batch[0].max() > 100:
                raise ValueError("the reading of device 3 is out of range")
            return loss

    good = tasks.windows(16, 0)
    batches = [good, (1000 * good[0], good[1]), good]
    trainer = Trainer(Checking(), Node(id="car", device="auto"), batches=batches)

    assert turn(trainer, 2).skipped_batches == 1
    assert trainer.model.body[1].running_var.max() < 10


class Counting(TorchDispatchMode):
    """Counts the operations that compute on the GPU, and those that read from it."""

    def __init__(self):
        self.seen = Counter()

    def __torch_dispatch__(self, operation, _types, args=(), kwargs=None):
        result = operation(*args, **(kwargs or {}))
        first = args[0][0] if args and isinstance(args[0], list) and args[0] else args and args[0]
        if isinstance(first, torch.Tensor) and not first.is_cpu and not operation.is_view:
            is_read = isinstance(result, int | float) or getattr(result, "is_cpu", False)
            self.seen["waits" if is_read else "operations"] += 1
        return result


def cost_of(action):
    """Return an action's operations and waits. CUDA itself reports the waits of a real GPU."""
    with Counting() as counting:
        action()
    if IS_REAL:
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            torch.cuda.set_sync_debug_mode("warn")
            action()
            torch.cuda.set_sync_debug_mode("default")
        counting.seen["waits"] = sum("called a synchronizing" in str(e.message) for e in caught)
    return counting.seen


@pytest.mark.combinations
@pytest.mark.parametrize(("kind", "waits"), [(tasks.Plain, 1), (tasks.Sgd, 1), (Clipping, 2)])
@pytest.mark.parametrize("in_turns", [False, True])
@on_gpu
def test_a_step_takes_few_further_operations_and_waits_however_deep_its_model_is(
    kind, waits, in_turns
):
    class Deep(kind):
        def model(self, node):
            model = super().model(node)
            for _ in range(10):
                model.body.extend([nn.Conv2d(8, 8, 1), nn.BatchNorm2d(8)])
            return model

    trainer = Trainer(Deep(), Node(id="car", device="auto"))
    for layer in trainer.batch_norms.modules.values() if in_turns else ():
        layer.num_batches_tracked.fill_(FIXED)
    turn(trainer, 40, offsets=in_turns)
    for layer in trainer.batch_norms.modules.values() if in_turns else ():
        layer.eval()

    def plain_step():
        trainer._optimizer.zero_grad()
        trainer.task.local_step(trainer.model, trainer._optimizer, trainer.skipping, None)

    plain = cost_of(plain_step)
    few, more = (cost_of(lambda n=n: turn(trainer, n, offsets=in_turns)) for n in (1, 2))

    assert (more - few)["waits"] == waits
    assert 0 < (more - few)["operations"] - plain["operations"] <= 10
