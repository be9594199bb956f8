"""The dry run refuses a headline metric whose direction nobody knows."""

import pytest
import torch

from hetertrain import Node, Task
from hetertrain._sandbox.dry_run import DryRun, run_dry_here
from hetertrain_vehicle.dry_run.stages import run_stages


class Plain(Task):
    def model(self, _node):
        return torch.nn.Linear(3, 1)

    def train_batches(self, _node):
        return list(torch.randn(4, 8, 3))

    def examples(self, _node):
        return 32

    def loss(self, model, batch):
        return model(batch).square().mean()

    def optimizer(self, model):
        return torch.optim.SGD(model.parameters(), 0.1)

    def evaluate(self, model, _node):
        loss = self.loss(model, torch.ones(2, 3))
        return {"deviation": loss, "mse": loss}


class Named(Plain):
    headline_metric = "deviation"


class Declared(Plain):
    headline_direction = "min"


@pytest.mark.parametrize(
    ("task", "has_data", "of_job", "is_refused"),
    [
        ("Plain", True, (None, None), True),
        ("Named", False, (None, None), True),
        ("Declared", False, ("grip", None), True),
        ("Plain", False, (None, None), False),
        ("Declared", True, (None, None), False),
        ("Named", True, (None, "min"), False),
        ("Named", True, ("mse", None), False),
        ("Named", True, None, False),
    ],
)
def test_the_task_or_the_job_must_give_the_direction(tmp_path, task, has_data, of_job, is_refused):
    plan = DryRun(
        task=f"{__name__}:{task}",
        code=None,
        scratch=tmp_path,
        node=Node(id="car") if has_data else None,
        headline=of_job,
        exports=False,
    )
    found = run_dry_here(plan, run_stages)
    assert bool(found.task) != is_refused
    assert ("headline_direction" in found.failure) == is_refused
