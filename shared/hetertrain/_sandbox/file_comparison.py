"""Compares an exported file with its model on real data.

The task's ``evaluate`` runs once more, while the file answers the model's calls. That gives the
file's metrics, and the deviation of its outputs on real inputs.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import nullcontext
from dataclasses import dataclass, field
from math import isnan
from pathlib import Path
from typing import Any

import torch
from safetensors.torch import load_file
from torch import nn
from torch.utils import _pytree

from hetertrain._export.check import reason_of, run_model, without_fast_path
from hetertrain._export.inputs import Example, tensors_of
from hetertrain._export.processor import on_processor
from hetertrain._export.sampling import FixedDraws
from hetertrain._export.shipped import Deviation, ShippedGraph
from hetertrain._export.verdict import in_float32
from hetertrain._export.verification import Call
from hetertrain._sandbox.scoring import WHOLE, Handler, Score, parts_of
from hetertrain._task import read_tensors, write_tensors
from hetertrain._task.lightning.transfer import UndoneTransfers
from hetertrain._task.tensors import StateArrays
from hetertrain_core.base.errors import TaskError

REAL_CALLS, IMAGE_AXES = 4, 3
NO_OUTPUTS = "no call of the model has given outputs to compare"


@dataclass(slots=True)
class FileComparison:
    """What one file has shown beside its model."""

    deviation: Deviation = field(default_factory=Deviation)
    scored: Score | None = None
    """The file's evaluation, if the task's metrics rest on the file alone."""
    obstacle: str = ""
    """Why not even the outputs could be compared."""


@dataclass(frozen=True, slots=True)
class FileComparer:
    """A model with the data on which files are compared with it."""

    model: nn.Module
    inputs: Any
    """The result of the task's ``inputs``."""
    calls: Sequence[Call]
    """Further calls of the model on real data."""
    score: Callable[[Handler | None, UndoneTransfers | None], Score]
    """Evaluates the model, while a handler answers its calls."""
    plain: Score
    """The model's own evaluation."""

    def compare(self, graph: ShippedGraph) -> FileComparison:
        """Evaluate a graph in the model's place if that is possible, or else compare outputs."""
        calls = [*list(self.plain.calls.values())[:1], *self.calls[-REAL_CALLS:]]
        whole = on_calls(graph, self.model, self.inputs, calls)
        if len(self.plain.calls) != 1:
            return whole
        scored = self.in_evaluation(graph)
        # The task may call a part of the model, and ``forward`` do more than that part.
        is_part = (
            WHOLE not in self.plain.calls and scored.deviation.share > 2 * whole.deviation.share
        )
        return whole if scored.obstacle or is_part else scored

    def in_evaluation(
        self, graph: ShippedGraph, undone: UndoneTransfers | None = None, *, disturbs: bool = False
    ) -> FileComparison:
        """Evaluate the model while a file answers its calls. ``disturbs`` spoils the answers."""
        found, parts = FileComparison(), parts_of(self.model)

        def answer(name: str, forward: Callable[..., Any], call: Call) -> Any:
            tensors = {n: each.clone() for n, each in tensors_of(parts[name], call).items()}
            with without_fast_path(), FixedDraws() if graph.samples else nullcontext():
                result = forward(*call[0], **call[1])
            if images := _images(tensors, result):  # A detector's file takes one at a time.
                feeds = ({"": each if graph.takes_one(each) else each[None]} for each in images)
                return list(map(replaced, feeds, result, strict=False))
            return replaced(tensors, result)

        def replaced(tensors: Mapping[str, torch.Tensor], result: Any) -> Any:
            outputs = graph.run(tensors)
            leaves, structure = _pytree.tree_flatten_with_path(result)
            pairs = found.deviation.add(outputs, leaves)
            if graph.samples:  # An evaluation may average several samples.
                outputs = graph.run(tensors, is_real=True)
            given = {index: torch.from_numpy(outputs[each]) for each, index in pairs.items()}
            if disturbs:
                given = {index: _disturbed(each) for index, each in given.items()}
            return structure.unflatten(
                [_in_place_of(leaf, given.get(i)) for i, (_, leaf) in enumerate(leaves)]
            )

        scored = self.score(answer, undone)
        found.scored = None if scored.failure else scored
        if isnan(found.deviation.share):
            found.obstacle = scored.failure or NO_OUTPUTS
        return found

    def with_weights(self, path: Path) -> Score | None:
        """Evaluate the model with a file's tensors; None if they do not fit."""
        written, own = StateArrays(load_file(path)), read_tensors(self.model)
        if self.plain.failure or any(
            name not in own or own[name].shape != written[name].shape for name in written
        ):
            return None
        before = {name: own[name].copy() for name in written}
        try:
            write_tensors(self.model, written)
            return self.score(None, None)
        finally:
            write_tensors(self.model, before)


def on_calls(
    graph: ShippedGraph, model: nn.Module, inputs: Any, calls: Sequence[Call]
) -> FileComparison:
    """Compare a file with ``forward`` on the inputs of some calls."""
    model, found = in_float32(model), FileComparison()
    try:
        for probe in _probes(graph, model, inputs, calls):
            with without_fast_path(), on_processor(model):
                leaves = run_model(model, probe)
            found.deviation.add(
                graph.run(dict(zip(probe.names, probe.tensors, strict=True))), leaves
            )
    except Exception as error:  # the user's code may raise anything
        found.obstacle = str(error) if isinstance(error, TaskError) else reason_of(error)
    if isnan(found.deviation.share):
        found.obstacle = found.obstacle or NO_OUTPUTS
    return found


def _probes(
    graph: ShippedGraph, model: nn.Module, inputs: Any, calls: Sequence[Call]
) -> Iterator[Example]:
    example = graph.example(model, inputs)
    for real in filter(None, (example.taken_from(model, call) for call in calls)):
        yield graph.fitted(real, first_axis=1)


def _images(tensors: Mapping[str, torch.Tensor], result: Any) -> list[torch.Tensor]:
    """Return a call's images if the model has returned a dict for each, and else none."""
    if not isinstance(result, list) or not all(isinstance(each, Mapping) for each in result):
        return []
    images = list(tensors.values())
    if len(images) == 1 and images[0].dim() > IMAGE_AXES:
        images = list(images[0])
    return images if len(images) == len(result) else []


def _in_place_of(leaf: Any, given: torch.Tensor | None) -> Any:
    """Return a file's output in the form of the model's. One that the file lacks must not count:
    a loss becomes NaN, and the use of any other fails the evaluation.
    """
    if not isinstance(leaf, torch.Tensor):
        return leaf
    if given is not None and given.squeeze().shape == leaf.squeeze().shape:
        return given.reshape(leaf.shape).to(leaf)
    if given is not None and given.dim() == leaf.dim():  # A detector finds other objects.
        return given.to(leaf)
    return None if leaf.dim() else leaf * torch.nan


def _disturbed(output: torch.Tensor) -> torch.Tensor:
    """Return other values of the same kind. A class or an index stays a valid one."""
    if not output.is_floating_point():
        return (output == 0).to(output)
    noise = torch.randn(output.shape, generator=torch.Generator().manual_seed(0))
    return (3 * noise * (1 + output.abs().nanmean())).to(output)
