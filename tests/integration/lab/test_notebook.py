"""The example notebook runs in a real kernel, and leaves that kernel as it found it."""

import re
from pathlib import Path

import nbformat
import pytest
from nbclient import NotebookClient

from tests.support.waiting import WAIT_SECONDS

NOTEBOOK = Path(__file__).parents[3] / "examples" / "notebook" / "try_lightning.ipynb"
BEFORE = """
import logging, os, resource, sys, warnings
import matplotlib, psutil, structlog

def state():
    return [
        dict(os.environ), list(sys.path), list(warnings.filters), list(logging.root.handlers),
        matplotlib.get_backend(), dict(matplotlib.rcParams), structlog.is_configured(),
        torch.get_rng_state().tolist(), torch.get_num_threads(), psutil.Process().children(),
        torch.optim.lr_scheduler.StepLR.step, resource.getrlimit(resource.RLIMIT_NOFILE),
    ]

torch.set_num_threads(2)
before = state()
"""
AFTER = """
changed = [pair for pair in zip(before, state()) if pair[0] != pair[1]]
assert not changed, changed
assert sorted(os.listdir()) == ["best.safetensors", "data"]
assert sorted(os.listdir("data")) == ["country", "motorway", "town"]
assert not result.warnings, result.warnings
assert result.metrics["val_mae"] < result.baselines["alone_mean"] / 2
held_out = DataLoader(torch.tensor(trips[["speed", "litres"]].to_numpy("float32"))[::5], 64)
(own,) = pl.Trainer(logger=False, accelerator="cpu").validate(result.model, held_out)
assert abs(own["val_mae"] - result.metrics["val_mae"]) < 1e-5
"""


@pytest.mark.slow
def test_the_notebook_shows_tables_and_plots_of_a_task_that_a_cell_defines(tmp_path, monkeypatch):
    monkeypatch.setenv("IPYTHONDIR", str(tmp_path / "ipython"))
    (folder := tmp_path / "work").mkdir()
    notebook = nbformat.read(NOTEBOOK, 4)
    (trial,) = (cell for cell in notebook.cells if "try_task(" in cell.source)
    notebook.cells.insert(notebook.cells.index(trial), nbformat.v4.new_code_cell(BEFORE))
    notebook.cells.append(nbformat.v4.new_code_cell(AFTER))
    seconds = 2 * int(WAIT_SECONDS)
    NotebookClient(notebook, timeout=seconds, startup_timeout=seconds).execute(cwd=str(folder))

    *streams, shown = trial.outputs
    assert [shown.data["text/html"].count(tag) for tag in ("<table", "<img")] == [3, 2]
    assert "Calibration in 3 vehicles" in shown.data["text/html"]
    text = "".join(each.text for each in streams)
    assert "Training the fleet" in text
    text, num_comparisons = re.subn(r"val_mae: the fleet .*\n", "", text)
    assert num_comparisons == 1
    text, num_devices = re.subn(r"Computing on .*\n", "", text)
    assert num_devices == 1
    assert text.count("\n") < 4, text  # Progress takes one line, and Lightning prints no banner.
