"""What a vehicle says of a task's failure leads to its cause."""

import importlib

import pytest

from hetertrain._task.failures import code_of, summarise
from hetertrain_core.learning.layout import ParameterLayout
from hetertrain_core.protocol.description import ModelDescription, differing_text


@pytest.mark.parametrize(
    "line",
    ["import json; json.loads('')", "import bundled", "def (", "raise OSError('\\udc80' * 9000)"],
)
def test_the_place_is_the_tasks_line_and_not_a_librarys(tmp_path, monkeypatch, line):
    (tmp_path / "failing_task.py").write_text(f"\n{line}")
    (tmp_path / "bundled.py").write_text("1 / 0")
    (tmp_path / "bundled-1.dist-info").mkdir()
    (tmp_path / "bundled-1.dist-info" / "RECORD").write_text("bundled.py,,")
    monkeypatch.syspath_prepend(tmp_path)
    with pytest.raises(Exception, match=r".") as raised:
        importlib.import_module("failing_task")
    text = summarise(raised.value, code_of("failing_task:Task"))
    assert text.endswith("(failing_task.py:2)")
    assert len(text.encode()) < 500


def test_other_frozen_tensors_name_both_versions_of_pytorch_if_those_differ():
    job = ModelDescription(ParameterLayout.of({}, ()), {"w": (1, 2, 3)}, torch_version="2.13.0+cpu")
    version = ModelDescription.from_bytes(job.to_bytes()).torch_version
    text = differing_text(("w",), "2.4.1", version)
    assert "2.4.1 here, 2.13.0 in the job: load them from a file" in text
    assert "PyTorch" not in differing_text(("w",), "2.13.0+cu130", version)
