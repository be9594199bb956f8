"""Whether a task's model has been trained before. Loaded weights do not depend on the seed."""

from __future__ import annotations

from typing import TYPE_CHECKING

from hetertrain.task import MODEL_SEED, Task, build_model

if TYPE_CHECKING:
    from torch import nn


def is_pretrained(task: Task, model: nn.Module, seed: int = MODEL_SEED) -> bool:
    """Tell whether training can spoil what ``model``, which was built under ``seed``, has learnt.

    That holds if loaded matrices are trained, or if an adapter that begins at zero is trained
    beside them. A random head on a frozen backbone has nothing to lose.
    """
    import torch

    from hetertrain.task.device import forked_rng

    with forked_rng(None):
        other = dict(build_model(task, None, seed + 1).named_parameters())
    matrices = ((name, each) for name, each in model.named_parameters() if each.ndim > 1)
    same = [each for name, each in matrices if name in other and torch.equal(each, other[name])]
    is_loaded = any(each.numel() and each.min() < each.max() for each in same)
    return is_loaded and any(each.requires_grad for each in same)
