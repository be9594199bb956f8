"""Finds trainable tensors that a task's ``shared`` freezes by mistake.

Leaving a backbone out of ``shared`` is a way to freeze it, so ``requires_grad`` alone proves
nothing. A layer counts as forgotten if it differs from most of what is left out: the task has
frozen the rest itself, or has loaded the rest while this layer is newly initialised.
"""

from collections.abc import Callable
from contextlib import suppress

from torch import nn

from hetertrain._task import COMPILED, MODEL_SEED, Task, build_model
from hetertrain._task.tensors import state_of
from hetertrain_core.base.acceptance import Finding, suspicion
from hetertrain_core.base.text import first_of
from hetertrain_core.learning.layout import matches

NAMES_SHOWN = 4


def inspect_frozen(task: Task, model: nn.Module, new_task: Callable[[], Task]) -> list[Finding]:
    """Return the warnings about a model that its task has just built. This needs no data."""
    with suppress(Exception):  # the user's code may raise anything
        if names := _forgotten(task, model, new_task):
            text = (
                f"'shared' leaves out the trainable tensors {first_of(names, NAMES_SHOWN)}, so "
                "they keep their initial values"
            )
            remedy = (
                "Name them in 'shared' or 'local', as a new head needs, or freeze them with "
                "requires_grad_(False) if that is intended"
            )
            return [suspicion("tensors_left_out", text, remedy)]
    return []


def _forgotten(task: Task, model: nn.Module, new_task: Callable[[], Task]) -> list[str]:
    named = ((name.replace(COMPILED, ""), each) for name, each in model.named_parameters())
    left_out = {
        name: each for name, each in named if not matches(name, (*task.shared, *task.local))
    }
    # Biases, gains and scaling constants say nothing: they begin alike in loaded and new layers.
    sizes = {name: each.numel() for name, each in left_out.items() if each.ndim > 1}
    trainable = [name for name, each in left_out.items() if each.requires_grad]

    def is_minority(names: list[str]) -> bool:
        return 2 * sum(sizes[name] for name in names) < sum(sizes.values())

    suspects = [name for name in trainable if name in sizes]
    if suspects and not is_minority(suspects):
        again = state_of(build_model(new_task(), None, MODEL_SEED + 1))
        suspects = [n for n in suspects if not (again[n].any() and again[n].equal(left_out[n]))]
    layers = {name.rpartition(".")[0] for name in suspects} if is_minority(suspects) else ()
    return [name for name in trainable if name.rpartition(".")[0] in layers]
