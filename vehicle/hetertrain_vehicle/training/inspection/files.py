"""Compares the files that a task's own ``export`` has written with its model, on a vehicle's data.

The task's ``evaluate`` runs once more, while the ONNX file answers the model's calls. That gives
the file's metrics, and the deviation of its outputs on real inputs. The metrics of a model that
has hardly been trained are near chance with any file, so then the outputs count too.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from math import isclose, isfinite, isnan, nan
from pathlib import Path
from typing import Any

import torch
from safetensors.torch import load_file
from torch import nn
from torch.utils import _pytree

from hetertrain.errors import TaskError
from hetertrain.export import GRAPH, WEIGHTS
from hetertrain.export.check import reason_of, run_model, without_fast_path
from hetertrain.export.inputs import Example, tensors_of
from hetertrain.export.shipped import Deviation, ShippedGraph
from hetertrain.export.verdict import (
    GRAPHS,
    HALVED,
    QUANTISED,
    SHARE_MAX,
    Verdict,
    in_float32,
    rounding_of,
    selects,
)
from hetertrain.export.verification import Call
from hetertrain.lightning.transfer import UndoneTransfers
from hetertrain.task import Task, read_tensors, write_tensors
from hetertrain.task.failures import cause_of
from hetertrain.task.tensors import StateArrays
from hetertrain_vehicle.training.inspection.rebuilt import Finding, Rebuilt
from hetertrain_vehicle.training.inspection.release import inspect_release
from hetertrain_vehicle.training.inspection.scoring import (
    WHOLE,
    Score,
    differing,
    figures,
    headline_of,
    parts_of,
)

OTHER_FILE = "a release's file may not have the stated metrics"
"""How each warning about a compared file begins."""
WORSE_SHARE, WORSE_POINTS = 0.03, 0.01
"""A file is worse if its headline metric is by this share, or by more points of a score."""
NEAR_SHARE, FAR_SHARE = 0.1, 0.25
"""Of a file's ``Deviation``. Below the first, an untrained model's metric changes only by chance.
Above the second, a file is named without a worse metric. In dry runs of three image networks, sound
int8 files had up to 0.2, and those calibrated on zeros at least 0.3."""
REAL_CALLS, IMAGE_AXES = 4, 3
_NO_OUTPUTS = "no call of the model has given outputs to compare"
_CAUSES = {
    QUANTISED: (
        "The likely cause is its quantisation. Calibrate it statically on real inputs from the "
        "task's folder, and keep sensitive layers in float"
    ),
    HALVED: "The likely cause is its 16-bit floats. Keep sensitive layers in float32",
    "": (
        "The likely cause is that export wraps, changes or traces the model in its own way. Put "
        "all that the file must compute into forward, and export the argument 'model'"
    ),
}


@dataclass(slots=True)
class FileFindings:
    """What the files of a release have shown."""

    warnings: list[str] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)
    """The figures of files that differ harmlessly, and the caveat that a release would have."""
    exported_hooks: list[object] = field(default_factory=list)
    """The transfer hooks whose work the graph does itself."""

    def still_true(self, findings: list[Finding]) -> list[Finding]:
        """Return the warnings about the rebuilt model that the files have not refuted."""
        return [each for each in findings if each[1] not in self.exported_hooks]


@dataclass(slots=True)
class _Comparison:
    deviation: Deviation = field(default_factory=Deviation)
    scored: Score | None = None
    """The file's evaluation, if the task's metrics rest on the file alone."""
    obstacle: str = ""


def inspect_files(
    rebuilt: Rebuilt | None, folder: Path, verdict: Verdict, *, is_trained: bool
) -> FileFindings:
    """Compare the files in a folder with the version that they were exported from.

    Args:
        rebuilt: that version, or None if there is no data.
        folder: the folder that ``export`` has written.
        verdict: what the cloud would know about it.
        is_trained: whether the version is good enough for equal metrics to clear other outputs.
    """
    found = FileFindings()
    if other := sorted(e.name for e in folder.iterdir() if e.is_symlink() or not e.is_file()):
        found.warnings.append(
            f"{OTHER_FILE}: export writes {other[0]}, which is not a plain file, so the cloud "
            "will refuse the release. Write each file directly into export's directory"
        )
    elif rebuilt is not None:
        try:
            found.warnings += inspect_release(rebuilt.task, rebuilt.model, folder)
            if not found.warnings:
                _Files(rebuilt, found, is_trained).inspect(folder, verdict)
        except (Exception, SystemExit) as error:  # the user's code may raise anything
            text = f"its files cannot be compared with the model on the sample ({cause_of(error)})"
            found.warnings.append(f"{OTHER_FILE}: {text}")
    if verdict.caveat:
        found.notes.append(f"a release will have a caveat such as: {verdict.caveat}")
    return found


@dataclass(slots=True)
class _Files:
    rebuilt: Rebuilt
    found: FileFindings
    is_trained: bool
    _plain: Score | None = None

    @property
    def plain(self) -> Score:
        """The model's own evaluation."""
        if self._plain is None:
            self._plain = self.rebuilt.score() if self.rebuilt.evaluates else Score()
        return self._plain

    def inspect(self, folder: Path, verdict: Verdict) -> None:
        graphs = sorted(each for each in folder.iterdir() if each.suffix.lower() in GRAPHS)
        compared = {each: self._compare(each, each.name in verdict.doubts) for each in graphs}
        # Beside a file of the whole model, others may hold parts of it or other steps.
        fitting = [each for each in compared.values() if not each.obstacle]
        has_whole = any(not each.deviation.has_other_shape for each in fitting)
        for path, comparison in compared.items():
            rounding = rounding_of(path, self.rebuilt.model)
            is_other_step = comparison.deviation.has_other_shape and not rounding
            if has_whole and is_other_step and path.name != GRAPH:
                continue
            if not comparison.obstacle:
                self._judge(path.name, comparison, rounding, is_ranked=selects(path))
            elif comparison.obstacle == _NO_OUTPUTS and selects(path) and not self.is_trained:
                self.found.notes.append(
                    f"the model finds no objects in the sample yet, so only a longer try can tell "
                    f"what {path.name} scores"
                )
            elif path.name in verdict.doubts and (path.name == GRAPH or not fitting):
                self.found.warnings.append(
                    f"{OTHER_FILE}: {path.name} cannot be compared with the model on "
                    f"the sample, because {comparison.obstacle}. Let the file take and return what "
                    "forward does, and define inputs()"
                )
        if WEIGHTS in verdict.doubts and not self.found.warnings:
            self._judge(WEIGHTS, _Comparison(scored=self._score_weights(folder / WEIGHTS)), "")

    def _compare(self, path: Path, is_in_doubt: bool) -> _Comparison:
        try:
            graph = ShippedGraph(path)
        except TaskError as error:
            return _Comparison(obstacle=str(error))
        if not is_in_doubt:
            quick = self._on_calls(graph, list(self.rebuilt.calls[-REAL_CALLS:]))
            if quick.deviation.share <= SHARE_MAX:
                return quick
        if self.rebuilt.hooks and self._has_hooks(graph):
            self.found.exported_hooks += self.rebuilt.hooks.values()
            return _Comparison()
        calls = [*list(self.plain.calls.values())[:1], *self.rebuilt.calls[-REAL_CALLS:]]
        whole = self._on_calls(graph, calls)
        if len(self.plain.calls) != 1:
            return whole
        scored = self._in_evaluation(graph)
        # The task may call a part of the model, and ``forward`` do more than that part.
        is_part = (
            WHOLE not in self.plain.calls and scored.deviation.share > 2 * whole.deviation.share
        )
        return whole if scored.obstacle or is_part else scored

    def _has_hooks(self, graph: ShippedGraph) -> bool:
        undone = self.rebuilt.score(transfers=UndoneTransfers())
        scored = self._in_evaluation(graph, UndoneTransfers()).scored
        return bool(
            scored and scored.has_outputs_of(self.plain) and not scored.has_outputs_of(undone)
        )

    def _on_calls(self, graph: ShippedGraph, calls: list[Call]) -> _Comparison:
        """Compare a file with ``forward`` on the inputs of some calls."""
        model, found = in_float32(self.rebuilt.model), _Comparison()
        try:
            for probe in _probes(graph, model, self.rebuilt.inputs, calls):
                with without_fast_path():
                    leaves = run_model(model, probe)
                found.deviation.add(
                    graph.run(dict(zip(probe.names, probe.tensors, strict=True))), leaves
                )
        except Exception as error:  # the user's code may raise anything
            found.obstacle = str(error) if isinstance(error, TaskError) else reason_of(error)
        if isnan(found.deviation.share):
            found.obstacle = found.obstacle or _NO_OUTPUTS
        return found

    def _in_evaluation(
        self, graph: ShippedGraph, undone: UndoneTransfers | None = None
    ) -> _Comparison:
        """Evaluate the model while a file answers its calls."""
        found, parts = _Comparison(), parts_of(self.rebuilt.model)

        def answer(name: str, forward: Callable[..., Any], call: Call) -> Any:
            tensors = {n: each.clone() for n, each in tensors_of(parts[name], call).items()}
            with without_fast_path():
                result = forward(*call[0], **call[1])
            if images := _images(tensors, result):  # A detector's file takes one at a time.
                feeds = ({"": each if graph.takes_one(each) else each[None]} for each in images)
                return list(map(replaced, feeds, result))
            return replaced(tensors, result)

        def replaced(tensors: Mapping[str, torch.Tensor], result: Any) -> Any:
            outputs = graph.run(tensors)
            leaves, structure = _pytree.tree_flatten_with_path(result)
            pairs = found.deviation.add(outputs, leaves)
            given = {index: torch.from_numpy(outputs[each]) for each, index in pairs.items()}
            return structure.unflatten(
                [_in_place_of(leaf, given.get(i)) for i, (_, leaf) in enumerate(leaves)]
            )

        scored = self.rebuilt.score(answer, transfers=undone)
        found.scored = None if scored.failure else scored
        if isnan(found.deviation.share):
            found.obstacle = scored.failure or _NO_OUTPUTS
        return found

    def _score_weights(self, path: Path) -> Score | None:
        model, written = self.rebuilt.model, StateArrays(load_file(path))
        own = read_tensors(model)
        if not self.rebuilt.evaluates or any(
            n not in own or own[n].shape != written[n].shape for n in written
        ):
            return None
        before, plain = {name: own[name].copy() for name in written}, self.plain
        try:
            write_tensors(model, written)
            return None if plain.failure else self.rebuilt.score()
        finally:
            write_tensors(model, before)

    def _judge(
        self, name: str, comparison: _Comparison, rounding: str, *, is_ranked: bool = False
    ) -> None:
        share, scored, task = comparison.deviation.share, comparison.scored, self.rebuilt.task
        evidence, loss = [str(comparison.deviation)] * (not isnan(share)), nan
        if scored is not None:
            plain = self.plain
            names = [
                n for n, value in scored.metrics.items() if n in plain.metrics and isfinite(value)
            ]
            evidence.insert(
                0, figures(task, names, plain, scored, ("with the model", "with the file"))
            )
            loss = _loss(task, plain, scored)
            if is_ranked and not isnan(loss):  # Another order of objects is no error.
                share, evidence = NEAR_SHARE * (share > SHARE_MAX), evidence[:1]
            is_same = is_ranked or share <= SHARE_MAX
            if not rounding and is_same and not differing(plain.metrics, scored.metrics):
                return
        elif isnan(share) or (not rounding and share <= SHARE_MAX):
            return
        text = f"for {name} on the sample, {'; '.join(filter(None, evidence))}"
        is_worse = loss > 1 and (self.is_trained or not rounding or share >= NEAR_SHARE)
        if is_worse or (share > FAR_SHARE and not (self.is_trained and abs(loss) <= 1)):
            self.found.warnings.append(f"{OTHER_FILE}: {text}. {_CAUSES[rounding]}")
        else:
            self.found.notes.append(text)


def _probes(
    graph: ShippedGraph, model: nn.Module, inputs: Any, calls: list[Call]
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


def _loss(task: Task, plain: Score, scored: Score) -> float:
    """Return how much worse the headline is, where 1 is the margin; NaN if it is missing."""
    if (headline := headline_of(task, plain.metrics)) is None:
        return nan
    before, after = plain.metrics[headline.name], scored.metrics.get(headline.name, nan)
    margin = max(WORSE_SHARE * abs(before), 1e-12)
    if headline.direction == "max" and 0 <= before <= 1:  # A single example proves nothing either.
        count = plain.examples or 0
        is_count = count and isclose(before * count, round(before * count), abs_tol=1e-3)
        margin = max(margin, WORSE_POINTS, 1.5 / count if is_count else 0)
    return (headline.score(before) - headline.score(after)) / margin
