"""``hetertrain try``: a person's own file on a small fleet."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
from pathlib import Path

import numpy as np
import pandas as pd
import pytest

from hetertrain._sandbox.sandbox import weaknesses
from hetertrain._task import find_task
from hetertrain_core.base.errors import SettingsError, TaskError
from hetertrain_lab.sim.learning.dealing import deal_table
from tests.support.processes.commands import run_program
from tests.support.waiting import WAIT_SECONDS

TASK = """
import pandas as pd
import torch
from pydantic import BaseModel
from hetertrain import Task
from beside import FILE


class Parameters(BaseModel):
    rate: float = 0.01


class Slopes(Task):
    headline_direction = "max"
    Parameters = Parameters

    def model(self, node):
        return torch.nn.Sequential(
            torch.nn.Linear(1, 32), torch.nn.Tanh(), torch.nn.Linear(32, 1)
        )

    def rows(self, node, rest):
        rows = pd.read_parquet(node.data_directory / FILE)
        rows = rows[(rows.index % 5 == 0) == rest]
        return torch.tensor(rows[["x", "y"]].to_numpy("float32"))

    def train_batches(self, node):
        return self.rows(node, rest=False).split(16)

    def examples(self, node):
        return len(self.rows(node, rest=False))

    def loss(self, model, batch):
        return torch.nn.functional.mse_loss(model(batch[:, :1]), batch[:, 1:])

    def evaluate(self, model, node):
        with torch.no_grad():
            return {"score": 1 - float(self.loss(model, self.rows(node, rest=True)))}

    def optimizer(self, model):
        return torch.optim.Adam(model.parameters(), self.parameters.rate)
"""


@pytest.fixture
def table(tmp_path: Path) -> Path:
    """Ten cars, each of which knows a tenth of a curve."""
    x = np.linspace(-1, 1, 1000)
    rows = pd.DataFrame({"car": np.arange(1000) // 100, "x": x, "y": np.sin(4 * x)})
    rows.to_parquet(tmp_path / "trips.parquet")
    return tmp_path / "trips.parquet"


@pytest.mark.slow
def test_a_file_and_a_table_are_enough_to_see_what_a_fleet_brings(
    table: Path, tmp_path: Path
) -> None:
    (tmp_path / "slopes.py").write_text(TASK)
    (tmp_path / "beside.py").write_text('FILE = "trips.parquet"\n')
    command = [sys.executable, "-m", "hetertrain", "try", "slopes.py", "--vehicles", "5"]
    command += ["--data", table.name, "--by", "car", "--steps", "300", "--set", "rate=0.02"]
    done = run_program([*command, "--step-seconds", "0.16", "--json"], cwd=tmp_path)
    assert done.returncode == 0, done.stderr
    results = json.loads(done.stdout)["results"]
    assert results["metric"] == "score"
    assert results["alone_mean"] < results["fleet"] - 0.2
    assert results["fleet"] > 0.5
    assert results["pooled"] > 0.9
    assert 0 < results["megabytes_per_node_month"] < 1000
    assert "the fleet" in Path(results["report"]).read_text(encoding="utf-8")


NEEDS_NEIGHBOUR = """
import torch
from hetertrain import Task


class Needy(Task):
    def model(self): return torch.nn.Linear(1, 1)
    def examples(self, node): return 1
    def optimizer(self, model): return torch.optim.SGD(model.parameters(), 0.1)
    def loss(self, model, x): return model(x).square().mean()
    def evaluate(self, model, node): return {{"mse": self.loss(model, torch.ones(1, 1))}}

    def train_batches(self, node):
        open({file!r}).close()
        return [torch.ones(1, 1)]
"""


@pytest.mark.slow
@pytest.mark.skipif(bool(weaknesses()), reason="this kernel lacks sandbox support")
def test_a_forked_dry_run_cannot_read_the_folder_of_the_command(tmp_path: Path) -> None:
    (file := tmp_path / "beside.txt").touch()
    (tmp_path / "needy.py").write_text(NEEDS_NEIGHBOUR.format(file=str(file)))
    command = [sys.executable, "-m", "hetertrain", "try", "needy.py", "--vehicles=2", "--steps=2"]
    done = subprocess.run(
        [*command, "--skip-export", "--skip-forecast"],
        cwd=tmp_path,
        env=os.environ | {"PYTHONPROFILEIMPORTTIME": "1"},
        capture_output=True,
        text=True,
        timeout=WAIT_SECONDS,
        check=False,
    )
    assert "works only outside a sandbox" in done.stderr
    assert "pooled" in done.stdout
    # The baselines' workers write to the same standard error.
    imported = re.findall(r"(?m)\| +(torch._tensor|torch._dynamo|sqlalchemy)$", done.stderr)
    assert imported == ["torch._tensor"]


def test_each_row_goes_to_one_vehicle_and_all_of_a_vehicle_stay_together(
    table: Path, tmp_path: Path
) -> None:
    assert len(deal_table(table, "car", 4, tmp_path / "data").vehicles) == 4
    parts = [pd.read_parquet(file) for file in sorted((tmp_path / "data").rglob("*.parquet"))]
    cars = [set(part["car"]) for part in parts]
    assert sum(map(len, parts)) == 1000
    assert sum(map(len, cars)) == len(set.union(*cars)) == 10
    with pytest.raises(SettingsError, match="car, x, y"):
        deal_table(table, "vehicle", 4, tmp_path / "data")


@pytest.mark.parametrize(
    ("name", "text", "reason"),
    [
        ("json.py", "", "another module json"),
        ("empty_task.py", "", "it has none"),
        ("broken_task.py", "import nothing_like_this", "nothing_like_this"),
    ],
)
def test_a_file_that_is_no_task_says_why(
    name: str, text: str, reason: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.syspath_prepend(tmp_path)
    (tmp_path / name).write_text(text)
    with pytest.raises(TaskError, match=reason):
        find_task(str(tmp_path / name))
