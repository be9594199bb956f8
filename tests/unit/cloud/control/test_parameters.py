"""What a job may set of its task, and what a trainer makes of it."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from pydantic import BaseModel
from torch import nn

from hetertrain._task import Node, Task, make_task
from hetertrain_core.base.errors import TaskError
from hetertrain_core.learning.layout import WHOLE
from hetertrain_lab.driving import DrivingTask
from hetertrain_vehicle.trainer.trainer import Trainer

NODE = Node(id="n0", labels={"index": "0", "of": "2"})


class WideParameters(BaseModel):
    hidden: int = 8
    dropout: float = 0.0


class WideTask(DrivingTask):
    """Its parameters may change the model's tensors, which they must not."""

    Parameters = WideParameters
    parameters: WideParameters  # type: ignore[assignment]
    local = ("2.*",)

    def model(self, node: Node | None) -> nn.Module:
        del node
        wide = self.parameters
        return nn.Sequential(
            nn.Linear(25, wide.hidden), nn.Dropout(wide.dropout), nn.Linear(wide.hidden, 1)
        )

    def optimizer(self, model: nn.Module) -> torch.optim.Optimizer:
        return torch.optim.SGD(model.parameters(), lr=1e-3)


@pytest.mark.parametrize("given", [{"learning_rate": 3e-4}, {"learning_rate": "3e-4"}])
def test_a_task_has_what_its_job_sets_and_defaults_for_the_rest(given: dict[str, Any]) -> None:
    assert make_task(DrivingTask, given).parameters.learning_rate == 3e-4
    assert (
        make_task(DrivingTask, {}).parameters.learning_rate
        == DrivingTask().parameters.learning_rate
    )


@pytest.mark.parametrize(
    ("given", "says"),
    [
        ({"learning_rat": 1e-3}, "is it 'learning_rate'"),
        ({"learning_rate": 3}, "learning_rate: Input should be less than or equal to 1"),
        ({"learning_rate": "fast"}, "learning_rate: Input should be a valid number"),
    ],
)
def test_a_typo_and_a_value_out_of_bounds_are_refused_by_name(
    given: dict[str, Any], says: str
) -> None:
    with pytest.raises(TaskError, match=says):
        make_task(DrivingTask, given)


def test_a_parameter_without_a_default_is_refused_where_it_is_written() -> None:
    class Needs(BaseModel):
        rate: float

    with pytest.raises(TaskError, match="rate has none"):
        type("Needy", (Task,), {"Parameters": Needs})


def test_a_trainer_takes_up_parameters_and_keeps_what_is_its_nodes_own() -> None:
    before = Trainer(WideTask(), NODE)
    with torch.no_grad():
        before.model[2].weight.fill_(7.0)

    after = before.with_parameters('{"dropout": 0.5}')

    assert after.model[1].p == 0.5
    assert after.node.parameters.dropout == 0.5
    assert torch.equal(after.model[2].weight, before.model[2].weight)


class TunedTask(WideTask):
    """Trains the last layer, or only its bias, on one of several frozen first ones."""

    class Parameters(WideTask.Parameters):
        base: float = 1.0
        trains_weight: bool = True

    parameters: Parameters
    local = ()
    shared = ("2.*",)

    def model(self, node: Node | None) -> nn.Module:
        model = super().model(node)
        nn.init.constant_(model[0].weight, self.parameters.base)
        model[2].weight.requires_grad_(self.parameters.trains_weight)
        return model


def test_parameters_choose_what_is_frozen_and_what_is_trained() -> None:
    before = Trainer(TunedTask(), NODE)
    after = before.with_parameters('{"base": 2.0, "trains_weight": false}')
    assert (after.model[0].weight == 2.0).all()
    assert before.covers == WHOLE
    assert after.covers == (after.layout.size - 1, after.layout.size)


def test_parameters_that_change_the_models_tensors_are_refused() -> None:
    with pytest.raises(TaskError, match="other tensors"):
        Trainer(WideTask(), NODE).with_parameters('{"hidden": 9}')
