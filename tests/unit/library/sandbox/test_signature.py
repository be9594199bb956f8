"""A release's interface, and the check of a task's names against its tensors."""

import json

import pytest
import torch
from onnx import parser

from hetertrain._sandbox.signature import check_names, model_signature
from hetertrain._task.names import Names
from hetertrain_cloud.control.releases.create.interface import declare
from hetertrain_core.base.errors import TaskError
from hetertrain_core.releases.release import Manifest, ReleaseFile, files_of


def names(signals=0, classes=0):
    texts = [f"name {index}" for index in range(max(signals, classes))]
    return Names(tuple(texts[:signals]), ("",) * signals, tuple(texts[:classes]))


def signature(shape, *outputs):
    def described(*shape):
        return {"dtype": "int64" if shape == (None,) else "float32", "shape": shape}

    return {"inputs": [described(*shape)], "outputs": [described(*each) for each in outputs]}


@pytest.mark.parametrize(
    ("declared", "tensors"),
    [
        (names(5, 3), signature((None, 128, 5), (None, 3))),
        (names(5, 3), signature((1, 5, None), (1, 3, None, None))),
        (names(5, 2), signature((None, 640), (None, 1))),
        (names(5, 3), signature((None, None), (None,))),
        (names(0, 80), signature((1, 3, 640, 640), (1, 84, 8400))),
        (names(0, 3), signature((1, 3, 64, 64), (None, 4), (None,))),
    ],
)
def test_usual_models_agree_with_their_names(declared, tensors):
    check_names(declared, tensors)


@pytest.mark.parametrize(
    ("declared", "text"),
    [
        (names(6, 3), r"input_signals has 6 names, but the model takes \[any, 8, 5\]"),
        (names(5, 2), r"output_classes has 2 names, but the model returns \[any, 3\]"),
    ],
)
def test_names_that_contradict_the_model_are_refused(declared, text):
    model = torch.nn.Sequential(torch.nn.Flatten(), torch.nn.Linear(40, 3))
    with pytest.raises(TaskError, match=text):
        check_names(declared, model_signature(model, torch.zeros(2, 8, 5)))


def test_a_thousand_classes_travel_as_a_file_that_every_format_needs(tmp_path):
    graph = "net (float[n, 2] x) => (float[n, 2] y) { y = Identity(x) }"
    model = parser.parse_model(f'<ir_version: 8, opset_import: ["" : 17]> {graph}')
    (tmp_path / "int8.onnx").write_bytes(model.SerializeToString())
    assert len(declare(tmp_path, names(2, 3))["classes"]) == 3
    assert not (tmp_path / "interface.json").exists()

    short = declare(tmp_path, names(2, 1000))
    assert short["inputs"] == [{"name": "x", "dtype": "float32", "shape": [None, 2]}]
    whole = json.loads((tmp_path / "interface.json").read_text())
    assert (len(whole["classes"]), len(short["classes"])) == (1000, 64)
    files = {path.name: ReleaseFile(sha256="0" * 64, bytes=1) for path in tmp_path.iterdir()}
    assert (files_of(["onnx"], files), files_of(["tflite"], files)) == (set(files), set())

    manifest = Manifest(job="signs", number=1, version=1, files=files, interface=short)
    assert Manifest.model_validate_json(manifest.text()) == manifest
