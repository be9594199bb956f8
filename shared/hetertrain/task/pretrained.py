"""Whether a task's model has been trained before. Loaded weights do not depend on the seed."""

from __future__ import annotations

from typing import TYPE_CHECKING

from hetertrain.core.aggregation.bound import Start
from hetertrain.task import MODEL_SEED, Task, build_model

if TYPE_CHECKING:
    from torch import nn


def start_of(task: Task, model: nn.Module, seed: int = MODEL_SEED) -> Start:
    """Tell how much of what ``model``, which was built under ``seed``, has learnt can be spoilt.

    It is trained if all matrices that training changes are loaded. It is partly trained if only
    some are, or if an adapter that begins at zero is trained beside loaded ones. A random head on a
    frozen backbone has nothing to lose.
    """
    import torch

    from hetertrain.task.device import forked_rng

    with forked_rng(None):
        other = dict(build_model(task, None, seed + 1).named_parameters())
    matrices = {name: each for name, each in model.named_parameters() if each.ndim > 1}
    same = {n for n, each in matrices.items() if n in other and torch.equal(each, other[n])}
    loaded = {n for n in same if matrices[n].numel() and matrices[n].min() < matrices[n].max()}
    trained = {name for name, each in matrices.items() if each.requires_grad}
    if not (loaded and same & trained):
        return Start.RANDOM
    return Start.TRAINED if trained <= loaded else Start.PARTLY_TRAINED
