"""Whether a task's model has been trained before."""

from typing import TYPE_CHECKING, Any

from hetertrain._task import MODEL_SEED, Task, build_model
from hetertrain_core.aggregation.bound import Start

if TYPE_CHECKING:
    from torch import nn


def build_watched(task: Task, seed: int = MODEL_SEED) -> tuple[nn.Module, set[int]]:
    """Build a task's model. Return it with the ids of the parameters that got stored weights."""
    from torch import nn

    load, loaded = nn.Module._load_from_state_dict, list[Any]()

    def watched(module: nn.Module, state: Any, prefix: str, *others: Any, **named: Any) -> None:
        load(module, state, prefix, *others, **named)
        loaded.extend(p for n, p in module.named_parameters(recurse=False) if prefix + n in state)

    nn.Module._load_from_state_dict = watched  # type: ignore[method-assign, assignment]
    try:
        model = build_model(task, None, seed)
    finally:
        nn.Module._load_from_state_dict = load  # type: ignore[method-assign]
    for module in model.modules():  # Hugging Face assigns weights itself, and names their source.
        loaded += module.parameters() if getattr(module, "name_or_path", "") else ()
    return model, set(map(id, loaded))


def start_of(task: Task, model: nn.Module, seed: int = MODEL_SEED) -> Start:
    """Tell how much of what ``model``, which was built under ``seed``, has learnt can be spoilt.

    It is trained if a state dict has filled all matrices that training changes. It is partly
    trained if some do not depend on the seed, however they came about, or if an adapter that begins
    at zero is trained beside such ones. A random head on a frozen backbone has nothing to lose.
    """
    import torch

    from hetertrain._task.device import forked_rng

    with forked_rng(None):
        again, filled = build_watched(task, seed + 1)
    other = dict(again.named_parameters())
    matrices = {name: each for name, each in model.named_parameters() if each.ndim > 1}
    same = {n for n, each in matrices.items() if n in other and torch.equal(each, other[n])}
    loaded = {n for n in same if matrices[n].numel() and matrices[n].min() < matrices[n].max()}
    trained = {name for name, each in matrices.items() if each.requires_grad}
    if not (loaded and same & trained):
        return Start.RANDOM
    # A task may also seed its own random weights.
    is_whole = trained <= loaded and all(id(other[name]) in filled for name in trained)
    return Start.TRAINED if is_whole else Start.PARTLY_TRAINED
