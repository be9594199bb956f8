"""The control plane asks an installed task for its parameters and its headline metric."""

import importlib
import os
from concurrent.futures import ThreadPoolExecutor

import pytest

from hetertrain_cloud.control.jobs.parameters import headline_of, schema_of

pytestmark = pytest.mark.forks_tasks
TASK = """
{first}
import torch
from pydantic import BaseModel
from hetertrain import Task

class Fuel(Task):
    class Parameters(BaseModel):
        rate: float = 0.1

    headline_metric, headline_direction = {headline}
    examples = evaluate = optimizer = train_batches = loss = None

    def model(self):
        return torch.nn.Linear(1, 1)
"""
MAE, R2 = ("mae", "min"), ("r2", "max")


@pytest.fixture
def installed(tmp_path, monkeypatch):
    (folder := tmp_path / "installed").mkdir()
    monkeypatch.syspath_prepend(folder)
    monkeypatch.setenv("PYTHONPATH", str(folder), prepend=":")
    monkeypatch.setenv("PYTHONDONTWRITEBYTECODE", "1")
    return folder


def write(folder, module, first="", headline=MAE):
    (folder / f"{module}.py").write_text(TASK.format(first=first, headline=headline))
    importlib.invalidate_caches()
    return f"{module}:Fuel"


def test_a_copy_in_the_working_directory_is_not_imported(installed, tmp_path, monkeypatch):
    write(tmp_path, "copied", headline=R2)
    monkeypatch.chdir(tmp_path)
    assert headline_of(write(installed, "copied")) == MAE


def test_a_task_may_print_without_a_newline(installed, bench):
    task = write(installed, "dots", 'print("loading ...", end="")')
    body = {"name": "fleet", "specification": {"task": task, "parameters": {"rate": 0.2}}}
    assert headline_of(task) == MAE
    assert bench.client().post("/api/v1/jobs", json=body).status_code == 201


def test_a_task_that_failed_to_load_is_asked_again(installed):
    assert headline_of("late:Fuel") == (None, None)
    task = write(installed, "late", "import late_library")
    assert (headline_of(task), schema_of(task, None)) == ((None, None), None)
    (installed / "late_library.py").touch()
    assert (headline_of(task), [*schema_of(task, None)["properties"]]) == (MAE, ["rate"])


def test_a_task_is_loaded_once_until_it_changes_even_for_simultaneous_requests(installed):
    count = f"open({str(loads := installed / 'loads')!r}, 'a').write('x')"
    task = write(installed, "counted", count)
    with ThreadPoolExecutor(4) as pool:
        assert all(pool.map(schema_of, [task] * 4, [None] * 4))
    assert (headline_of(task), loads.read_text()) == (MAE, "x")
    write(installed, "counted", headline=R2)
    os.utime(installed / "counted.py", (1, 1))
    assert headline_of(task) == R2
