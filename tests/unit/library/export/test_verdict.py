"""Whatever a task's own export leaves in its folder is verified, or named as in doubt."""

import copy
import shutil

import numpy as np
import pytest
import torch
from safetensors.torch import save_file
from torch import nn

from hetertrain._export import GRAPH, WEIGHTS, export_model
from hetertrain._export.verdict import judge_files
from hetertrain._export.verification import ExportVerification
from tests.support.tasks.exported.own_exports import Wrapped, quantise, write_graph

pytestmark = pytest.mark.filterwarnings("ignore")  # The exporter's.
X = torch.zeros(2, 4)


class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.body, self.head, self.side = nn.Linear(4, 16), nn.Linear(16, 3), nn.Linear(16, 3)

    def forward(self, x):
        hidden = self.body(x).tanh()
        return {"out": self.head(hidden), "side": self.side(hidden)}


@pytest.fixture
def model():
    torch.manual_seed(0)
    return Net().eval()


@pytest.fixture(scope="module")
def default_export(tmp_path_factory):
    torch.manual_seed(0)
    with (inner := ExportVerification()).applied():
        export_model(Net(), X, folder := tmp_path_factory.mktemp("default"))
    return folder, inner


@pytest.fixture
def judged(tmp_path, model):
    def judged(inputs=X, inner=None, against=model):
        return judge_files(tmp_path, against, inputs, inner or ExportVerification())

    return judged


def wrapped(model, after=lambda out: out["out"], before=lambda x: x):
    return Wrapped(model, before, after)


def pruned(model):
    other = copy.deepcopy(model)
    other.body.weight.data[0] = 0
    return other


@pytest.mark.slow
def test_auxiliary_files_beside_the_default_export_leave_it_verified(
    default_export, tmp_path, judged
):
    shutil.copytree(default_export[0], tmp_path, dirs_exist_ok=True)
    for name in ("tokenizer.json", "spiece.model", "model.json", "labels.txt", "means.npy"):
        (tmp_path / name).write_text("x")
    verdict = judged(inner=default_export[1])
    assert (verdict.doubts, verdict.runtime.split()[0]) == ({}, "onnxruntime")


@pytest.mark.slow
@pytest.mark.parametrize("name", [GRAPH, "small.onnx"])
def test_a_file_that_is_quantised_after_its_verification_is_in_doubt(
    default_export, tmp_path, judged, name
):
    shutil.copytree(default_export[0], tmp_path, dirs_exist_ok=True)
    quantise(tmp_path / GRAPH, [X], to=tmp_path / name)
    verdict = judged(inner=default_export[1])
    assert verdict.doubts[name].startswith("it is quantised, and on generated")
    assert (list(verdict.doubts), verdict.runtime) == ([name], "")


@pytest.mark.slow
def test_the_default_export_of_another_model_is_in_doubt(default_export, tmp_path, judged, model):
    shutil.copytree(default_export[0], tmp_path, dirs_exist_ok=True)
    verdict = judged(inner=default_export[1], against=pruned(model))
    assert list(verdict.doubts) == [GRAPH, WEIGHTS]
    assert verdict.doubts[WEIGHTS] == "its tensor 'body.weight' is not the model's"


SAME = {
    "other names": ({}, {"input_names": ["in"], "output_names": ["a", "b"]}),
    "one of two outputs": ({"after": lambda out: out["side"]}, {}),
    "another order": ({"after": lambda out: (out["side"], out["out"])}, {}),
    "a fixed batch size": ({}, {"is_free": False, "example": torch.zeros(5, 4)}),
}


@pytest.mark.combinations
@pytest.mark.variations
@pytest.mark.parametrize("inputs", [X, None], ids=["example", "no example"])
@pytest.mark.parametrize("case", SAME)
def test_a_graph_of_the_task_s_own_is_verified_if_it_agrees(tmp_path, judged, model, case, inputs):
    wrapping, options = SAME[case]
    exported = wrapped(model, **wrapping) if wrapping else model
    write_graph(exported, tmp_path / GRAPH, **({"example": X} | options))
    assert judged(inputs).doubts == {}
    assert judged(inputs).runtime


OTHER = {
    "a softmax": ({"after": lambda out: out["out"].softmax(1)}, "differs by"),
    "a class": ({"after": lambda out: out["out"].argmax(1)}, "has shape [2] instead of [2, 3]"),
    "scaling": ({"before": lambda x: x / 255}, "differs by"),
    "a clamp far from the example": ({"before": lambda x: x.clamp(-20, 20)}, "large values"),
    "a further output": ({"after": lambda o: (*o.values(), o["out"].sum(1))}, "the model lacks"),
    "a batch size in the graph": ({"before": lambda x: x.view(len(x), 4)}, "fails for x [1, 4]"),
    "no number": ({"after": lambda out: (out["out"] - 9).log()}, "is not finite"),
}


@pytest.mark.variations
@pytest.mark.parametrize("case", OTHER)
def test_a_graph_that_computes_something_else_is_in_doubt(tmp_path, judged, model, case):
    wrapping, why = OTHER[case]
    write_graph(wrapped(model, **wrapping), tmp_path / GRAPH, X)
    verdict = judged()
    assert why in verdict.doubts[GRAPH]
    assert not verdict.runtime


def test_outputs_with_each_other_s_names_are_in_doubt(tmp_path, judged, model):
    write_graph(model, tmp_path / GRAPH, X, output_names=["side", "out"])
    assert "differs by" in judged().doubts[GRAPH]


def test_an_error_is_not_hidden_by_a_large_constant(tmp_path, judged, model):
    volts = wrapped(model, lambda out: 380 + out["out"] / 10)
    write_graph(wrapped(model, lambda out: 380.1 + out["out"] / 10), tmp_path / GRAPH, X)
    assert "differs by" in judged(against=volts).doubts[GRAPH]
    write_graph(volts, tmp_path / GRAPH, X)
    assert judged(against=volts).doubts == {}


def test_equal_classes_for_generated_inputs_do_not_verify_a_quantised_file(tmp_path, judged, model):
    model.head.bias.data[0] = 30
    classes = wrapped(model, lambda out: out["out"].argmax(1))
    write_graph(classes, tmp_path / GRAPH, X)
    quantise(tmp_path / GRAPH)
    assert judged(against=classes).doubts == {GRAPH: "it is quantised"}


def test_no_detections_verify_nothing(tmp_path, judged, model):
    detector = wrapped(model, lambda out: out["out"][out["out"] > 100])
    write_graph(detector, tmp_path / GRAPH, X)
    assert "inputs()" in judged(against=detector).doubts[GRAPH]


def test_half_precision_is_in_doubt_unless_the_model_has_it(tmp_path, judged, model):
    half = copy.deepcopy(model).half()
    write_graph(half, tmp_path / GRAPH, X.half())
    save_file(half.state_dict(), tmp_path / WEIGHTS)
    assert judged().doubts[GRAPH].startswith("it has 16-bit floats")
    assert WEIGHTS in judged().doubts
    assert judged(X.half(), against=half).doubts == {}


def test_a_bfloat16_model_is_verified_in_float32(tmp_path, judged, model):
    wide = copy.deepcopy(model.bfloat16()).float()
    write_graph(wide, tmp_path / GRAPH, X)
    save_file(wide.state_dict(), tmp_path / WEIGHTS)
    assert judged().doubts == {}


def test_a_part_of_the_weights_is_verified_under_any_names(tmp_path, judged, model):
    save_file(model.head.state_dict(), tmp_path / "head.safetensors")
    assert (judged().doubts, judged().runtime) == ({}, "")


@pytest.mark.variations
@pytest.mark.parametrize("name", ["model.pte", "fast.tflite", "model.c", "model"])
def test_a_model_in_another_format_is_in_doubt(tmp_path, judged, model, name):
    write_graph(model, tmp_path / GRAPH, X)
    (tmp_path / name).write_bytes(b"converted")
    verdict = judged()
    assert (list(verdict.doubts), verdict.runtime) == ([name], "")


def test_a_graph_s_external_weights_are_no_other_model(tmp_path, judged, model):
    import onnx

    write_graph(model, tmp_path / GRAPH, X)
    options = {"save_as_external_data": True, "location": "weights.bin", "size_threshold": 100}
    onnx.save(onnx.load(tmp_path / GRAPH), tmp_path / GRAPH, **options)
    assert (tmp_path / "weights.bin").exists()
    assert judged().doubts == {}


def test_unknown_files_alone_are_never_verified(tmp_path, judged):
    for number in range(20):
        np.save(tmp_path / f"layer-{number}.npy", np.zeros(2))
    assert len(judged().doubts) == 20


@pytest.mark.parametrize("name", [GRAPH, WEIGHTS])
def test_a_damaged_file_is_in_doubt(tmp_path, judged, name):
    (tmp_path / name).write_bytes(b"\xff" * 40)
    assert "cannot" in judged().doubts[name]
