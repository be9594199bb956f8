"""FedProx's term gives what adding it to the loss would, however a task steps."""

from __future__ import annotations

import threading
from dataclasses import replace
from multiprocessing import Pipe

import numpy as np
import pytest
import torch
from torch import nn

from hetertrain._task import Node, read_tensors
from hetertrain._task.proximal import ProximalTerm
from hetertrain_core.base.errors import TaskError
from hetertrain_core.learning.layout import ParameterLayout
from hetertrain_core.protocol.messages import TrainCommand
from hetertrain_core.transport.pipes.pipe import AgentEnd
from hetertrain_vehicle.trainer.process.trainer_loop import serve

MU, ANCHOR = 0.7, np.array([1.0, -2.0], np.float32)


def model_and_term() -> tuple[nn.Linear, ProximalTerm]:
    """The bias is personal."""
    torch.manual_seed(0)
    model = nn.Linear(2, 1)
    layout = ParameterLayout.of(read_tensors(model), {"weight", "bias"}, ("bias",))
    return model, ProximalTerm(model, layout, MU, ANCHOR)


def accumulated(model, loss) -> None:
    for _ in range(2):
        (loss() / 2).backward()
    torch.optim.SGD(model.parameters(), 0.1).step()


def scaled(model, loss, is_fused=False) -> None:
    scaler = torch.amp.GradScaler("cpu")
    scaler.scale(loss()).backward()
    scaler.step(torch.optim.SGD(model.parameters(), 0.1, fused=is_fused))


def fused(model, loss) -> None:
    scaled(model, loss, True)


def nested(model, loss) -> None:
    class Outer(torch.optim.SGD):
        def step(self) -> None:
            torch.optim.SGD(model.parameters(), 0.1).step()

    loss().backward()
    Outer(model.parameters()).step()


def with_closure(model, loss) -> None:
    def closure() -> torch.Tensor:
        model.zero_grad()
        (value := loss()).backward()
        return value.detach()

    torch.optim.LBFGS(model.parameters(), max_iter=3, line_search_fn="strong_wolfe").step(closure)


@pytest.mark.parametrize("local_step", [accumulated, scaled, fused, nested, with_closure])
def test_a_step_descends_the_objective_of_li(local_step) -> None:
    (model, term), (reference, _) = model_and_term(), model_and_term()

    def objective() -> torch.Tensor:
        distance = (reference.weight - torch.from_numpy(ANCHOR)).square().sum()
        return reference(torch.ones(2)).square().sum() + MU / 2 * distance

    with term.applied():
        local_step(model, lambda: model(torch.ones(2)).square().sum())
    local_step(reference, objective)

    torch.testing.assert_close(model.state_dict(), reference.state_dict())


def test_a_step_without_an_optimiser_is_refused() -> None:
    model, term = model_and_term()
    with pytest.raises(TaskError, match="without a torch optimiser"), term.applied():
        model.weight.data += 1


@pytest.mark.parametrize("shares_memory", [True, False])
def test_a_trainer_is_pulled_towards_the_newest_anchor(shares_memory: bool) -> None:
    ours, theirs = Pipe()
    node = Node(id="n0", labels={"index": "0", "of": "2"})
    trainer = threading.Thread(
        target=serve, args=(theirs, "hetertrain_lab.driving:DrivingTask", node)
    )
    trainer.start()
    agent, directions = AgentEnd(ours), []
    ready = agent.receive()
    agent.accept(replace(ready, shares_memory=shares_memory))
    ones = np.ones(ready.size, np.float32)
    for anchor in (ones.tobytes(), (-ones).tobytes(), b""):
        command = TrainCommand(
            steps=1, is_fresh=True, has_start=True, proximal_mu=100.0, anchor=anchor
        )
        agent.command(command, vector := 0 * ones)
        agent.receive()
        directions.append(np.sign(np.median(vector)))
    agent.close()
    trainer.join()

    assert directions == [1, -1, -1]
