"""Calls a task's ``evaluate`` so that it changes no state, and has the split of its training."""

from __future__ import annotations  # `inspect.signature` must work without the late imports.

from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from math import isfinite
from typing import TYPE_CHECKING, Any

from hetertrain._task.failures import code_of, summarise
from hetertrain._task.interface import MODEL_SEED, Batch, Node, Task
from hetertrain._task.tensors import is_plain
from hetertrain_core.base.errors import TrainError
from hetertrain_core.evaluation.names import is_placeholder
from hetertrain_core.learning.metrics import EXAMPLES, check_metrics, examples_in, pooled_examples

if TYPE_CHECKING:
    from torch import Tensor, nn


def open_batches(task: Task, node: Node) -> Iterable[Batch]:
    """Seed the global generators with the node's seed, and call ``train_batches``.

    If that draws numbers, they may be a split that ``evaluate`` draws again, so this task object
    then evaluates under the node's seed too. Other tasks evaluate under one seed on all nodes.
    """
    from hetertrain._task.device import rng_state, seed_rng

    seed_rng(node.seed)
    before, batches = rng_state(), task.train_batches(node)
    if rng_state() != before:
        task._may_draw_split = True
    return batches


def measure(task: Task, model: nn.Module, node: Node | None) -> dict[str, float]:
    """Evaluate a model; a metric that is not finite, as of a model that has diverged, is left out.

    Raises:
        TrainError: what the task returns are no metrics.
    """
    metrics, _ = evaluate(task, model, node)
    return {
        n: value for n, value in metrics.items() if isfinite(value) and not is_placeholder(n, value)
    }


def evaluate(
    task: Task, model: nn.Module, node: Node | None
) -> tuple[dict[str, float], int | None]:
    """Return a model's metrics, NaN included, and how many examples they rest on, if the task says.

    The model is evaluated in eval mode under a fixed seed, which ``open_batches`` may have chosen.
    Afterwards its modes, buffers, plain attributes and trainable parameters and the global random
    generators are as before. A torchmetrics object of the model or the task counts only this
    evaluation's updates. The model may be on any device, wherever the task keeps its own tensors.

    Raises:
        TrainError: what the task returns are no metrics.
    """
    import torch

    from hetertrain._task.device import called_from_processor, forked_rng
    from hetertrain._task.metric_objects import fresh_metrics
    from hetertrain._task.mixed_devices import run_beside

    seed = node.seed if node and getattr(task, "_may_draw_split", False) else MODEL_SEED

    def attempt() -> tuple[Any, dict[str, float]]:
        with (
            called_from_processor(model),
            _preserved(model),
            fresh_metrics(task, model),
            forked_rng(model, seed),
        ):
            model.eval()
            with torch.set_grad_enabled(torch.is_grad_enabled()):  # The task may leave them off.
                returned = task.evaluate(model, node)
            with torch.no_grad():  # Else torch warns when a loss becomes a number.
                return returned, check_metrics(returned)

    moves = getattr(task, "_evaluation_mixes", False)
    (returned, metrics), refusal = run_beside(model, attempt, moves=moves)
    if refusal is not None:
        task._evaluation_mixes = True
    examples = examples_in(metrics)
    if examples is not None:
        del metrics[EXAMPLES]
        if task.headline_metric is None and metrics:
            # Programs around a task that predates the key's meaning may read it as a metric.
            metrics[EXAMPLES] = float(examples)
    else:
        examples = pooled_examples(returned)
    return metrics, examples


def not_finite(task: Task, metrics: Mapping[str, float]) -> str:
    """Name the metrics that are not finite, and the line of ``evaluate``; empty: all are."""
    text = ", ".join(f"{name} is {value}" for name, value in metrics.items() if not isfinite(value))
    kind = type(task)
    return text and summarise(TrainError(text), code_of(kind.__module__), kind.evaluate)


@contextmanager
def _preserved(model: nn.Module) -> Iterator[None]:
    import torch

    from hetertrain._task.attributes import AttributeCopy

    attributes = AttributeCopy(model.modules())
    modes = [(module, module.training) for module in model.modules()]
    buffers = [(m, *named) for m, _ in modes for named in m.named_buffers(recurse=False)]
    tensors = [*model.buffers(), *(each for each in model.parameters() if each.requires_grad)]
    tensors += [each for each in attributes.tensors if not (each.is_meta or each.is_nested)]
    copies = [(each, each.detach().clone()) for each in tensors if is_plain("", each)]
    persistent = {id(each) for each in model.state_dict(keep_vars=True).values()}
    frozen = _frozen_samples(model)
    try:
        yield
    finally:
        model.train(modes[0][1])
        for module, mode in modes:
            module.training = mode
        # Frozen weights have no copy. If an adapter was merged into them, that must stay on record.
        if all(map(torch.equal, frozen, _frozen_samples(model), strict=False)):
            attributes.restore()
        for module, name, buffer in buffers:
            if id(buffer) in persistent:  # Others are caches, which go with plain attributes.
                setattr(module, name, buffer)
        for tensor, before in copies:
            if not torch.equal(tensor, before):
                tensor.data = before


def _frozen_samples(model: nn.Module) -> list[Tensor]:
    """Copy the first values of each frozen parameter, except of quantised ones."""
    from torch import nn

    frozen = (p for p in model.parameters() if type(p) is nn.Parameter and not p.requires_grad)
    return [each.flatten()[:64].to("cpu", copy=True) for each in frozen if is_plain("", each)]
