"""An exported ONNX file answers as its model does on inputs that were not traced, or is refused."""

from __future__ import annotations

import os
import runpy
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import pytest
import torch
from safetensors.torch import load_file
from torch import nn, randn, zeros
from torch.utils._pytree import tree_leaves

from hetertrain._export import GRAPH, WEIGHTS, export_model
from hetertrain._export.verification import ExportVerification
from hetertrain_core.base.errors import TaskError

pytestmark = pytest.mark.slow

TIME = {1: "time"}


class Unary(nn.Module):
    def __init__(self, function: Callable[..., Any], layer: nn.Module | None = None) -> None:
        super().__init__()
        self.function, self.layer = function, nn.Linear(3, 1) if layer is None else layer

    def forward(self, x: Any) -> Any:
        return self.function(self.layer, x)


class Binary(Unary):
    def forward(self, x: Any, y: Any) -> Any:
        return self.function(self.layer, x, y)


class Estimate(NamedTuple):
    mean: torch.Tensor
    spread: torch.Tensor


@pytest.fixture(autouse=True)
def _seed() -> None:
    torch.manual_seed(0)


def attention() -> nn.Module:
    return nn.TransformerEncoderLayer(4, 2, 8, batch_first=True)


def session(folder: Path) -> Any:
    import onnxruntime

    return onnxruntime.InferenceSession(folder / GRAPH)


def assert_answers(folder: Path, expected: Any, **inputs: torch.Tensor) -> None:
    found = session(folder).run(None, {name: each.numpy() for name, each in inputs.items()})
    for ours, theirs in zip(tree_leaves(expected), found, strict=True):
        np.testing.assert_allclose(theirs, ours.detach(), rtol=1e-2, atol=1e-3, equal_nan=False)


MODELS = {
    "gru": lambda: Unary(lambda f, x: f(x)[0][:, -1], nn.GRU(4, 2, batch_first=True)),
    "lstm": lambda: Unary(lambda f, x: f(x)[0], nn.LSTM(4, 2, batch_first=True)),
    "time first": lambda: Unary(lambda f, x: f(x)[0], nn.LSTM(4, 2)),
    "attention": lambda: Unary(lambda f, x: f(x), attention()),
    "len": lambda: Unary(lambda f, x: f(x.view(len(x), -1)), nn.Linear(12, 1)),
    "squeeze": lambda: Unary(lambda f, x: f(x[:, 0, :3]).squeeze()),
    "nan for zeros": lambda: Unary(lambda _, x: x / x.norm(dim=1, keepdim=True)),
    "logarithm": lambda: Unary(lambda _, x: x.log()),
}
SEQUENCES = ("gru", "lstm", "attention")
"""The test of a declared length also takes these from one row of zeros to a batch."""


@pytest.mark.parametrize(
    "name",
    [
        pytest.param(n, marks=pytest.mark.soak) if n in (*SEQUENCES, "logarithm") else n
        for n in MODELS
    ],
)
def test_one_row_of_zeros_gives_a_file_for_any_batch(name: str, tmp_path: Path) -> None:
    model, x = MODELS[name](), torch.rand(7, 3, 4)
    export_model(model, zeros(1, 3, 4), tmp_path)
    assert_answers(tmp_path, model(x), x=x)


@pytest.mark.variations
@pytest.mark.parametrize("name", SEQUENCES)
def test_a_declared_sequence_length_is_free(name: str, tmp_path: Path) -> None:
    model, x = MODELS[name](), randn(5, 9, 4)
    export_model(model, zeros(1, 3, 4), tmp_path, dynamic_axes={"x": TIME})
    assert_answers(tmp_path, model(x), x=x)
    assert session(tmp_path).get_inputs()[0].shape == ["batch", "time", 4]
    assert 3 not in session(tmp_path).get_outputs()[0].shape


def test_a_gru_over_one_signal_takes_a_batch(tmp_path: Path) -> None:
    layers = nn.ModuleList([nn.GRU(1, 2, batch_first=True), nn.Linear(2, 1)])
    model = Unary(lambda f, x: f[1](f[0](x[..., None] / 2)[0][:, -1])[:, 0], layers)
    x = randn(5, 3)
    export_model(model, zeros(1, 3), tmp_path)
    assert_answers(tmp_path, model(x), x=x)


def test_one_tensor_given_twice_makes_two_inputs(tmp_path: Path) -> None:
    model, x, y = Binary(lambda f, x, y: f(x) - f(y)), randn(5, 3), randn(5, 3)
    export_model(model, (zeros(2, 3),) * 2, tmp_path)
    assert_answers(tmp_path, model(x, y), x=x, y=y)


def test_tokens_and_a_mask_are_passed_by_name(tmp_path: Path) -> None:
    layers = nn.ModuleList([nn.Embedding(5, 4), attention()])
    model = Binary(lambda f, x, y: f[1](f[0](x), src_key_padding_mask=y), layers)
    inputs = {"y": zeros(1, 3).bool(), "x": zeros(1, 3).long()}
    export_model(model, inputs, tmp_path, dynamic_axes={"x": TIME, "y": TIME})
    x, y = torch.randint(5, (3, 7)), torch.arange(7).repeat(3, 1) > 4
    assert_answers(tmp_path, model(x, y), x=x, y=y)


def test_an_example_may_consist_of_padding(tmp_path: Path) -> None:
    layers = nn.ModuleList([nn.Embedding(5, 4), attention()])
    model = Unary(lambda f, x: f[1](f[0](x), src_key_padding_mask=x == 0), layers)
    export_model(model, zeros(2, 3).long(), tmp_path)
    x = torch.tensor([[4, 2, 0]])
    assert_answers(tmp_path, model(x), x=x)


def test_a_model_may_take_the_dict_itself(tmp_path: Path) -> None:
    model = Unary(lambda f, x: f(x["Speed"]) - x["linear"])
    inputs = {"linear": randn(2, 1), "Speed": randn(2, 3)}
    export_model(model, inputs, tmp_path)
    assert_answers(tmp_path, model(inputs), **inputs)


class AnyKeywords(nn.Linear):
    def forward(self, **inputs):
        return super().forward(inputs["speed"]) * inputs["mask"]


class FurtherKeywords(nn.Linear):
    def forward(self, speed, **others):
        return super().forward(speed) * others["mask"]


@pytest.mark.parametrize("kind", [AnyKeywords, FurtherKeywords])
def test_a_model_may_collect_its_keywords(kind: type, tmp_path: Path) -> None:
    export_model(model := kind(3, 1), {"mask": randn(2, 1), "speed": randn(2, 3)}, tmp_path)
    inputs = {"mask": randn(5, 1), "speed": randn(5, 3)}
    assert_answers(tmp_path, model(**inputs), **inputs)


@pytest.mark.parametrize(("axes", "rows"), [(None, 1), ({1: {1: "batch"}}, 5)])
def test_a_recurrent_state_has_its_batch_second(axes: Any, rows: int, tmp_path: Path) -> None:
    model = Binary(lambda f, x, y: f(x, y), nn.GRU(3, 2, batch_first=True))
    export_model(model, (zeros(1, 2, 3), zeros(1, 1, 2)), tmp_path, dynamic_axes=axes)
    x, y = randn(rows, 2, 3), randn(1, rows, 2)
    assert_answers(tmp_path, model(x, y), x=x, y=y)


def test_a_model_that_loops_over_rows_declares_a_batch_of_one(tmp_path: Path) -> None:
    model = Unary(lambda f, x: torch.stack([f(x[i]) for i in range(len(x))]))
    export_model(model, zeros(1, 3), tmp_path)
    assert session(tmp_path).get_inputs()[0].shape == [1, 3]


@pytest.mark.parametrize(
    ("function", "given", "expected"),
    [
        (lambda f, x: (f(x),) * 2, (), ["output_0", "output_1"]),
        (lambda f, x: {"linear": f(x).exp(), "x": -x}, (), ["linear", "output_x"]),
        (lambda f, x: Estimate(f(x), x.mean(1)), (), ["mean", "spread"]),
        (lambda f, x: f(x), ("fuel",), ["fuel"]),
    ],
)
def test_outputs_are_named(function: Any, given: Any, expected: list[str], tmp_path: Path) -> None:
    model, x = Unary(function), randn(5, 3)
    export_model(model, zeros(2, 3), tmp_path, outputs=given)
    assert [each.name for each in session(tmp_path).get_outputs()] == expected
    assert_answers(tmp_path, model(x), x=x)


@pytest.mark.variations
@pytest.mark.parametrize(
    ("function", "dtype", "reason"),
    [
        (lambda _, x: x * (2 + torch.compiler.is_exporting()), torch.float32, "differs"),
        (lambda _, x: x * (2 + torch.compiler.is_exporting()), torch.int64, "differs"),
        (lambda _, x: x + (1 if x.shape[0] > 3 else 2), torch.float32, "differs"),
        (lambda _, x: x * torch.nan, torch.float32, "NaN for every input"),
        (lambda f, x: f(x), torch.bfloat16, r"model\.float\(\)"),
    ],
)
def test_an_unverified_file_is_refused_and_removed(
    function: Any, dtype: torch.dtype, reason: str, tmp_path: Path
) -> None:
    model = Unary(function).to(dtype if dtype.is_floating_point else torch.float32)
    with pytest.raises(TaskError, match=reason):
        export_model(model, zeros(2, 3, dtype=dtype), tmp_path)
    assert not (tmp_path / GRAPH).exists()


def test_operators_are_right_on_large_values_and_zeros(tmp_path: Path) -> None:
    model = Binary(
        lambda _, x, y: (
            nn.functional.logsigmoid(x),
            torch.atan2(x, y),
            torch.logaddexp(x, y),
            torch.logaddexp2(x, y),
            (x.abs() + 1e-8).log(),
        )
    )
    export_model(model, (torch.ones(2), torch.ones(2)), tmp_path)
    values = torch.tensor([-300, -30, -1, -0.0, 0.0, 1, 300])
    x, y = torch.cartesian_prod(values, values).T.contiguous()
    assert_answers(tmp_path, model(x, y), x=x, y=y)


@pytest.mark.parametrize(
    ("is_wrong", "kind"),
    [
        (lambda x: x < -1000, "large values"),
        (lambda x: (x[:, :1] == 0) & (x[:, 1:2] < 0), "single zeros"),
        (lambda x: x == 42, "real inputs"),
    ],
)
def test_a_file_that_is_right_only_near_the_example_is_refused(
    is_wrong: Any, kind: str, tmp_path: Path
) -> None:
    model = Unary(lambda _, x: is_wrong(x) * float(torch.compiler.is_exporting()))
    # A call may have other lengths than the file, further arguments, or no fitting one.
    calls = [((), {}), ((), {"x": torch.full((5, 7), 42), "labels": None})]
    reason = f"{kind}.*output 'output'.*clamp the inputs"
    with ExportVerification(calls).applied(), pytest.raises(TaskError, match=reason):
        export_model(model, torch.ones(2, 3), tmp_path)
    assert not (tmp_path / GRAPH).exists()


def test_rounding_errors_of_large_values_are_no_difference(tmp_path: Path) -> None:
    odometer = 41000 + torch.rand(64, 8)
    with ExportVerification([((odometer,), {})]).applied():
        export_model(nn.LayerNorm(8), zeros(2, 8), tmp_path)


def test_an_argument_may_be_a_list_of_images(tmp_path: Path) -> None:
    model = Unary(lambda f, x: [{"scores": f(each).flatten()} for each in x], nn.Conv2d(1, 1, 3))
    with pytest.raises(TaskError, match=r"return \(\[tensor\],\)"):
        export_model(model, [zeros(1, 4, 4)], tmp_path)
    with ExportVerification([(([randn(1, 6, 4), randn(1, 5, 4)],), {})]).applied():
        export_model(model, ([zeros(1, 4, 4)],), tmp_path, dynamic_axes={"x_0": {1: "height"}})
    image = randn(1, 9, 4)
    assert_answers(tmp_path, model([image]), x_0=image)


BRANCHING = """import torch
class Net(torch.nn.Linear):
    def forward(self, x):
        confidential = super().forward(x)
        return torch.cond(x.sum() > 0, lambda y: y.sin(), lambda y: y.cos(), (confidential,))
"""


def test_equal_models_give_equal_files_without_their_source(tmp_path: Path) -> None:
    files = set()
    for folder in (tmp_path / "first", tmp_path / "second"):
        folder.mkdir()
        (source := folder / "task.py").write_text(BRANCHING)
        torch.manual_seed(0)
        export_model(runpy.run_path(str(source))["Net"](3, 1), zeros(2, 3), folder)
        files.add((folder / GRAPH).read_bytes())
    (content,) = files
    assert not [text for text in (b"confidential", b".py", b"pkg.") if text in content]


@pytest.mark.parametrize(
    ("arguments", "reason"),
    [
        ({"inputs": np.zeros((2, 3))}, "of type ndarray"),
        ({"inputs": zeros(2, 4)}, "fails on inputs"),
        ({"outputs": ("a", "b")}, "returns 1 tensor"),
        ({"outputs": ("input",)}, "no other output or input"),
        ({"dynamic_axes": {"x": TIME}}, "the inputs are input"),
        ({"dynamic_axes": {0: {2: "time"}}}, "2 axes"),
        ({"dynamic_axes": {0: TIME}}, "cannot be free"),
    ],
)
def test_a_wrong_declaration_is_named(arguments: Any, reason: str, tmp_path: Path) -> None:
    with pytest.raises(TaskError, match=reason):
        export_model(nn.Linear(3, 1), directory=tmp_path, **{"inputs": zeros(2, 3)} | arguments)


def test_opset_and_ir_version_do_not_follow_the_exporters_defaults(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    import onnx

    export = torch.onnx.export

    def with_other_defaults(*arguments: Any, **options: Any) -> Any:
        program = export(*arguments, **{"opset_version": 21} | options)
        program.model.ir_version = 11
        return program

    monkeypatch.setattr(torch.onnx, "export", with_other_defaults)
    export_model(nn.Linear(4, 1), zeros(1, 4), tmp_path)

    written = onnx.load(tmp_path / GRAPH)
    assert (written.ir_version, [each.version for each in written.opset_import]) == (10, [20])


def test_a_compiled_model_has_plain_names(tmp_path: Path) -> None:
    layer, x = nn.Linear(3, 1), randn(5, 3)
    model = torch.compile(nn.Sequential(torch.compile(layer, backend="eager")), backend="eager")
    export_model(model, zeros(1, 3), tmp_path)
    assert set(load_file(tmp_path / WEIGHTS)) == {"0.weight", "0.bias"}
    assert_answers(tmp_path, layer(x), input=x)


def test_float16_is_compared_at_its_own_precision(tmp_path: Path) -> None:
    model = nn.Sequential(nn.Linear(3, 64), nn.Tanh(), nn.Linear(64, 32)).half()
    x = randn(5, 3).half()
    export_model(model, zeros(1, 3).half(), tmp_path)
    assert_answers(tmp_path, model(x), input=x)


def test_telemetry_is_switched_off(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("ORT_DISABLE_TELEMETRY", raising=False)
    export_model(nn.Linear(3, 1), zeros(2, 3), tmp_path)
    assert os.environ["ORT_DISABLE_TELEMETRY"] == "1"
