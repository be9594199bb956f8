"""``try --data FOLDER``: a subfolder of any files for each vehicle."""

from __future__ import annotations

import json
import re
import threading
from pathlib import Path

import pytest

from hetertrain import read_trips
from hetertrain._sandbox.sandbox import weaknesses
from hetertrain_core.base.errors import SettingsError
from hetertrain_lab.demo.references import References
from hetertrain_lab.sim.learning.arrival import series_in
from hetertrain_lab.sim.learning.fleet_task import FleetTask
from hetertrain_lab.trial import run as trial
from tests.support.simulation.shown_trial import run_trial
from tests.support.simulation.trials import no_forecast

pytestmark = pytest.mark.forks_tasks

TASK = """
import os
import torch
from hetertrain import Task

PACKAGE_FILES = ["car.dbc"]

class Level(Task):
    headline_metric, headline_direction = "mse", "min"

    def read(self, node):
        files = sorted(node.data_directory.rglob("*.*sv"))
        rows = [float(line) for file in files for line in file.read_text().split()[1:]]
        if log := os.environ.get("SEEN_LOG"):
            (node.data_directory / "cache").write_text("mine")
            with open(log, "a") as seen:
                print(node.id, len(rows), all(file.is_symlink() for file in files), file=seen)
        return torch.tensor(rows)[:, None]

    def model(self, node):
        assert os.path.exists(os.path.join(os.path.dirname(__file__), "car.dbc"))
        return torch.nn.Linear(1, 1)

    def train_batches(self, node):
        return [self.read(node)]

    def examples(self, node):
        return len(self.read(node))

    def loss(self, model, batch):
        return (model(batch * 0) - batch).square().mean()

    def evaluate(self, model, node):
        if node is None:
            return {"examples": 0}
        return {"mse": self.loss(model, self.read(node)).item(), "examples": self.examples(node)}

    def optimizer(self, model):
        return torch.optim.SGD(model.parameters(), lr=0.1)
"""
CARS = {"anna": -3, "bert": 3, "carl": 0}


def write(root, files):
    for name, text in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)


@pytest.fixture
def fleet(tmp_path):
    root = tmp_path / "fleet"
    write(root, {f"{c}/logs/{n}.tsv": f"y\n{y}\n" for c, y in CARS.items() for n in range(4)})
    write(root, dict.fromkeys(("car.dbc", ".git/config", "sold/.DS_Store"), ""))
    return root


@pytest.fixture
def tmp_path(tmp_path_factory):
    """On disk: in /dev/shm a sandboxed task could read its data without a grant."""
    return tmp_path_factory.mktemp("folders")


@pytest.fixture(scope="module")
def task(tmp_path_factory):
    path = tmp_path_factory.mktemp("code") / "folder_task"
    write(path, {"__init__.py": TASK, "car.dbc": ""})
    return str(path)


@pytest.fixture
def run(task, fleet, tmp_path, monkeypatch):
    monkeypatch.setattr(References, "measure", lambda it, *_: it.pooled() | it.alone(it.nodes))
    monkeypatch.setattr(trial, "listen_for_interrupts", threading.Event)
    monkeypatch.setattr(trial, "write_report", lambda _, directory: directory)
    monkeypatch.setattr(trial, "write_privacy_report", lambda _, directory: directory)
    monkeypatch.setattr(trial, "forecast", no_forecast)

    def run(*, rehearses=False, **given):
        if not rehearses:
            monkeypatch.setattr(trial, "dry_run_findings", lambda *_, **__: [])
            monkeypatch.setenv("SEEN_LOG", str(tmp_path / "seen"))
        given = {"steps": 30, "data": fleet, "directory": tmp_path / "out"} | given
        if "privacy" not in given:
            given["step_seconds"] = 0.16
        settings = trial.TrialSettings(task=task, **given)
        return json.loads(json.dumps(run_trial(settings)))

    return run


def seen(tmp_path):
    return {tuple(line.split()) for line in (tmp_path / "seen").read_text().splitlines()}


def test_each_subfolder_is_a_vehicle_and_is_neither_copied_nor_written_to(run, fleet, tmp_path):
    before = sorted(fleet.rglob("*"))
    found = run()
    assert found["basis"]["fleet"] == "3 nodes, 12 examples"
    assert found["alone_own"] < 0.01
    assert found["pooled"] == pytest.approx(6, abs=1.5)
    assert found["ignored"].keys() == {"car.dbc", "sold"}
    assert seen(tmp_path) == {(f"vehicle-00{n}", "4", "True") for n in range(3)}
    assert sorted(fleet.rglob("*")) == before


def test_fewer_vehicles_than_folders_are_a_sample_with_a_warning(run):
    found = run(num_vehicles=2, steps=5)
    assert found["basis"]["fleet"] == "2 nodes, 8 examples"
    assert any("only 2 of 3 folders" in text for text in found["warnings"])


@pytest.mark.slow
def test_a_private_trial_repeats_the_folders_for_a_larger_fleet(run):
    found = run(num_vehicles=20, steps=1, privacy={"epsilon": 8, "versions": 2})
    assert any(re.search(r"\b20 vehicles repeat\D+3\b", text) for text in found["warnings"])


@pytest.mark.slow
def test_over_days_files_arrive_one_by_one(run, tmp_path):
    found = run(steps=None, days=1, schedule={"minutes_a_day": 2})
    assert {each[1:] for each in seen(tmp_path)} == {("2", "True"), ("4", "True")}
    assert found["basis"]["fleet"] == "3 nodes, 12 examples"


@pytest.mark.slow
def test_over_days_a_vehicles_only_table_arrives_row_by_row(run, tmp_path):
    write(tmp_path / "tables", {f"{car}/t.csv": "y\n" + f"{y}\n" * 6 for car, y in CARS.items()})
    run(data=tmp_path / "tables", steps=None, days=1, schedule={"minutes_a_day": 2})
    assert {rows for _, rows, _ in seen(tmp_path)} == {"3", "6"}


def test_classes_grow_alike_and_trips_arrive_in_the_order_of_their_numbers(tmp_path):
    series = [
        ["car.dbc"],
        ["cats/1.png", "cats/2.png"],
        ["dogs/1.png", "dogs/2.png"],
        ["trip-9/can.log", "trip-10/can.log"],
    ]
    write(tmp_path, {name: "" for names in series for name in names})
    assert series_in(tmp_path) == [list(map(Path, names)) for names in series]


def test_options_that_cannot_take_effect_are_refused_before_anything_is_written(run, fleet):
    for given, message in (
        ({"num_vehicles": 500, "schedule": {"never_together": True}}, "fewer minutes a day"),
        ({"by": "car"}, "--by is for a table"),
        ({"directory": fleet / "runs"}, "use another --output"),
        ({"data": fleet / "anna"}, "two or more vehicles, and has 1"),
    ):
        with pytest.raises(SettingsError, match=message):
            run(**given)
    assert not (fleet / "runs").exists()


@pytest.mark.slow
@pytest.mark.skipif(bool(weaknesses(allow_older_landlock=True)), reason="needs a sandbox")
def test_the_rehearsal_reads_a_vehicles_folder_in_the_sandbox(run):
    warnings = run(rehearses=True, exports=False, steps=5)["warnings"]
    assert not [text for text in warnings if "sandbox" in text or "refuse" in text]


@pytest.mark.slow
def test_skipped_files_and_cells_are_warnings_under_their_own_names(run, fleet, monkeypatch):
    write(fleet, {"anna/a.log": "not\nframes\n", "bert/b.parquet": ""})
    write(fleet, {f"{car}/more/t.csv.1": "time [s],y\n0,1\n1,2\n2,?\n3,4\n" for car in CARS})
    monkeypatch.setenv("XDG_CACHE_HOME", str(fleet.with_name("cache")))
    real = FleetTask.trainer

    def trainer(self, node, *more, **named):
        read_trips(node, ["y"], rate=1)
        return real(self, node, *more, **named)

    monkeypatch.setattr(FleetTask, "trainer", trainer)
    warnings = run(steps=5)["warnings"]
    assert any(text.startswith(f"{fleet}/anna/a.log: skipped the file") for text in warnings)
    assert "in 12 more files: skipped 9 files, 0 rows, 3 cells" in warnings
    assert len(list(fleet.with_name("cache").rglob("*.rows"))) == 17
