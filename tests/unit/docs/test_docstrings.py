"""An editor finds a complete docstring for each public name, and the examples in them work."""

from __future__ import annotations

import ast
import doctest
import inspect
import math
import re
import sys
from collections.abc import Iterator
from pathlib import Path
from types import ModuleType

import numpy as np
import pytest

import hetertrain
from hetertrain._arrays import load_initial
from hetertrain._inference.released import Released
from hetertrain._task import build_model, evaluate
from hetertrain_tools.reference import public
from hetertrain_tools.reference.exports import split_example
from tests.support.logs.camera import START, write_images

DEFINITIONS = public.definitions()
DOCTESTS = ("hetertrain.metrics", "is_held_out", "read_frames", "read_log", "read_trips")
SCRIPTS = (
    "SignalTask",
    "Strategy",
    "Task",
    "load_model",
    "read_columns",
    "read_table",
    "save_initial",
)
NEED_A_MODULE = ("LightningTask",)
NEED_A_FLEET = ("hetertrain", "join", "predictions", "release", "runner")
NEED_A_SITE = ("site.data_parallel", "site.join", "site.pipeline")


def documented() -> Iterator[tuple[str, ast.AST, str]]:
    """Yield the name, syntax tree and docstring of everything that is public."""
    nodes = {module: public.parse(module)[1] for module in public.MODULES}
    errors = {
        each.name: public.Definition("hetertrain_core.base.errors", each)
        for each in public.parse("hetertrain_core.base.errors")[1].body
        if isinstance(each, ast.ClassDef)
    }
    for name, each in (errors | DEFINITIONS).items():
        nodes |= {name: each.node} | {f"{name}.{node.name}": node for node in each.methods()}
    yield from ((name, node, ast.get_docstring(node) or "") for name, node in nodes.items())
    for name, each in DEFINITIONS.items():
        yield from ((f"{name}.{member}", node, text) for member, node, text in each.attributes())


EXAMPLES = {name: code for name, _, text in documented() if (code := split_example(text)[1])}


def run(name: str) -> ModuleType:
    module = ModuleType("example")
    exec(compile(EXAMPLES[name], name, "exec"), vars(module))
    return module


@pytest.fixture
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A working directory with the files that the examples read."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    table = "trip,slope,litres\n" + "".join(f"{n},{n / 10},{n + 1}\n" for n in range(20))
    log = "time [s],Speed [km/h],Pedal [%]\n" + "".join(f"{n / 10},{n},20\n" for n in range(60))
    files = {"data/trips.csv": table, "logs/monday.csv": log, "logs/friday.csv": log + "6,0,0\n"}
    for name, text in files.items():
        Path(name).parent.mkdir(exist_ok=True)
        Path(name).write_text(text)
    write_images(Path("drives"), [0, 40, 80, 120])
    Path("drives/can.csv").write_text(f"time,SteeringAngle\n{START},5\n{START + 1},6\n")
    return tmp_path


def test_each_public_name_has_a_docstring() -> None:
    found = {name: text for name, _, text in documented()}
    assert {"Trip.values", "site.Stage.step", "metrics.auc", "TaskError"} <= found.keys()
    assert [name for name, text in found.items() if not text] == []


def test_each_public_function_describes_exactly_its_parameters() -> None:
    wrong = []
    for name, node, text in documented():
        if isinstance(node, ast.FunctionDef):
            parameters = {each.arg for each in ast.walk(node.args) if isinstance(each, ast.arg)}
            section = text.partition("\nArgs:")[2].partition("\n\n")[0]
            if set(re.findall(r"\n    (\w+): ", section)) != parameters - {"self", "cls"}:
                wrong.append(name)
    assert wrong == []


def test_an_editor_finds_the_definition_that_a_lazy_export_loads() -> None:
    loaded = {name: getattr(hetertrain, name).__module__ for name in hetertrain.__all__}
    del loaded["HetertrainError"]  # Errors name their public module.
    assert {name: DEFINITIONS[name].module for name in loaded} == loaded


def test_no_example_is_untested() -> None:
    assert EXAMPLES.keys() == {*DOCTESTS, *SCRIPTS, *NEED_A_MODULE, *NEED_A_FLEET, *NEED_A_SITE}


@pytest.mark.usefixtures("folder")
@pytest.mark.parametrize("name", DOCTESTS)
def test_an_example_prints_what_it_shows(name: str) -> None:
    example = doctest.DocTestParser().get_doctest(EXAMPLES[name], {}, name, None, 0)
    result = doctest.DocTestRunner(verbose=False).run(example)
    assert result.attempted > result.failed == 0


def test_the_examples_read_a_table_and_write_an_initial_model(folder: Path) -> None:
    assert run("read_table").litres == run("read_columns").litres.tolist() == [8.0]
    run("save_initial")
    assert load_initial(folder / "initial.safetensors")[0]["w"].shape == (3,)


def test_the_example_strategy_keeps_its_momentum_when_it_is_rebuilt() -> None:
    weights, state = np.zeros(1, np.float32), {}
    for _ in range(2):
        weights = run("Strategy").Momentum().step(weights, np.ones(1, np.float32), state)
    assert weights.tolist() == [0.5 + 0.75]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "subclass", "data"),
    [("Task", "Consumption", "data"), ("SignalTask", "SpeedForecast", "logs")],
)
def test_an_example_task_learns(name: str, subclass: str, data: str, folder: Path) -> None:
    task = getattr(run(name), subclass)()
    node = hetertrain.Node(id="car-1", data_directory=folder / data)
    model = build_model(task, node)
    before, _ = evaluate(task, model, node)
    step = hetertrain.Step(number=0, version=0)
    task.local_step(model, task.optimizer(model), iter(task.train_batches(node)), step)
    after, held_out = evaluate(task, model, node)
    assert after["mae"] < before["mae"]
    assert min(task.examples(node), held_out) > 0


@pytest.mark.slow
def test_the_example_evaluates_a_lightning_module(monkeypatch: pytest.MonkeyPatch) -> None:
    from tests.support.tasks.lightning_modules import loaders, task_of

    monkeypatch.setitem(sys.modules, "wear", wear := ModuleType("wear"))
    vars(wear).update(Wear=task_of().model, Brakes=lambda _path: loaders())
    task, node = run("LightningTask").WearTask(), hetertrain.Node(id="car", data_directory=Path())
    assert task.headline_metric in evaluate(task, build_model(task, node), node)[0]


@pytest.mark.slow
def test_the_example_loads_trained_weights(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "consumption", run("Task"))
    weights = {"weight": np.float32([[2]]), "bias": np.float32([1])}
    hetertrain.save_initial(weights, folder / "model.safetensors")
    assert math.isclose(run("load_model").litres, 2 * 2.5 + 1)


@pytest.mark.parametrize(
    "name", [*NEED_A_FLEET, *(pytest.param(each, marks=pytest.mark.slow) for each in NEED_A_SITE)]
)
def test_an_example_that_needs_a_fleet_fits_the_real_signatures(name: str) -> None:
    owners = {
        "hetertrain": hetertrain,
        "checkpoint": hetertrain.Checkpoint,
        "prediction": hetertrain.Prediction,
        "released": Released,
        "runner": hetertrain.ModelRunner,
        "session": hetertrain.Session,
    }
    if name in NEED_A_SITE:
        site = hetertrain.site
        owners |= {"site": site, "session": site.SiteSession, "stage": site.Stage}
    compile(tree := ast.parse(EXAMPLES[name]), name, "exec")
    calls = {each.func: each for each in ast.walk(tree) if isinstance(each, ast.Call)}
    bound = []
    for node in ast.walk(tree):
        if isinstance(node, ast.Attribute) and (owner := owners.get(ast.unparse(node.value))):
            member = getattr(owner, node.attr)
            if call := calls.get(node):
                arguments = [owner, *call.args] if inspect.isclass(owner) else call.args
                inspect.signature(member).bind(*arguments, **{k.arg: k for k in call.keywords})
                bound.append(node.attr)
    assert bound
