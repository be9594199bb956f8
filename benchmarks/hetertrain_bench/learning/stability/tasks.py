"""Ordinary small tasks, on which ``bench stability`` checks the defaults of a job."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial

import torch
from pydantic import BaseModel, field_validator
from torch import nn

from hetertrain._task import Node, Task
from hetertrain_bench.learning.stability import data, models
from hetertrain_lab import driving, least_squares
from hetertrain_lab.digits import NUM_DIGITS
from hetertrain_lab.driving import Batch, shuffled_batches

BATCH_EXAMPLES = 32

_SGD = partial(torch.optim.SGD, fused=True)
_MOMENTUM = partial(_SGD, momentum=0.9)
_NESTEROV = partial(_MOMENTUM, nesterov=True)
_ADAM = partial(torch.optim.Adam, fused=True)
_ADAMW = partial(torch.optim.AdamW, fused=True)
_RMSPROP = torch.optim.RMSprop


@dataclass(frozen=True, slots=True)
class Recipe:
    """A recipe says which model learns which data, and with which optimiser."""

    data_set: Callable[[], data.DataSet]
    model: Callable[[], nn.Module]
    optimizer: Callable[..., torch.optim.Optimizer]
    learning_rate: float


_offset = partial(models.constant_linear, least_squares.NUM_INPUTS, 1, data.OFFSET)
_zero = partial(models.constant_linear, data.PIXELS // 2, data.PIXELS // 2, 0.0)
_wide = partial(models.perceptron, nn.SiLU, driving.NUM_INPUTS, 256, 1)
_deep = partial(models.perceptron, nn.ELU, data.PIXELS, *[24] * 6, NUM_DIGITS)
_plain = partial(models.perceptron, nn.ReLU, data.CLIMATE_INPUTS, 48, 24, 1)
RECIPES = {
    "offset": Recipe(data.offset_plane, _offset, _MOMENTUM, 0.015),
    "zero": Recipe(data.digit_halves, _zero, _SGD, 0.3),
    "prices": Recipe(data.prices, partial(nn.Linear, data.PRICE_INPUTS, 1), _SGD, 0.03),
    "wide": Recipe(data.emissions, _wide, _RMSPROP, 3e-3),
    "deep": Recipe(data.small_digits, _deep, _NESTEROV, 0.03),
    "batch_norm": Recipe(data.emissions, models.convolutional, _MOMENTUM, 0.01),
    "gru": Recipe(data.small_digits, models.Recurrent, _ADAM, 3e-3),
    "attention": Recipe(data.small_digits, models.Attention, _ADAMW, 1e-3),
    "tied": Recipe(data.noisy_digits, models.TiedDenoiser, _ADAM, 3e-3),
    "embeddings": Recipe(data.emissions, models.Embedded, _RMSPROP, 3e-3),
    "frozen": Recipe(data.small_digits, models.partly_frozen, _NESTEROV, 0.01),
    "lora": Recipe(data.emissions, models.adapted, _ADAMW, 3e-3),
    "climates": Recipe(data.climates, _plain, _ADAM, 1e-2),
}


class RecipeParameters(BaseModel):
    """A job chooses one of ``RECIPES`` by its name."""

    recipe: str = "offset"

    @field_validator("recipe")
    @classmethod
    def _check_recipe(cls, name: str) -> str:
        if name not in RECIPES:
            raise ValueError(f"{name!r} is unknown: use one of {', '.join(RECIPES)}")
        return name


class RecipeTask(Task):
    """This task trains the recipe that its parameters name; its headline is ``error``."""

    headline_metric = "error"
    headline_direction = "min"
    Parameters = RecipeParameters
    parameters: RecipeParameters

    def __init__(self) -> None:
        self._recipe = RECIPES[self.parameters.recipe]

    def model(self, node: Node | None = None) -> nn.Module:
        """Build the recipe's model."""
        del node
        return self._recipe.model()

    def train_batches(self, node: Node) -> Iterator[Batch]:
        """Yield (inputs, targets) of the node's own examples without end."""
        inputs, targets = self._recipe.data_set().share(node)
        return shuffled_batches(inputs, targets, BATCH_EXAMPLES, node.order_seed)

    def examples(self, node: Node) -> int:
        """Count the node's examples."""
        return len(self._recipe.data_set().share(node)[1])

    def loss(self, model: nn.Module, batch: Batch) -> torch.Tensor:
        """Compute the mean squared error of a regression, or a classifier's cross-entropy."""
        inputs, targets = batch
        if targets.is_floating_point():
            return nn.functional.mse_loss(model(inputs), targets)
        return nn.functional.cross_entropy(model(inputs), targets)

    def evaluate(self, model: nn.Module, node: Node | None) -> dict[str, float]:
        """Measure a regression's root mean squared error, or a classifier's Brier score.

        The Brier score is smooth, unlike accuracy, and a few confident mistakes cannot dominate it
        as they do the cross-entropy.
        """
        del node
        inputs, targets = self._recipe.data_set().held_out
        with torch.no_grad():
            outputs = model(inputs)
        if targets.is_floating_point():
            error = nn.functional.mse_loss(outputs, targets).sqrt()
        else:
            truth = nn.functional.one_hot(targets, outputs.shape[1])
            error = (outputs.softmax(1) - truth).square().sum(1).mean()
        return {"error": float(error), "examples": len(targets)}

    def optimizer(self, model: nn.Module) -> torch.optim.Optimizer:
        """Build the recipe's optimiser for the parameters that are not frozen."""
        trained = [each for each in model.parameters() if each.requires_grad]
        return self._recipe.optimizer(trained, lr=self._recipe.learning_rate)
