"""A file is right at all sizes that it declares, or its export names the condition that fails."""

import numpy as np
import pytest
import torch
from torch import nn

from hetertrain._export import GRAPH, export_model
from hetertrain._export.check import open_session
from hetertrain._export.verdict import judge_files
from hetertrain._export.verification import ExportVerification
from hetertrain_core.base.errors import TaskError

pytestmark = [pytest.mark.filterwarnings("ignore"), pytest.mark.slow]
ROWS, TIME = torch.zeros(2, 60, 4), {"x": {1: "time"}}
FRAME, SIDES = torch.zeros(2, 32, 32, 4), {"x": {1: "height", 2: "width"}}


class Pooled(nn.Module):
    def __init__(self, prepare):
        super().__init__()
        torch.manual_seed(0)
        self.prepare, self.layer = prepare, nn.Linear(4, 2)

    def forward(self, x):
        return self.layer(self.prepare(x)).flatten(1, -2).mean(1)


def recent(x):
    return x[:, -200:] if x.shape[1] > 200 else x


def nested(x):
    if x.shape[1] > 200:
        x = x.clone()
    return x[:, -2000:] if x.shape[1] > 2000 else x


def convolved(x):
    rows = nn.functional.conv1d(x.mT, torch.ones(4, 4, 3)).mT
    return rows / 2 if x.shape[0] > 300 else rows


WRONG = {
    "time <= 200": (recent, ROWS, TIME),
    "time <= 30000": (lambda x: x[:, -30_000:] if x.shape[1] > 30_000 else x, ROWS, TIME),
    "time <= 2000": (nested, ROWS, TIME),
    "time >= 10": (lambda x: x + 1 if 1 < x.shape[1] < 10 else x, ROWS, TIME),
    "1000": (lambda x: x + 1 if x.shape[1] == 1000 else x, ROWS, TIME),
    "Mod": (lambda x: x + 1 if x.shape[1] % 16 == 0 else x, ROWS, TIME),
    "batch <= 300": (convolved, ROWS, {}),
    "width <= 150": (
        lambda x: x[:, :150, :150] if x.shape[1] > 150 and x.shape[2] > 150 else x,
        FRAME,
        SIDES,
    ),
    "height.width": (lambda x: x + 1 if x.shape[1] * x.shape[2] > 10**5 else x, FRAME, SIDES),
}


@pytest.mark.variations
@pytest.mark.parametrize("condition", WRONG)
def test_a_branch_that_the_example_does_not_take_is_refused(tmp_path, condition):
    prepare, example, axes = WRONG[condition]
    with pytest.raises(TaskError, match=f"holds only while [^;]*{condition}.*without an if"):
        export_model(Pooled(prepare), example, tmp_path, dynamic_axes=axes)
    assert not (tmp_path / GRAPH).exists()


def limited(x):
    if x.shape[1] > 700:
        raise ValueError("too long")
    return x


RIGHT = {
    "slice": lambda x: x[:, -200:],
    "equal branches": lambda x: torch.cat(x.split(100, 1), 1) if x.shape[1] > 200 else x,
    "a limit of the model": limited,
    "positions": lambda x: x + torch.linspace(0, 1, 700)[: x.shape[1], None],
}


@pytest.mark.variations
@pytest.mark.parametrize("prepare", RIGHT.values(), ids=RIGHT)
def test_a_condition_that_changes_no_result_is_exported(tmp_path, prepare):
    export_model(model := Pooled(prepare), ROWS, tmp_path, dynamic_axes=TIME)
    long = torch.linspace(0, 3, 2400).reshape(1, 600, 4)
    (found,) = open_session(tmp_path / GRAPH).run(None, {"x": long.numpy()})
    np.testing.assert_allclose(found, model(long).detach(), atol=1e-4)


def test_a_file_of_another_exporter_is_in_doubt_beyond_its_branch(tmp_path):
    model, axes = Pooled(recent).eval(), {"x": {0: "batch", 1: "time"}}
    torch.onnx.export(
        model, (ROWS,), tmp_path / GRAPH, input_names=["x"], dynamic_axes=axes, dynamo=False
    )
    assert "time <= 200" in judge_files(tmp_path, model, ROWS, ExportVerification()).doubts[GRAPH]
