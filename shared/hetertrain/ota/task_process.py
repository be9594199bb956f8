"""Runs a task's own code for operators and the cloud, in a process with a sandbox like a vehicle's.

A task that is to go to vehicles is tried: its model is built, trained two steps where there is
data, and written as what the job begins with. Later, the trained model is exported for a release.
"""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Mapping
from dataclasses import asdict, dataclass, replace
from itertools import cycle, islice
from pathlib import Path
from typing import Any

from hetertrain.arrays import HEADLINE_KEY, write_initial
from hetertrain.core.description import are_alike, fingerprint
from hetertrain.core.evaluation import Result, choose_headline
from hetertrain.core.layout import ParameterLayout, Role
from hetertrain.errors import HetertrainError, TaskError
from hetertrain.ota.sandbox import Sandbox, explain, python_command
from hetertrain.task import (
    FROZEN_KEY,
    Node,
    Step,
    Task,
    build_model,
    check_tensors,
    check_weights,
    evaluate,
    find_task,
    freeze,
    frozen_of,
    layout_of,
    load_model,
    load_task,
    make_task,
    personal_of,
    read_tensors,
    read_weights,
    write_tensors,
)
from hetertrain.task.private import SUITABILITY_KEY, Suitability, examine

STEPS = 2
SECONDS = 600.0
INITIAL_MODEL = "initial.safetensors"
EXPORTED = "exported"
"""In the scratch folder, afterwards."""


@dataclass(frozen=True, slots=True)
class Tried:
    """A task that works."""

    task: str
    """As module:Class."""
    parameters: dict[str, Any] | None
    """JSON Schema of its ``Parameters``; None: it has none."""
    warnings: tuple[str, ...] = ()
    metrics: tuple[str, ...] | None = None
    """Those that ``evaluate`` returns for the sample; None: there was no sample."""


def try_task(
    code: Path,
    scratch: Path,
    task: str,
    parameters: Mapping[str, Any],
    sample: Path | None = None,
    warm_start: Path | None = None,
    *,
    private_origin: str | None = None,
) -> Tried:
    """Try the task of this name, ``module:Class`` or ``module:``, whose code is in a folder.
    ``sample``: a folder with data as a vehicle has it. ``warm_start``: a safetensors file with the
    weights to begin with. ``private_origin``: the job is private, and the initial model is to
    record a ``Suitability`` of this origin.

    Raises:
        TaskError: it does not work; the message says why.
    """
    reads = tuple(filter(None, (sample, warm_start)))
    answer = _ask(
        Sandbox(code=code, reads=reads, scratch=scratch),
        scratch=str(scratch.absolute()),
        task=task,
        sample=None if sample is None else str(sample.resolve()),
        warm_start=None if warm_start is None else str(warm_start.resolve()),
        private_origin=private_origin,
        parameters=dict(parameters),
    )
    metrics = None if answer["metrics"] is None else tuple(answer["metrics"])
    return Tried(str(answer["task"]), answer["parameters"], tuple(answer["warnings"]), metrics)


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
) -> Path:
    """Have a task export its model, with the ``weights`` of a version; return the folder with what
    it wrote. ``code``: where the task's code is; None: it is installed, and trusted.
    ``refuses_personal``: fail if nodes train tensors of their own, which the files cannot have.

    Raises:
        TaskError: it does not work; the message says why.
    """
    _ask(
        None if code is None else Sandbox(code=code, reads=(weights,), scratch=scratch),
        scratch=str(scratch.absolute()),
        task=task,
        weights=str(weights.absolute()),
        refuses_personal=refuses_personal,
        parameters=dict(parameters),
    )
    return scratch / EXPORTED


def _ask(sandbox: Sandbox | None, **question: object) -> Any:
    """Ask a process of its own; return its answer."""
    command = python_command(sandbox, "hetertrain.ota.task_process")
    try:
        done = subprocess.run(  # noqa: S603  # our own program
            command,
            input=json.dumps(question),
            capture_output=True,
            text=True,
            timeout=SECONDS,
            check=False,
        )
    except subprocess.TimeoutExpired:
        raise TaskError(f"it took longer than {SECONDS:g} s") from None
    if done.returncode:
        raise TaskError(
            done.stderr.strip().rpartition("\n")[2][:500]
            or "its process ended without an error message"
        )
    return json.loads(done.stdout.strip().rpartition("\n")[2])


def main() -> None:
    """Be the process: the question is JSON on standard input."""
    asked = json.load(sys.stdin)
    try:
        if "examines" in asked:
            sys.path[:0] = asked["path"]
            answer = asdict(examine(load_task(asked["task"], asked["parameters"])))
        else:
            answer = _export(asked) if "weights" in asked else _try(asked)
    except HetertrainError as error:
        sys.exit(str(error))
    except Exception as error:  # the user's code may raise anything
        cause = explain(error, Path(asked["sample"]) if asked.get("sample") else None)
        sys.exit(f"{type(error).__name__}: {cause or ' '.join(str(error).split())}")
    sys.stdout.write(json.dumps(answer) + "\n")


def _export(asked: dict[str, Any]) -> dict[str, Any]:
    scratch, weights = Path(asked["scratch"]), Path(asked["weights"])
    (scratch / EXPORTED).mkdir(parents=True)
    task = load_task(asked["task"], asked["parameters"])
    model = load_model(task, weights, {})
    if asked["refuses_personal"] and (names := personal_of(task, model)):
        raise TaskError(f"{_personal(names)}. To release it anyway, give --without-metrics")
    task.export(model, scratch / EXPORTED)
    return {}


def _personal(names: list[str]) -> str:
    listed = ", ".join(names[:4]) + (f" and {len(names) - 4} more" if names[4:] else "")
    return (
        f"nodes train their own {listed}, which the task names in 'local'; a release would have "
        "them untrained, so it would not be the evaluated model"
    )


def _try(asked: dict[str, Any]) -> dict[str, Any]:
    scratch = Path(asked["scratch"])
    sample = None if asked["sample"] is None else Path(asked["sample"])
    warm_start = None if asked["warm_start"] is None else Path(asked["warm_start"])
    task_class = find_task(asked["task"])
    task, usual = make_task(task_class, asked["parameters"]), task_class()
    model = build_model(task, None)
    layout = layout_of(task, model)
    check_tensors(layout, layout_of(usual, build_model(usual, None)))
    if warm_start is not None:
        start_warm(task, model, layout, warm_start)
    tensors, places = read_tensors(model), layout.places
    sent = {p.name: tensors[p.name] for p in places if p.role is not Role.LOCAL and not p.tied_to}
    metadata = {
        HEADLINE_KEY: json.dumps([task.headline_metric, task.headline_direction]),
        FROZEN_KEY: json.dumps(frozen_of(task, model)),
    }
    node = None
    if sample is not None:
        node = Node(id="sample", data_directory=sample, parameters=task.parameters)
    if (origin := asked["private_origin"]) is not None:
        found = examine(make_task(task_class, asked["parameters"]), node)
        metadata[SUITABILITY_KEY] = replace(found, origin=origin).to_json()
    write_initial(scratch / INITIAL_MODEL, layout, sent, metadata)
    warnings = [_personal(names)] if (names := personal_of(task, model)) else []
    metrics = None
    if node is not None:
        _train(task, model, node)
        metrics, _ = evaluate(task, model, node)
        warnings += _check_headline(task, metrics, node)
    name = f"{task_class.__module__}:{task_class.__name__}"
    return {
        "task": name,
        "parameters": schema_of(task_class),
        "warnings": warnings,
        "metrics": None if metrics is None else list(metrics),
    }


def start_warm(task: Task, model: Any, layout: ParameterLayout, file: Path) -> None:
    """Load a file's weights into a model that its task has just built.

    Raises:
        TaskError: it is of another model, or has values that would not reach the nodes.
    """
    if not file.is_file():
        raise TaskError(f"there is no initial model {file}")
    tensors, _ = read_weights(file)
    check_weights(task, model, tensors, file)
    built, staying = read_tensors(model), {p.name for p in layout.places if not p.role.travels}
    for name in tensors:
        if name in staying and not are_alike(fingerprint(built[name]), fingerprint(tensors[name])):
            raise TaskError(
                f"tensor {name!r} of {file} would not reach the nodes, because the task does not "
                "share it: load it in the task's model(), or leave it out of the file"
            )
    write_tensors(model, tensors)
    if (bad := layout.not_finite(read_tensors(model))) is not None:
        raise TaskError(f"tensor {bad!r} of {file} has a value that is not finite")


def schema_of(task_class: type[Task]) -> dict[str, Any] | None:
    """Return the JSON Schema of a task's parameters; None: it has none."""
    return None if task_class.Parameters is None else task_class.Parameters.model_json_schema()


def _train(task: Task, model: Any, node: Node) -> None:
    freeze(task, model)
    optimizer = task.optimizer(model)
    batches = list(islice(iter(task.train_batches(node)), STEPS))
    if not batches or task.examples(node) < 1:
        raise TaskError("there are no training batches in the sample")
    for number in range(STEPS):
        optimizer.zero_grad()
        task.local_step(model, optimizer, cycle(batches), Step(number=number, version=0))


def _check_headline(task: Task, metrics: dict[str, float], node: Node) -> list[str]:
    """Return warnings about the sample's metrics."""
    name = task.headline_metric
    if metrics and name is not None and name not in metrics:
        raise TaskError(f"headline_metric is {name!r}, but evaluate returns {', '.join(metrics)}")
    result = Result(node=node.id, metrics=metrics)
    headline = choose_headline([result], name, task.headline_direction)
    return [headline.warning] if headline is not None and headline.warning else []


if __name__ == "__main__":
    main()
