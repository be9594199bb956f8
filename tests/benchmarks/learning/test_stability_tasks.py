"""The varied tasks of ``bench stability``, and their data."""

from __future__ import annotations

import pytest
import torch

from hetertrain._task import Node, evaluate, make_task
from hetertrain_bench.learning.stability.data import SKEW_LABEL, prices
from hetertrain_bench.learning.stability.tasks import RECIPES, RecipeTask
from hetertrain_core.base.errors import TaskError
from hetertrain_vehicle.trainer.trainer import Trainer


def node(index: int, of: int, **labels: str) -> Node:
    return Node(id="car", labels={"index": str(index), "of": str(of)} | labels)


@pytest.mark.parametrize("name", RECIPES)
def test_training_lowers_the_held_out_error_of_every_task(name: str) -> None:
    task = make_task(RecipeTask, {"recipe": name})
    trainer = Trainer(task, node(0, 1), model_seed=1)
    before, _ = evaluate(task, trainer.model, None)

    for _ in range(120):
        trainer.step()

    after, _ = evaluate(task, trainer.model, None)
    assert 0 < after["error"] < 0.85 * before["error"]


def test_an_unknown_recipe_is_refused_with_the_known_ones() -> None:
    with pytest.raises(TaskError, match="offset"):
        make_task(RecipeTask, {"recipe": "lstm"})


@pytest.mark.parametrize("labels", [{}, {SKEW_LABEL: "1"}])
def test_each_example_is_dealt_once_and_skewed_only_on_request(labels: dict[str, str]) -> None:
    traits = [prices().share(node(index, 3, **labels))[0][:, 0] for index in range(3)]

    assert torch.equal(torch.cat(traits).sort().values, prices().trait.sort().values)
    assert any(each.mean() > 0.5 for each in traits) == bool(labels)
