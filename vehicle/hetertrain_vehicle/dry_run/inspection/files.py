"""Compares the files that a task's own ``export`` has written with its model, on a vehicle's data.

The metrics of a model that has hardly been trained are near chance with any file, so then the
deviation of the file's outputs counts too.
"""

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from hashlib import sha256
from math import isfinite, isnan, nan
from pathlib import Path

from safetensors.torch import load_file
from torch import nn

from hetertrain._export import GRAPH, GRAPHS, WEIGHTS
from hetertrain._export.file_figures import CAUSES, UNMEASURED, WORSE, can_run, worsening
from hetertrain._export.shipped import ShippedGraph
from hetertrain._export.verdict import SHARE_MAX, ExportVerdict, rounding_of, selects
from hetertrain._sandbox.file_comparison import (
    NO_OUTPUTS,
    REAL_CALLS,
    FileComparer,
    FileComparison,
    on_calls,
)
from hetertrain._sandbox.scoring import Score, differing, figures, headline_of
from hetertrain._task import Task, build_model, read_tensors
from hetertrain._task.failures import cause_of
from hetertrain._task.lightning.transfer import UndoneTransfers
from hetertrain._task.tensors import StateArrays
from hetertrain_core.base.acceptance import Finding, suspicion
from hetertrain_core.base.errors import TaskError
from hetertrain_core.learning.layout import Array
from hetertrain_vehicle.dry_run.inspection.rebuilt import Located, Rebuilt

OTHER_FILE = "a release's file may not have the stated metrics"
"""How each finding about a compared file begins."""
NEAR_SHARE, FAR_SHARE = 0.1, 0.25
"""Of a file's ``Deviation``. Below the first, an untrained model's metric changes only by chance.
Above the second, a file is named without a worse metric. In dry runs of three image networks, sound
int8 files had up to 0.2, and those calibrated on zeros at least 0.3."""


@dataclass(slots=True)
class FileFindings:
    """What the files of a release have shown."""

    findings: list[Finding] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)
    """The figures of files that differ harmlessly, and what a release of them will need."""
    exported_hooks: list[object] = field(default_factory=list)
    """The transfer hooks whose work the graph does itself."""

    def merged(self, of_model: list[Located], export: object) -> list[Located]:
        """Return the findings about the model that the files have not refuted, and the files'."""
        kept = [each for each in of_model if each[1] not in self.exported_hooks]
        return kept + [(each, export) for each in self.findings]


def inspect_files(
    rebuilt: Rebuilt | None, folder: Path, verdict: ExportVerdict, *, is_trained: bool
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
        text = (
            f"{OTHER_FILE}: export writes {other[0]}, which is not a plain file, so the cloud "
            "will refuse the release"
        )
        remedy = "Write each file directly into export's directory"
        found.findings.append(Finding("export_failed", text, remedy))
    elif rebuilt is not None:
        try:
            found.findings += inspect_release(rebuilt.task, rebuilt.model, folder)
            if not found.findings:
                _Files(rebuilt, found, is_trained).inspect(folder, verdict)
        except (Exception, SystemExit) as error:  # the user's code may raise anything
            text = f"its files cannot be compared with the model on the sample ({cause_of(error)})"
            found.findings.append(suspicion(UNMEASURED, f"{OTHER_FILE}: {text}"))
    for name, why in verdict.doubts.items():
        need = "measure it on held-out data" if can_run(name) else "need --shadow"
        found.notes.append(f"{name} is not verified ({why}), so release create will {need}")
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

    @property
    def comparer(self) -> FileComparer:
        rebuilt = self.rebuilt
        return FileComparer(rebuilt.model, rebuilt.inputs, rebuilt.calls, rebuilt.score, self.plain)

    def inspect(self, folder: Path, verdict: ExportVerdict) -> None:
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
            elif comparison.obstacle == NO_OUTPUTS and selects(path) and not self.is_trained:
                self.found.notes.append(
                    f"the model finds no objects in the sample yet, so only a longer try can tell "
                    f"what {path.name} scores"
                )
            elif path.name in verdict.doubts and (path.name == GRAPH or not fitting):
                text = (
                    f"{OTHER_FILE}: {path.name} cannot be compared with the model on the sample, "
                    f"because {comparison.obstacle}"
                )
                remedy = "Let the file take and return what forward does, and define inputs()"
                self.found.findings.append(suspicion(UNMEASURED, text, remedy))
        if WEIGHTS in verdict.doubts and not self.found.findings:
            scored = self.rebuilt.evaluates and self.comparer.with_weights(folder / WEIGHTS)
            self._judge(WEIGHTS, FileComparison(scored=scored or None), "")

    def _compare(self, path: Path, is_in_doubt: bool) -> FileComparison:
        try:
            graph = ShippedGraph(path)
        except TaskError as error:
            return FileComparison(obstacle=str(error))
        if not is_in_doubt:
            quick = on_calls(
                graph, self.rebuilt.model, self.rebuilt.inputs, self.rebuilt.calls[-REAL_CALLS:]
            )
            if quick.deviation.share <= SHARE_MAX:
                return quick
        if self.rebuilt.hooks and self._has_hooks(graph):
            self.found.exported_hooks += self.rebuilt.hooks.values()
            return FileComparison()
        return self.comparer.compare(graph)

    def _has_hooks(self, graph: ShippedGraph) -> bool:
        undone = self.rebuilt.score(transfers=UndoneTransfers())
        scored = self.comparer.in_evaluation(graph, UndoneTransfers()).scored
        return bool(
            scored and scored.has_outputs_of(self.plain) and not scored.has_outputs_of(undone)
        )

    def _judge(
        self, name: str, comparison: FileComparison, rounding: str, *, is_ranked: bool = False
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
            worse = Finding(WORSE, f"{OTHER_FILE}: {text}", CAUSES[rounding])
            self.found.findings.append(worse.proven_if(is_worse and self.is_trained))
        else:
            self.found.notes.append(text)


def _loss(task: Task, plain: Score, scored: Score) -> float:
    """Return the ``worsening`` of the headline; NaN if an evaluation lacks it."""
    headline = headline_of(task, plain.metrics)
    if headline is None or not all(
        isfinite(each.metrics.get(headline.name, nan)) for each in (plain, scored)
    ):
        return nan
    return worsening(headline, plain.metrics, scored.metrics, plain.examples or 0)


def inspect_release(task: Task, version: nn.Module, folder: Path) -> list[Finding]:
    """Return the findings about the files in ``folder``, which were exported from ``version``.

    ``task`` is a new task object, with which the untrained model is built.
    """
    if type(task).export is Task.export:
        return []
    with suppress(Exception):  # An export may write other formats only.
        written = _digests(StateArrays(load_file(folder / WEIGHTS)))
        trained = _digests(read_tensors(version))
        untrained = _digests(read_tensors(build_model(task, None)))
        if written & (untrained - trained) and not written & (trained - untrained):
            text = (
                "export writes untrained weights, so a release would not have the metrics that it "
                "states"
            )
            remedy = "Export the argument 'model', and keep an averaged copy as its submodule"
            return [Finding("release_differs", text, remedy)]
    return []


def _digests(tensors: Mapping[str, Array]) -> set[bytes]:
    """Leave out vectors and zeros, which unrelated layers may have in common."""
    matrices = (each for each in tensors.values() if each.ndim > 1 and each.any())
    return {sha256(each.tobytes()).digest() for each in matrices}
