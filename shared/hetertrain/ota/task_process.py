"""Runs a task's own code for operators and the cloud, in a process with a sandbox like a vehicle's.

A task's model is built with a job's parameters, examined for a private job, exported for a
release, or measured beside that release's files. A ``rehearsal`` builds and exports with the same
functions.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from pydantic import TypeAdapter, ValidationError

from hetertrain.arrays import HEADLINE_KEY, write_initial
from hetertrain.core.aggregation.bound import Start
from hetertrain.core.layout import ParameterLayout, Role
from hetertrain.errors import TaskError
from hetertrain.export import GRAPH
from hetertrain.export.verification import Verification
from hetertrain.logs.signal_task import declared_input
from hetertrain.ota.file_figures import Measurement, Measuring
from hetertrain.ota.sandbox import Sandbox
from hetertrain.ota.signature import check_names, folder_signature, model_signature
from hetertrain.ota.stages import Stages, run, serve
from hetertrain.ota.task_declaration import Declaration, check_declaration
from hetertrain.signals.declaration import SignalInput
from hetertrain.task import (
    FROZEN_KEY,
    Task,
    build_model,
    check_tensors,
    find_task,
    frozen_of,
    layout_of,
    load_model,
    load_task,
    make_task,
    personal_of,
    read_tensors,
)
from hetertrain.task.loading import fixed_class
from hetertrain.task.names import Names, declared_names, names_metadata
from hetertrain.task.pretrained import start_of
from hetertrain.task.private import Suitability, examine
from hetertrain.task.weights import check_order, load_start, read_start
from hetertrain.text import first_of, printable

if TYPE_CHECKING:
    from hetertrain.export.verdict import Verdict

INITIAL_MODEL = "initial.safetensors"
EXPORTED = "exported"
"""In the scratch folder, afterwards."""
TORCH_KEY = "hetertrain-torch"
"""In an initial model's metadata: the version of PyTorch that built its frozen tensors."""
START_KEY = "hetertrain-start"
"""In an initial model's metadata: its ``Start``."""
FAILURE_CHARACTERS_MAX, RUNTIME_CHARACTERS_MAX, DOUBT_CHARACTERS_MAX = 800, 64, 160


@dataclass(frozen=True, slots=True)
class Tried:
    """A task that works."""

    task: str
    """As module:Class."""
    parameters: dict[str, Any] | None
    """JSON Schema of its ``Parameters``; None: it has none."""


def read_declaration(
    sandbox: Sandbox | None, task: str, parameters: Mapping[str, Any]
) -> Declaration | str | None:
    """Return a task's declaration, the text of its fault, or None if it is not a ``SignalTask``.
    Without a ``sandbox``, the task is installed, and trusted.

    Raises:
        TaskError: the task cannot be loaded here.
    """
    path = sys.path if sandbox is None else []
    answer = _ask(sandbox, task=task, declares=True, path=path, parameters=dict(parameters))
    try:
        return TypeAdapter[Declaration | str | None](Declaration | str | None).validate_python(
            answer
        )
    except ValidationError:
        raise TaskError("its process gave a malformed reply") from None


def try_task(code: Path, scratch: Path, task: str, parameters: Mapping[str, Any]) -> Tried:
    """Build the task of this name, ``module:Class`` or ``module:``, whose code is in a folder, and
    write its ``INITIAL_MODEL``.

    Raises:
        TaskError: it does not work; the message says why.
    """
    answer = _ask(
        Sandbox(code=code, reads=(), scratch=scratch),
        scratch=str(scratch.absolute()),
        task=task,
        parameters=dict(parameters),
    )
    return Tried(str(answer["task"]), answer["parameters"])


def examine_task(sandbox: Sandbox | None, task: str, parameters: Mapping[str, Any]) -> Suitability:
    """Have a task's model examined for a private job, without data. Without a ``sandbox``, the task
    is installed, and trusted.

    Raises:
        TaskError: it does not work; the message says why.
    """
    path = sys.path if sandbox is None else []  # An aggregator inherits it too.
    answer = _ask(sandbox, task=task, examines=True, path=path, parameters=dict(parameters))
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


def measure_task(code: Path | None, scratch: Path, plan: Measuring) -> Measurement:
    """Measure a release's files with their task's ``evaluate``, in a process that cannot change
    them. ``code`` is as for ``export_task``.

    Raises:
        TaskError: they cannot be measured; the message says why, and may quote the data.
    """
    reads = tuple(each.resolve() for each in (plan.weights, plan.folder, *plan.samples))
    weights, folder, *samples = reads
    answer = _ask(
        None if code is None else Sandbox(code=code, reads=reads, scratch=scratch),
        measures=TypeAdapter(Measuring).dump_python(
            replace(plan, weights=weights, folder=folder, samples=samples), mode="json"
        ),
    )
    if isinstance(answer, str):
        raise TaskError(printable(answer[:FAILURE_CHARACTERS_MAX]))
    try:
        return Measurement.model_validate(answer)
    except ValidationError:
        raise TaskError("its process gave a malformed reply") from None


def _ask(sandbox: Sandbox | None, **question: object) -> Any:
    """Ask a process of its own; return its answer."""
    outcome = run(sandbox, "hetertrain.ota.task_process", question)
    if outcome.failure:
        raise TaskError(outcome.failure[:FAILURE_CHARACTERS_MAX])
    return outcome.answer


def _answer(stages: Stages) -> None:
    asked = stages.asked
    stages.begin("answer")
    if "examines" in asked:
        sys.path[:0] = asked["path"]
        stages.answer(asdict(examine(load_task(asked["task"], asked["parameters"]))))
    elif "declares" in asked:
        sys.path[:0] = asked["path"]
        task = load_task(asked["task"], asked["parameters"])
        try:
            found = check_declaration(task, type(task)())
            stages.answer(found and found.model_dump())
        except TaskError as error:
            stages.answer(str(error))
    elif "measures" in asked:
        stages.answer(_measure(TypeAdapter(Measuring).validate_python(asked["measures"])))
    elif "weights" in asked:
        task = load_task(asked["task"], asked["parameters"])
        model = load_model(task, Path(asked["weights"]), {})
        if asked["refuses_personal"] and (text := personal_warning(task, model)):
            raise TaskError(f"{text}. To release it anyway, give --without-metrics")
        verification = Verification(refuses_extremes=asked["refuses_extremes"])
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
        built = Built.of(find_task(asked["task"]), asked["parameters"])
        built.write(Path(asked["scratch"]) / INITIAL_MODEL)
        stages.answer({"task": built.name, "parameters": schema_of(type(built.task))})


def _measure(plan: Measuring) -> dict[str, Any] | str:
    """Return a ``Measurement`` as JSON, or why there is none."""
    from hetertrain.ota.file_measuring import HeldOut, measure_files

    folders: Sequence[Path | None] = plan.samples or [None]
    tasks = [load_task(plan.task, plan.parameters) for _ in folders]
    data, inputs = HeldOut.of(tasks, folders, plan.weights), example_of(tasks[0])
    try:
        return measure_files(
            plan.folder, plan.doubted, data, inputs=inputs, headline=plan.headline, keeps=plan.keeps
        ).model_dump()
    except TaskError as error:
        return str(error)


def export(stages: Stages, task: Task, model: Any) -> Path:
    """Have a task write a release's files; return their folder."""
    from hetertrain.export.processor import on_processor

    stages.method = task.inputs if type(task).export is Task.export else task.export
    folder = Path(stages.asked["scratch"]) / EXPORTED
    folder.mkdir(parents=True)
    if type(task).export is Task.export and type(task).inputs is not Task.inputs:
        stages.preload("torch._dynamo", "torch.onnx", "onnxscript")
    with on_processor(model):
        task.export(model, folder)
    if (declared := declared_input(task)) is not None and (folder / GRAPH).exists():
        from hetertrain.export.windows import check_windows

        shape = declared.window, len(declared.signals)
        check_windows(folder / GRAPH, shape, has_target=declared.target is not None)
    if (names := declared_names(task)) != Names():
        signature = folder_signature(folder)
        if not signature and (inputs := example_of(task)) is not None:
            signature = model_signature(model, inputs)
        check_names(names, signature)
    return folder


def judge_export(
    task: Task, rebuild: Callable[[], Any], folder: Path, verification: Verification
) -> Verdict:
    """Judge the files that a task has exported under a ``verification``.

    ``rebuild`` builds the version's model again, because an export may modify the one it gets.
    """
    from hetertrain.export.verdict import Verdict, judge_files, runtime_name

    if type(task).export is Task.export:
        if verification.doubt:
            return Verdict({GRAPH: verification.doubt})
        return Verdict(runtime=runtime_name() if verification.digest else "")
    try:
        model = rebuild()
    except Exception:  # A task may cache its model, which its export has then converted.
        why = "export has changed the task's only model, so nothing is left to compare it with"
        return Verdict({file.name: why for file in sorted(folder.iterdir())})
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


@dataclass(frozen=True, slots=True)
class Built:
    """A task with its model as the cloud builds it."""

    task: Task
    model: Any
    layout: ParameterLayout
    shaping: Mapping[str, Any]
    """The parameters that decide its tensors, and have therefore become the task's defaults."""

    @classmethod
    def of(
        cls, task_class: type[Task], parameters: Mapping[str, Any], *, may_shape: bool = False
    ) -> Built:
        """Build it. ``may_shape``: its code is being packed, so parameters may decide its tensors.

        Raises:
            LayoutError, TaskError: the model is unusable, or the parameters change its tensors. The
                task's own exceptions pass.
        """
        task = make_task(task_class, parameters)
        declared_input(task)  # A faulty declaration would fail less clearly in ``model``.
        model = build_model(task, None)
        layout, usual = layout_of(task, model), task_class()
        check_declaration(task, usual)
        by_default = layout_of(usual, build_model(usual, None))
        if may_shape and parameters and layout.digest != by_default.digest:
            shaping = _shaping(task_class, parameters, layout)
            return replace(cls.of(fixed_class(task_class, shaping), parameters), shaping=shaping)
        check_tensors(layout, by_default)
        return cls(task, model, layout, {})

    @property
    def name(self) -> str:
        """The task, as module:Class."""
        return f"{type(self.task).__module__}:{type(self.task).__name__}"

    def write(
        self, file: Path, metadata: Mapping[str, str] | None = None, *, start: Start | None = None
    ) -> None:
        """Write the model as a job begins with it, with further ``metadata``.

        ``start`` is given if the weights are those of an initial model.
        """
        import torch

        task, tensors = self.task, read_tensors(self.model)
        names = [p.name for p in self.layout.places if p.role is not Role.LOCAL and not p.tied_to]
        own = {
            HEADLINE_KEY: json.dumps([task.headline_metric, task.headline_direction]),
            FROZEN_KEY: json.dumps(frozen_of(task, self.model)),
            TORCH_KEY: str(torch.__version__),
            START_KEY: str(start or start_of(task, self.model)),
            **names_metadata(task),
        }
        write_initial(
            file, self.layout, {n: tensors[n] for n in names}, {**own, **(metadata or {})}
        )


def _shaping(
    task_class: type[Task], parameters: Mapping[str, Any], layout: ParameterLayout
) -> dict[str, Any]:
    """Return those of the parameters without which a task does not build this layout."""
    needed = dict(parameters)
    for name in parameters:
        with suppress(Exception):  # It may be valid only together with another.
            task = make_task(task_class, {n: each for n, each in needed.items() if n != name})
            if layout_of(task, build_model(task, None)).digest == layout.digest:
                del needed[name]
    return needed


def start_warm(task: Task, model: Any, layout: ParameterLayout, file: Path) -> None:
    """Load a file's weights, without a conversion, into a model that its task has just built.

    Raises:
        TaskError: it is of another model, or has values that would not reach the nodes.
    """
    tensors, metadata = read_start(file)
    check_order(task, metadata, file)
    load_start(task, model, layout, tensors, file)


def schema_of(task_class: type[Task]) -> dict[str, Any] | None:
    """Return the JSON Schema of a task's parameters; None: it has none."""
    return None if task_class.Parameters is None else task_class.Parameters.model_json_schema()


if __name__ == "__main__":
    serve(_answer)
