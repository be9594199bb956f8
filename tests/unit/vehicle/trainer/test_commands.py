"""What happens between the steps of an order."""

from types import SimpleNamespace

import pytest
import torch

from hetertrain_core.protocol.messages import TrainCommand
from hetertrain_vehicle.trainer import commands
from tests.support.tasks.offset_classifiers import start


@pytest.mark.parametrize(("share_of_a_look", "steps"), [(1.1, 2), (0.3, 8)])
def test_quick_steps_share_a_look_for_an_interruption(monkeypatch, share_of_a_look, steps):
    trainer, answers = start(), iter([False, False, True])
    step_seconds = share_of_a_look * commands.LOOK_SECONDS
    clock = SimpleNamespace(monotonic=lambda: trainer.num_steps * step_seconds, process_time=float)
    monkeypatch.setattr(commands, "time", clock)
    command, vector = TrainCommand(steps=50, is_fresh=False), trainer.vector()[0]
    report = commands.carry_out_command(
        trainer, command, vector, skips=True, is_interrupted=answers.__next__
    )
    assert report.steps == steps


def test_a_step_begins_without_the_gradients_of_an_optimisers_tensor_outside_the_model():
    extra = torch.ones((), requires_grad=True)
    trainer = start(
        loss=lambda model, inputs, _labels: 0 * model(inputs).sum() + extra,
        optimizer=lambda _task, model: torch.optim.SGD([*model.parameters(), extra], lr=0.1),
    )
    trainer.step(), trainer.step()
    assert extra.grad == 1


def test_an_optimisers_own_way_to_clear_gradients_is_used():
    class Counting(torch.optim.SGD):
        calls = 0

        def zero_grad(self, **_options):
            Counting.calls += 1

    start(optimizer=lambda _task, model: Counting(model.parameters(), lr=0.1)).step()
    assert Counting.calls == 1
