"""Checks a trial's best model as a release would have it.

The dry run has made the same checks, but after a few steps. Only now does the model have the
metrics that a file can lose, and the task the late epochs in which it may fit a threshold.
"""

import tempfile
from collections.abc import Sequence
from pathlib import Path

from hetertrain._cli.progress import working
from hetertrain._export.processor import on_processor
from hetertrain._export.verification import ExportVerification
from hetertrain._sandbox.task_process import judge_export
from hetertrain._task import Task
from hetertrain._task.device import forked_rng
from hetertrain._task.failures import describe
from hetertrain_core.base.acceptance import Finding, suspicion
from hetertrain_core.protocol.model import Checkpoint
from hetertrain_lab.trial.checks.dry_run import exporter_silenced
from hetertrain_lab.trial.checks.probe import Probe
from hetertrain_vehicle.dry_run import inspection
from hetertrain_vehicle.dry_run.inspection.files import OTHER_FILE, FileFindings
from hetertrain_vehicle.dry_run.inspection.rebuilt import (
    NOT_COMPARED,
    OTHER_MODEL,
    Located,
    Rebuilt,
    placed,
    rebuild,
)
from hetertrain_vehicle.dry_run.real_calls import RealCalls
from hetertrain_vehicle.trainer.optimizer.schedules import TrainingProgress

EPOCH_SECONDS_MAX, VEHICLES_MAX = 5.0, 32


@working("Checking the best model's release")
def check_release(
    probe: Probe,
    best: Checkpoint,
    earlier: Sequence[Finding],
    *,
    progress: TrainingProgress | None = None,
    is_trained: bool = False,
) -> tuple[list[Finding], list[str]]:
    """Compare the best version with its release: the rebuilt model on the data of the dry run's
    vehicle, and the files of a task's own export on that of up to 32 vehicles.

    Args:
        probe: the trial's task and vehicles.
        best: the best version.
        earlier: the trial's findings so far.
        progress: how far the dry run's vehicle has trained, if that is known.
        is_trained: whether the trial was long enough for its metrics to rank anything.

    Returns:
        The findings, in which these replace the dry run's on the same subject, and remarks.
    """
    found, files = list(earlier), FileFindings()
    with forked_rng(None):
        try:
            rebuilt, of_model = _inspect_model(probe, best, progress)
        except Exception as error:  # the user's code may raise anything
            return found, [_sentence(f"{NOT_COMPARED}: {describe(error)}")]
        kind, replaced = type(rebuilt.task), [OTHER_MODEL] * bool(of_model)
        if probe.settings.exports and kind.export is not Task.export:
            try:
                files = _inspect_files(probe, rebuilt, is_trained=is_trained)
                replaced.append(OTHER_FILE)
            except Exception as error:  # the user's code may raise anything
                text = f"the best model could not be exported here: {describe(error)}"
                found.append(suspicion("export_failed", text))
    new = [placed(*each) for each in files.merged(of_model, kind.export)]
    # job create would repeat an error of the dry run, so only another error replaces it.
    proven = {each.code for each in new if each.is_error}
    kept = [
        each
        for each in found
        if not each.text.startswith(tuple(replaced)) or (each.is_error and each.code not in proven)
    ]
    return kept + new, [_sentence(each) for each in (*rebuilt.notes, *files.notes)]


def _sentence(note: str) -> str:
    return f"{note[0].upper()}{note[1:]}."


def _inspect_model(
    probe: Probe, best: Checkpoint, progress: TrainingProgress | None
) -> tuple[Rebuilt, list[Located]]:
    fleet, real = probe.new_task(), RealCalls()
    trainer = fleet.trainer(probe.sound)
    trainer.load(best.vector, best.integers)
    with real.recorded(trainer.model):
        trainer.step()
    values = inspection.TaskValues(trainer.task)
    if progress is not None:
        trainer.progress = progress
    inspection.finish_epoch(trainer, EPOCH_SECONDS_MAX)
    trainer.load(best.vector, best.integers)
    rebuilt = Rebuilt(
        trainer, fleet.new_task(), real.calls, evaluates=True, exports=probe.settings.exports
    )
    return rebuilt, rebuilt.inspect(values.learnt(fleet.new_task()))


def _inspect_files(probe: Probe, rebuilt: Rebuilt, *, is_trained: bool) -> FileFindings:
    fleet = probe.new_task()
    nodes = [node for node in probe.nodes if node != probe.sound]
    others = map(fleet.trainer, nodes[: VEHICLES_MAX - 1])
    rebuilt.others = [each for each in others if not fleet.result(rebuilt.model, each).failure]
    task = fleet.new_task()
    model, verification = rebuild(rebuilt.trainer, task), ExportVerification(refuses_extremes=False)
    with tempfile.TemporaryDirectory(prefix="hetertrain-release-") as name, exporter_silenced():
        with verification.applied(), on_processor(model):
            task.export(model, folder := Path(name))
        verdict = judge_export(task, lambda: rebuilt.model, folder, verification)
        return inspection.inspect_files(rebuilt, folder, verdict, is_trained=is_trained)
