"""Runs a task's own code for operators and the cloud, in a process with a sandbox like a vehicle's.

A task describes itself, or its model is built with a job's parameters and older weights, examined
for a private job, exported for a release, or measured beside that release's files. A ``dry_run``
builds, converts and exports with the same functions.
"""

import json
import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from pydantic import TypeAdapter, ValidationError

from hetertrain._data.signal_task import declared_input
from hetertrain._export import GRAPH
from hetertrain._export.file_figures import FileMeasurement, Measuring
from hetertrain._export.verification import ExportVerification
from hetertrain._sandbox.built_model import ORIGIN_KEY, Beginning, Built, origin_mark, start_warm
from hetertrain._sandbox.sandbox import Sandbox
from hetertrain._sandbox.signature import check_names, folder_signature, model_signature
from hetertrain._sandbox.stages import (
    InconclusiveError,
    Stages,
    StagesOutcome,
    installed_path,
    run,
    serve,
)
from hetertrain._sandbox.task_declaration import TaskDeclaration, check_declaration
from hetertrain._task import Task, find_task, load_model, load_task, personal_of
from hetertrain._task.conversion import Conversion
from hetertrain._task.failures import cause_of, causes
from hetertrain._task.names import Names, declared_names
from hetertrain._task.private import SUITABILITY_KEY, Suitability, examine
from hetertrain._task.weights import read_start
from hetertrain_core.base.errors import TaskError
from hetertrain_core.base.text import first_of, printable, without_middle
from hetertrain_core.evaluation.names import Direction
from hetertrain_core.protocol.signals.declaration import SignalInput

if TYPE_CHECKING:
    from hetertrain._export.verdict import ExportVerdict

INITIAL_MODEL = "initial.safetensors"
EXPORTED = "exported"
"""In the scratch folder, afterwards."""
_LOADING = "load the initial model"
FAILURE_CHARACTERS_MAX, RUNTIME_CHARACTERS_MAX, DOUBT_CHARACTERS_MAX = 800, 64, 160


class StartError(TaskError):
    """A task works, but the weights that it was to begin with do not fit it."""


@dataclass(frozen=True, slots=True)
class Described:
    """What a task's class declares."""

    parameters: dict[str, Any] | None = None
    """JSON Schema of its ``Parameters``; None: it has none."""
    headline: tuple[str | None, Direction | None] = (None, None)


@dataclass(frozen=True, slots=True)
class Tried:
    """A task that works."""

    task: str
    """As module:Class."""
    conversion: Conversion | None = None
    """What became of the weights that it began with."""


def describe_task(sandbox: Sandbox | None, task: str) -> Described:
    """Import a task, without building its model. Without a ``sandbox``, it is installed.

    Raises:
        TaskError: the task cannot be loaded here.
    """
    return _validated(TypeAdapter(Described), _ask(sandbox, task=task, describes=True))


def read_declaration(
    sandbox: Sandbox | None, task: str, parameters: Mapping[str, Any]
) -> TaskDeclaration | str | None:
    """Return a task's declaration, the text of its fault, or None if it is not a ``SignalTask``.
    Without a ``sandbox``, the task is installed, and trusted.

    Raises:
        TaskError: the task cannot be loaded here.
    """
    answer = _ask(sandbox, task=task, declares=True, parameters=dict(parameters))
    return _validated(
        TypeAdapter[TaskDeclaration | str | None](TaskDeclaration | str | None), answer
    )


def try_task(
    code: Path | None,
    scratch: Path,
    task: str,
    parameters: Mapping[str, Any],
    beginning: Beginning | None = None,
) -> Tried:
    """Build the task of this name, ``module:Class`` or ``module:``, and write its
    ``INITIAL_MODEL``. ``code`` is as for ``export_task``.

    Raises:
        InconclusiveError: it may work on another machine, which has more time or libraries.
        StartError: the weights of the ``beginning`` do not fit it.
        TaskError: it does not work; the message says why.
    """
    beginning = beginning or Beginning()
    weights = beginning.weights and beginning.weights.absolute()
    reads = () if weights is None else (weights,)
    answer = _ask(
        None if code is None else Sandbox(code=code, reads=reads, scratch=scratch),
        scratch=str(scratch.absolute()),
        task=task,
        parameters=dict(parameters),
        begins=TypeAdapter(Beginning).dump_python(replace(beginning, weights=weights), mode="json"),
    )
    return _validated(TypeAdapter(Tried), answer)


def examine_task(sandbox: Sandbox | None, task: str, parameters: Mapping[str, Any]) -> Suitability:
    """Have a task's model examined for a private job, without data. Without a ``sandbox``, the task
    is installed, and trusted.

    Raises:
        TaskError: it does not work; the message says why.
    """
    answer = _ask(sandbox, task=task, examines=True, parameters=dict(parameters))
    return Suitability.from_json(json.dumps(answer))


def export_task(
    code: Path | None,
    scratch: Path,
    task: str,
    parameters: Mapping[str, Any],
    weights: Path,
    *,
    refuses_personal: bool = False,
    on_input: Callable[[SignalInput], object] = lambda _: None,
    on_names: Callable[[Names], object] = lambda _: None,
    on_runtime: Callable[[str], object] = lambda _: None,
    on_warning: Callable[[str], object] | None = None,
    on_doubts: Callable[[dict[str, str]], object] = lambda _: None,
) -> Path:
    """Have a task export its model, with the ``weights`` of a version; return the folder with what
    it wrote. ``code``: where the task's code is; None: it is installed, and trusted.
    ``refuses_personal``: fail if nodes train tensors of their own, which the files cannot have.
    ``on_input`` is called with the input that a ``SignalTask`` declares for these files.
    ``on_names`` is called with the task's signals and classes.
    ``on_runtime`` is called with the runtime that verified the graph, as "onnxruntime 1.20.1".
    ``on_doubts`` is told instead why each file that is not verified is not, by its name.
    ``on_warning`` is told if the graph differs from the model only on large values or single zeros,
    which can depend on weights that no rehearsal had. Without it, such a graph is refused.

    Raises:
        TaskError: it does not work; the message says why.
    """
    answer = _ask(
        None if code is None else Sandbox(code=code, reads=(weights,), scratch=scratch),
        scratch=str(scratch.absolute()),
        task=task,
        weights=str(weights.absolute()),
        refuses_personal=refuses_personal,
        refuses_extremes=on_warning is None,
        parameters=dict(parameters),
    )
    if answer["input"] is not None:
        on_input(SignalInput.model_validate(answer["input"]))
    on_names(TypeAdapter(Names).validate_python(answer["names"]))
    if answer["runtime"]:
        on_runtime(printable(str(answer["runtime"])[:RUNTIME_CHARACTERS_MAX]))
    if doubts := dict(answer["doubts"]):
        on_doubts({str(n): printable(str(why))[:DOUBT_CHARACTERS_MAX] for n, why in doubts.items()})
    if answer["warning"] and on_warning is not None:
        on_warning(printable(str(answer["warning"])[:FAILURE_CHARACTERS_MAX]))
    return scratch / EXPORTED


def measure_task(code: Path | None, scratch: Path, plan: Measuring) -> FileMeasurement:
    """Measure a release's files with their task's ``evaluate``, in a process that cannot change
    them. ``code`` is as for ``export_task``. The model runs on the GPU, if there is one and that
    works.

    Raises:
        TaskError: they cannot be measured; the message says why, and may quote the data.
    """
    reads = tuple(each.resolve() for each in (plan.weights, plan.folder, *plan.samples))
    weights, folder, *samples = reads
    sandbox = None if code is None else Sandbox(code=code, reads=reads, scratch=scratch)
    measures = TypeAdapter(Measuring).dump_python(
        replace(plan, weights=weights, folder=folder, samples=samples), mode="json"
    )
    outcome = _run(sandbox, measures=measures, device="auto")
    # A refusal need not quote the GPU's error, so only the CPU's counts.
    if outcome.device != "cpu" and (outcome.failure or isinstance(outcome.answer, str)):
        outcome = _run(sandbox, measures=measures, device="cpu")
    if isinstance(answer := _answer_of(outcome), str):
        raise TaskError(printable(answer[:FAILURE_CHARACTERS_MAX]))
    return _validated(TypeAdapter(FileMeasurement), answer)


def _ask(sandbox: Sandbox | None, **question: object) -> Any:
    """Ask a process of its own; return its answer."""
    return _answer_of(_run(sandbox, **question))


def _run(sandbox: Sandbox | None, **question: object) -> StagesOutcome:
    path = installed_path() if sandbox is None else []
    return run(sandbox, "hetertrain._sandbox.task_process", question | {"path": path})


def _answer_of(outcome: StagesOutcome) -> Any:
    if not outcome.failure:
        return outcome.answer
    text = without_middle(outcome.failure, FAILURE_CHARACTERS_MAX)
    if not outcome.is_certain:
        raise InconclusiveError(text)
    raise StartError(text) if outcome.stage == _LOADING else TaskError(text)


def _validated[T](kind: TypeAdapter[T], answer: object) -> T:
    try:
        return kind.validate_python(answer)
    except ValidationError:
        raise TaskError("its process gave a malformed reply") from None


def _answer(stages: Stages) -> None:
    asked = stages.asked
    stages.begin("answer")
    sys.path[:0] = asked["path"]
    if "describes" in asked:
        task_class = find_task(asked["task"])
        headline = task_class.headline_metric, task_class.headline_direction
        stages.answer({"parameters": schema_of(task_class), "headline": headline})
    elif "examines" in asked:
        stages.answer(asdict(examine(load_task(asked["task"], asked["parameters"]))))
    elif "declares" in asked:
        task = load_task(asked["task"], asked["parameters"])
        try:
            found = check_declaration(task, type(task)())
            stages.answer(found and found.model_dump())
        except TaskError as error:
            stages.answer(str(error))
    elif "measures" in asked:
        plan = TypeAdapter(Measuring).validate_python(asked["measures"])
        stages.answer(_measure(plan, stages.use_device(asked["device"])))
    elif "weights" in asked:
        task = load_task(asked["task"], asked["parameters"])
        model = load_model(task, Path(asked["weights"]), {})
        if asked["refuses_personal"] and (text := personal_warning(task, model)):
            raise TaskError(f"{text}. To release it anyway, give --without-metrics")
        verification = ExportVerification(refuses_extremes=asked["refuses_extremes"])
        with verification.applied():
            folder = export(stages, task, model)
        del model

        def rebuild() -> Any:
            return load_model(load_task(asked["task"], asked["parameters"]), asked["weights"], {})

        verdict, declared = judge_export(task, rebuild, folder, verification), declared_input(task)
        told: dict[str, object] = {"runtime": verdict.runtime, "doubts": verdict.doubts}
        told |= {"warning": verification.warning, "names": asdict(declared_names(task))}
        stages.answer({"input": declared and declared.model_dump(), **told})
    else:
        _begin(stages, TypeAdapter(Beginning).validate_python(asked["begins"]))


def _begin(stages: Stages, plan: Beginning) -> None:
    """Write a job's initial model."""
    try:
        built = Built.of(find_task(stages.asked["task"]), stages.asked["parameters"])
    except Exception as error:  # the user's code may raise anything
        if any(isinstance(each, ImportError) for each in causes(error)):
            raise InconclusiveError(cause_of(error)) from error
        raise
    conversion, start = None, None
    metadata = plan.metadata | {ORIGIN_KEY: origin_mark(built.name, plan.origin)}
    if plan.weights is not None:
        stages.begin(_LOADING)
        if plan.converts:
            conversion, start = built.convert(plan.weights)
        else:
            start_warm(built.task, built.model, built.layout, plan.weights)
        # Only a dry run has had data to examine the model with, and the findings name their code.
        if examined := read_start(plan.weights)[1].get(SUITABILITY_KEY):
            metadata[SUITABILITY_KEY] = examined
    built.write(Path(stages.asked["scratch"]) / INITIAL_MODEL, metadata, start=start)
    stages.answer({"task": built.name, "conversion": conversion and conversion.model_dump()})


def _measure(plan: Measuring, device: str) -> dict[str, Any] | str:
    """Return a ``FileMeasurement`` as JSON, or why there is none."""
    import torch

    from hetertrain._sandbox.file_measuring import HeldOutModel, measure_files

    torch.backends.cudnn.allow_tf32 = False  # Its rounding would count against the files.
    folders: Sequence[Path | None] = plan.samples or [None]
    tasks = [load_task(plan.task, plan.parameters) for _ in folders]
    data, inputs = HeldOutModel.of(tasks, folders, plan.weights, device), example_of(tasks[0])
    try:
        return measure_files(
            plan.folder, plan.doubted, data, inputs=inputs, headline=plan.headline, keeps=plan.keeps
        ).model_dump()
    except TaskError as error:
        return str(error)


def export(stages: Stages, task: Task, model: Any) -> Path:
    """Have a task write a release's files; return their folder."""
    from hetertrain._export.processor import on_processor

    stages.method = task.inputs if type(task).export is Task.export else task.export
    folder = Path(stages.asked["scratch"]) / EXPORTED
    folder.mkdir(parents=True)
    if type(task).export is Task.export and type(task).inputs is not Task.inputs:
        stages.preload("torch._dynamo", "torch.onnx", "onnxscript")
    task._export_metadata = declared_names(task).metadata()
    with on_processor(model):
        task.export(model, folder)
    if (declared := declared_input(task)) is not None and (folder / GRAPH).exists():
        from hetertrain._export.windows import check_windows

        shape = declared.window, len(declared.signals)
        check_windows(folder / GRAPH, shape, has_target=declared.target is not None)
    if (names := declared_names(task)) != Names():
        signature = folder_signature(folder)
        if not signature and (inputs := example_of(task)) is not None:
            signature = model_signature(model, inputs)
        check_names(names, signature)
    return folder


def judge_export(
    task: Task, rebuild: Callable[[], Any], folder: Path, verification: ExportVerification
) -> ExportVerdict:
    """Judge the files that a task has exported under a ``verification``.

    ``rebuild`` builds the version's model again, because an export may modify the one it gets.
    """
    from hetertrain._export.verdict import ExportVerdict, judge_files, runtime_name

    if type(task).export is Task.export:
        if verification.doubt:
            return ExportVerdict({GRAPH: verification.doubt})
        return ExportVerdict(runtime=runtime_name() if verification.digest else "")
    try:
        model = rebuild()
    except Exception:  # A task may cache its model, which its export has then converted.
        why = "export has changed the task's only model, so nothing is left to compare it with"
        return ExportVerdict({file.name: why for file in sorted(folder.iterdir())})
    return judge_files(folder, model, example_of(task), verification)


def example_of(task: Task) -> Any:
    """Return a task's ``inputs``, or None if that fails: its own export need not call it."""
    try:
        return task.inputs()
    except Exception:  # the user's code may raise anything
        return None


def personal_warning(task: Task, model: Any) -> str:
    """Say which trained tensors a release would lack; empty: none."""
    if not (names := personal_of(task, model)):
        return ""
    listed = first_of(names, 4)
    return (
        f"nodes train their own {listed}, which the task names in 'local'; a release would have "
        "them untrained, so it would not be the evaluated model"
    )


def schema_of(task_class: type[Task]) -> dict[str, Any] | None:
    """Return the JSON Schema of a task's parameters; None: it has none."""
    return None if task_class.Parameters is None else task_class.Parameters.model_json_schema()


if __name__ == "__main__":
    serve(_answer)
