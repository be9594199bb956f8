"""The dry run, which tries a task's whole life before it is sent: from building the model to
exporting it.

The stages need the vehicle's trainer, and run in ``hetertrain_vehicle.dry_run.stages``. This is
the caller's side, which imports neither that nor torch.
"""

import shutil
import sys
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from enum import StrEnum
from pathlib import Path
from typing import Any

from hetertrain._sandbox import stages
from hetertrain._sandbox.sandbox import Sandbox
from hetertrain._sandbox.unpacked_files import UnpackedFiles
from hetertrain._task import Node
from hetertrain._task.conversion import Conversion
from hetertrain._task.failures import NO_NETWORK, without_remedy
from hetertrain._task.gpu_fallback import CPU_TEXT
from hetertrain._task.lightning_advice import DRAFT_MARK
from hetertrain_core.base.acceptance import Finding, suspicion
from hetertrain_core.base.bundles import own_bundle
from hetertrain_core.base.errors import TaskError
from hetertrain_core.base.text import first_of, printable
from hetertrain_core.evaluation.names import Direction
from hetertrain_core.releases.packages import hub_files
from hetertrain_core.releases.packages.private_files import refuse_secrets

PROGRAM = "hetertrain_vehicle.dry_run.stages"
FAILURE_CHARACTERS_MAX = 1500
STATES_SHOWN = 20
FETCH_SECONDS = 3600.0
"""Of each stage that may download: a full package at 2.5 Mbit/s."""
_NO_HUB = "Check the model's name, this machine's network and, for a gated model, HF_TOKEN"


class DryRunStage(StrEnum):
    """The stages in their order, each as what the rehearsal does in it."""

    BUILD = "build the model"
    CONVERT = "load the initial model"
    TRAIN = "train"
    VERSION = "load new weights"
    RESTART = "restart"
    EVALUATE = "evaluate"
    EXAMINE = "examine the model for a private job"
    INSPECT = "inspect the training"
    EXPORT = "export"
    COMPARE = "compare the release with the model"


_ACTIVITIES: dict[str, str] = {
    DryRunStage.BUILD: "building the model",
    DryRunStage.CONVERT: "loading the initial model",
    DryRunStage.TRAIN: "training",
    DryRunStage.VERSION: "loading weights",
    DryRunStage.RESTART: "restarting",
    DryRunStage.EVALUATE: "evaluating",
    DryRunStage.EXAMINE: "examining the model for a private job",
    DryRunStage.INSPECT: "inspecting the training",
    DryRunStage.EXPORT: "exporting",
    DryRunStage.COMPARE: "comparing the release with the model",
}


@dataclass(frozen=True, slots=True, kw_only=True)
class DryRun:
    """What is rehearsed."""

    task: str
    """As ``module:Class`` or ``module:``; without ``code``, anything that ``find_task`` takes."""
    code: Path | None
    """The unpacked package; None: the task is trusted, and runs without a sandbox."""
    scratch: Path
    """Afterwards it has ``task_process.INITIAL_MODEL``."""
    parameters: Mapping[str, Any] = field(default_factory=dict)
    node: Node | None = None
    """The vehicle, with its data and its device; None: leave out the stages that need data."""
    warm_start: Path | None = None
    """A safetensors file with the weights to begin with, which are converted if necessary."""
    repacks: bool = False
    """End early if there are ``shaping`` parameters, because the caller then packs those too."""
    origin: str = ""
    """The ``origin_of`` the package and its parameters, so that the cloud need not build again."""
    private_origin: str | None = None
    """The job is private, and the initial model is to record a ``Suitability`` of this origin."""
    headline: tuple[str | None, Direction | None] | None = (None, None)
    """The job's own headline metric and direction, where it sets them; None: it never evaluates."""
    exports: bool = True
    stage_seconds: float = stages.SECONDS
    is_own_code: bool = False
    """This user made the package, so it may run on a system that has no sandbox."""
    source: Path | None = None
    """The file or folder that the package was made from."""


@dataclass(frozen=True, slots=True, kw_only=True)
class DryRunResult:
    """What a rehearsal has found."""

    task: str = ""
    """As ``module:Class``; empty: it failed before the export."""
    findings: tuple[Finding, ...] = ()
    metrics: tuple[str, ...] | None = None
    """Those that ``evaluate`` returns; None: there was no data."""
    shaping: Mapping[str, Any] = field(default_factory=dict)
    """The parameters that decide the model's tensors, and are not the task's defaults."""
    conversion: Conversion | None = None
    """What became of the ``warm_start``."""
    failure: str = ""
    """The stage, the cause, the task's line and a remedy, if it failed before the export."""
    is_certain: bool = True
    """Whether the failure is the task's, and not perhaps this machine's."""
    lacks_file: bool = False
    """Whether it has failed for a file that lies beside the task, and is not in the package."""
    device: str = "cpu"
    """The device on which it has trained."""


def show_stage(stage: str) -> None:
    """Show a rehearsal's progress on standard error."""
    sys.stderr.write(f"Dry run: {_ACTIVITIES.get(stage) or printable(stage)} …\n")


def run_dry(plan: DryRun, on_stage: Callable[[str], object] = show_stage) -> DryRunResult:
    """Run all stages in one process. An export that may fail only on this machine, for lack of a
    library or of time, gives a warning instead of an error. A run that fails on a GPU is repeated
    on the CPU.
    """
    node, outcome = plan.node, _run(plan, _question(plan), on_stage)
    if node is not None and outcome.has_failed_on_gpu:
        cause = printable(without_remedy(outcome.failure)[:FAILURE_CHARACTERS_MAX])
        sys.stderr.write(f"Dry run: failed on {printable(outcome.device)}: {cause}\n")
        sys.stderr.write("Dry run: starting again on the CPU\n")
        # The first attempt's files would look like those of an earlier trip.
        shutil.rmtree(plan.scratch, ignore_errors=True)
        return run_dry(replace(plan, node=replace(node, device="cpu")), on_stage)
    if outcome.device_text not in ("", CPU_TEXT):
        sys.stderr.write(f"Dry run: has trained on {printable(outcome.device_text)}\n")
    return replace(_judge(plan, outcome), device=outcome.device)


def check_without_gpu(plan: DryRun) -> list[Finding]:
    """Return an error if a task that has passed on a GPU cannot train and evaluate without one.

    Only a process that sees no GPU can tell ``.cuda()`` from code that looks for a device.
    """
    plan = replace(plan, scratch=plan.scratch / "without-gpu", warm_start=None, exports=False)
    question = _question(plan) | {"device": "cpu", "is_brief": True}
    if not (outcome := _run(plan, question, lambda _: None)).failure:
        return []
    cause = printable(without_remedy(outcome.failure)[:FAILURE_CHARACTERS_MAX])
    remedy = 'Use node.device, or give the job the option needs = ["gpu == true"]'
    found = Finding("gpu_required", f"the task fails in a vehicle without a GPU: {cause}", remedy)
    return [found.proven_if(outcome.is_certain)]


def _run(
    plan: DryRun, question: dict[str, Any], on_stage: Callable[[str], object]
) -> stages.StagesOutcome:
    sandbox, data = None, None if plan.node is None else plan.node.data_directory
    if plan.code is not None:
        reads = tuple(filter(None, (data, plan.warm_start)))
        sandbox = Sandbox(code=plan.code, reads=reads, scratch=plan.scratch)
    return stages.run(
        sandbox, PROGRAM, question, on_stage, plan.stage_seconds, is_own_code=plan.is_own_code
    )


def run_dry_here(plan: DryRun, work: Callable[[stages.Stages], None]) -> DryRunResult:
    """Rehearse in this process, without a sandbox. ``work`` is ``run_stages`` of ``PROGRAM``."""
    return _judge(plan, stages.run_here(work, _question(plan) | {"path": []}, lambda _: None))


def _judge(plan: DryRun, outcome: stages.StagesOutcome) -> DryRunResult:
    failure = outcome.failure[:FAILURE_CHARACTERS_MAX]
    if plan.is_own_code and DRAFT_MARK in failure:  # The draft of a task needs its line breaks.
        return DryRunResult(failure="\n".join(map(printable, failure.split("\n"))))
    found, cause = DryRunResult(), printable(failure)
    if (answer := outcome.answer) is not None:
        metrics = None if answer["metrics"] is None else tuple(answer["metrics"])
        findings = tuple(Finding(**each) for each in answer["findings"])
        given = answer.get("shaping", ())
        found = DryRunResult(
            task=answer["task"],
            findings=findings,
            metrics=metrics,
            shaping={name: each for name, each in plan.parameters.items() if name in given},
            conversion=answer.get("conversion") and Conversion(**answer["conversion"]),
        )
        if (state := answer.get("state")) is not None:
            listed = printable(first_of(state, STATES_SHOWN)) or "none declared or found"
            sys.stderr.write(f"Dry run: lasting state beside the model: {listed}\n")
        if (heads := answer.get("heads")) is not None:
            sys.stderr.write(f"Dry run: {_offset_text(heads)}\n")
        sys.stderr.writelines(f"Dry run: {printable(str(n))}\n" for n in answer.get("notes", ()))
    if plan.code is not None and plan.source is not None:
        unpacked = UnpackedFiles(plan.source, found.task or plan.task, plan.code)
        if advice := unpacked.advice_on(cause):
            cause, found = f"{without_remedy(cause)}. {advice}", replace(found, lacks_file=True)
        else:
            found = replace(found, findings=(*unpacked.findings(), *found.findings))
    if not cause:
        return found
    failure = f"the dry run failed to {outcome.stage or 'start'}: {cause}"
    if not found.task:
        return replace(found, failure=failure, is_certain=outcome.is_certain)
    if outcome.is_certain and outcome.stage == DryRunStage.EXPORT:
        remedy = "To train it although it cannot be released, give --skip-export"
        last = Finding("export_failed", failure, remedy)
    else:
        text = f"a release may fail: the dry run could not {outcome.stage} here: {cause}"
        last = suspicion("export_failed", text)
    return replace(found, findings=(*found.findings, last))


def _offset_text(heads: Mapping[str, int]) -> str:
    """Say whether turns will offset a loss, given the classes of each head that has one."""
    if not heads:
        return "found no classifier's cross-entropy to offset, so vehicles send no class shares"
    listed = printable(", ".join(f"{name} ({count} classes)" for name, count in heads.items()))
    return (
        f"found a classifier's cross-entropy, from {listed}. In turns, vehicles send their class "
        'shares and offset its logits by them, unless class_offset = "off"'
    )


def fetch_hub_files(
    plan: DryRun, on_stage: Callable[[str], object] = show_stage
) -> dict[str, Path]:
    """Run a task briefly without a sandbox, with this user's network, caches and credentials.
    Return the hub files that it has used, by their names in a package.

    Raises:
        PrivateFileError: one of the files holds a secret.
        TaskError: it does not work.
    """
    on_stage("fetching hub files, outside the sandbox")
    plan.scratch.mkdir(parents=True, exist_ok=True)
    log = plan.scratch.absolute() / "hub-files"
    # Without a device, the trainer takes the CPU, and a task that needs the GPU still finds it.
    question = _question(plan) | {"hub_log": str(log), "device": None}
    if plan.code is not None:
        bundle = (plan.source or plan.code) / own_bundle()
        question["path"] = [str(plan.code.absolute()), str(bundle.absolute())]
    outcome = stages.run(None, PROGRAM, question, on_stage, FETCH_SECONDS)
    if outcome.failure:
        cause = outcome.failure.replace(NO_NETWORK, _NO_HUB)[:FAILURE_CHARACTERS_MAX]
        raise TaskError(f"the task failed while its hub files were fetched: {printable(cause)}")
    fetched = dict(sorted(hub_files.recorded(log).items()))
    refuse_secrets(fetched, "The task must do without this file of the hub's cache")
    return fetched


def _question(plan: DryRun) -> dict[str, Any]:
    node = plan.node
    data = None if node is None else node.data_directory
    return {
        "task": plan.task,
        "path": sys.path if plan.code is None else [],
        "scratch": str(plan.scratch.absolute()),
        "parameters": dict(plan.parameters),
        "node": node and {"id": node.id, "labels": dict(node.labels), "seed": node.seed},
        "device": node and node.device,
        "data": data and str(data.resolve()),
        "warm_start": plan.warm_start and str(plan.warm_start.resolve()),
        "repacks": plan.repacks,
        "origin": plan.origin,
        "private_origin": plan.private_origin,
        "headline": plan.headline,
        "exports": plan.exports,
    }
