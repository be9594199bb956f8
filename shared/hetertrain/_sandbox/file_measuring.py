"""Measures a release's files that are not verified, and its model, on the same held-out data.

This runs the task's code, so it belongs into a ``task_process``.
"""

from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import nullcontext, suppress
from dataclasses import dataclass, replace
from math import isfinite
from pathlib import Path
from typing import Any

import numpy as np
from torch import nn

from hetertrain._export import GRAPH, GRAPHS, WEIGHTS
from hetertrain._export.file_figures import EXAMPLES_MIN, FileMeasurement, can_run
from hetertrain._export.shipped import ShippedGraph
from hetertrain._export.verdict import rounding_of, selects
from hetertrain._sandbox.file_comparison import FileComparer, FileComparison
from hetertrain._sandbox.scoring import Handler, Score, differing, headline_of, pooled, score
from hetertrain._task import Node, Task, build_model, read_tensors, read_weights, write_tensors
from hetertrain._task.device import place_model
from hetertrain._task.lightning.task import LightningTask
from hetertrain._task.lightning.transfer import UndoneTransfers
from hetertrain_core.base.errors import TaskError
from hetertrain_core.evaluation.evaluation import Headline

SAME = 1e-9
"""A metric that changes by less than this share has not changed."""


@dataclass(frozen=True, slots=True)
class HeldOutModel:
    """A version's model, and the data on which it is evaluated."""

    model: nn.Module
    sources: Sequence[tuple[Task, Node | None, int]]
    """For each vehicle's folder, or for the cloud: a task object, and the training examples."""

    @classmethod
    def of(
        cls,
        tasks: Sequence[Task],
        folders: Sequence[Path | None],
        weights: Path,
        device: str = "cpu",
    ) -> HeldOutModel:
        """Prepare each task as a vehicle with a folder's data does; None stands for the cloud."""
        sources: list[tuple[Task, Node | None, int]] = []
        for task, folder in zip(tasks, folders, strict=True):
            sample = Node(
                id="sample", data_directory=folder, parameters=task.parameters, device=device
            )
            node = None if folder is None else sample
            model, examples = build_model(task, node), 1
            with suppress(Exception):  # A sample may have held-out data only.
                examples = task.examples(node) if node else 1
            sources.append((task, node, examples))
        own, (tensors, _) = read_tensors(model), read_weights(weights)
        # A ``local`` tensor may have another shape on a node.
        fitting = {n: v for n, v in tensors.items() if n in own and own[n].shape == np.shape(v)}
        write_tensors(model, fitting)
        place_model(model, device)
        return cls(model.eval(), sources)

    def score(
        self, handler: Handler | None = None, transfers: UndoneTransfers | None = None
    ) -> Score:
        """Evaluate the model on all of the data, as a job pools its vehicles' results."""
        with nullcontext() if transfers is None else transfers.applied(self.model):
            scores = [score(task, node, self.model, handler) for task, node, _ in self.sources]
        return pooled(scores, [count for *_, count in self.sources])


def measure_files(
    folder: Path,
    doubted: Collection[str],
    data: HeldOutModel,
    *,
    inputs: Any,
    headline: Headline | None,
    keeps: Collection[str] = (),
) -> FileMeasurement:
    """Measure the model files of a folder, and return the figures of the worst doubted one.

    Args:
        folder: the release's files.
        doubted: the names of those that are not verified.
        data: the model, and its held-out data.
        inputs: the result of the task's ``inputs``.
        headline: the job's; without one, the task's is used.
        keeps: the metrics to state even if no output of the model changes them.

    Raises:
        TaskError: a file cannot be measured; the message says why.
    """
    if other := [name for name in doubted if not can_run(name)]:
        raise TaskError(f"{other[0]} has a format that cannot be run here")
    (task, node, _), plain = data.sources[0], data.score()
    if plain.failure:
        raise TaskError(f"evaluate fails with the model ({plain.failure})")
    headline = headline or headline_of(task, plain.metrics)
    if headline is None or headline.name not in _finite(plain.metrics):
        raise TaskError(f"evaluate returns no finite {headline.name if headline else 'metric'}")
    usual = FileMeasurement(
        file=GRAPH,
        metrics={},
        before_export=_finite(plain.metrics),
        headline=headline.name,
        direction=headline.direction,
        examples=plain.examples or 0,
        folders=len(data.sources) if node else 0,
    )
    files = _Files(FileComparer(data.model, inputs, (), data.score, plain), usual, keeps)
    found, obstacles = files.measure(folder, doubted, has_hooks=isinstance(task, LightningTask))
    changed = [each for each in found if each.file in doubted]
    worst = max(changed or found, key=lambda each: each.loss, default=None)
    if worst is None or (obstacles and worst.loss <= 1):
        raise TaskError(next(iter(obstacles), "the release has no model file"))
    if node and worst.loss <= 1 and 0 < worst.examples < EXAMPLES_MIN:
        raise TaskError(
            f"the sample has {worst.examples} held-out examples, and needs {EXAMPLES_MIN}"
        )
    return worst


@dataclass(frozen=True, slots=True)
class _Files:
    comparer: FileComparer
    usual: FileMeasurement
    """All that is the same for each file."""
    keeps: Collection[str]

    def measure(
        self, folder: Path, doubted: Collection[str], *, has_hooks: bool
    ) -> tuple[list[FileMeasurement], list[str]]:
        """Return the figures of each file that has any, and why each that needs them has none."""
        found, obstacles = [], []
        for path in self._candidates(folder, doubted):
            try:
                is_graph = path.suffix.lower() in GRAPHS
                figures = self._of_graph(path, has_hooks) if is_graph else self._of_weights(path)
                found += [figures] if figures else []
            except TaskError as error:
                obstacles += [f"{path.name}: {error}"] * (path.name in doubted)
        graphs = [name for name in doubted if name.lower().endswith(GRAPHS)]
        if graphs and not any(each.file.lower().endswith(GRAPHS) for each in found):
            obstacles.append(f"{graphs[0]} does not take and return what forward does")
        return found, obstacles

    def _candidates(self, folder: Path, doubted: Collection[str]) -> Iterator[Path]:
        """Yield the doubted files, and the usual ones, which stand in if all others are aids."""
        names = sorted({*doubted, GRAPH, WEIGHTS})
        return (folder / name for name in names if (folder / name).is_file())

    def _figures(
        self, path: Path, metrics: Mapping[str, float], rounding: str = ""
    ) -> FileMeasurement:
        stated = {"file": path.name, "metrics": _finite(metrics), "rounding": rounding}
        return self.usual.model_copy(update=stated)

    def _of_weights(self, path: Path) -> FileMeasurement | None:
        """Return None for a file that has none of the model's tensors."""
        own = read_tensors(self.comparer.model)
        if path.name != WEIGHTS and own.keys().isdisjoint(read_weights(path)[0]):
            return None
        if (scored := self.comparer.with_weights(path)) is None:
            raise TaskError("its tensors do not fit the model")
        if scored.failure:
            raise TaskError(f"evaluate fails with it ({scored.failure})")
        return self._figures(path, scored.metrics)

    def _of_graph(self, path: Path, has_hooks: bool) -> FileMeasurement | None:
        """Return None for a further graph that holds a part of the model, or another step."""
        graph, rounding = ShippedGraph(path), rounding_of(path, self.comparer.model)
        compared = self.comparer.compare(graph)
        if compared.deviation.is_not_finite:
            return self._figures(path, {}, rounding)
        # A graph that selects objects may find another number of them.
        is_other_step = compared.obstacle or (
            compared.deviation.has_other_shape and not selects(path)
        )
        if is_other_step and not rounding and path.name != GRAPH:
            return None
        found = self._figures(path, self._metrics(graph, compared), rounding)
        if has_hooks and found.loss > 1:  # The graph may do the work of a transfer hook itself.
            undone = self.comparer.in_evaluation(graph, UndoneTransfers()).scored
            without = self.comparer.score(None, UndoneTransfers())
            if undone and not without.has_outputs_of(self.comparer.plain):
                other = self._figures(path, undone.metrics, rounding)
                return min(found, other, key=lambda each: each.loss)
        return found

    def _metrics(self, graph: ShippedGraph, compared: FileComparison) -> dict[str, float]:
        """Return those metrics of a graph's evaluation that depend on its outputs."""
        plain, headline = self.comparer.plain, self.usual.headline
        if len(plain.calls) != 1:
            what = "several parts of the model" if plain.calls else "no module of the model"
            raise TaskError(f"evaluate calls {what}, so the file cannot answer in its place")
        if (scored := compared.scored) is None or headline not in _finite(scored.metrics):
            raise TaskError(compared.obstacle or "it does not return what evaluate needs")
        metrics = _finite(scored.metrics)
        if same := metrics.keys() - differing(metrics, plain.metrics, SAME):
            disturbed = self.comparer.in_evaluation(graph, disturbs=True).scored
            same -= set(differing(metrics, (disturbed or replace(plain, metrics={})).metrics, SAME))
        if headline in same:
            raise TaskError(f"{headline} does not depend on its outputs, on this data")
        return {n: value for n, value in metrics.items() if n not in same or n in self.keeps}


def _finite(metrics: Mapping[str, float]) -> dict[str, float]:
    return {name: float(value) for name, value in metrics.items() if isfinite(value)}
