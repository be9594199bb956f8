"""Reads the inputs and outputs of an export, and checks a task's names against them."""

from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

from hetertrain._export import GRAPH
from hetertrain_core.base.errors import TaskError
from hetertrain_core.releases.interface import shape_text

if TYPE_CHECKING:
    from torch import nn

    from hetertrain._task.names import Names

Signature = dict[str, list[dict[str, Any]]]
"""The ``inputs`` and ``outputs`` of ``releases.interface``."""
_DTYPES = {"float": "float32", "double": "float64"}
_BOX_VALUES = (4, 5)
"""A one-stage detector puts a box, and perhaps its confidence, before each row's class scores."""


def main_graph(names: Sequence[str]) -> str:
    """Return which of a release's files its interface describes; empty if none does."""
    graphs = [name for name in names if name.endswith(".onnx")]
    return GRAPH if GRAPH in graphs else graphs[0] if len(graphs) == 1 else ""


def read_signature(graph: Path) -> Signature:
    """Return what an ONNX file declares, or nothing if it cannot be parsed here."""
    try:
        import onnx

        parsed = onnx.load(graph, "protobuf", load_external_data=False).graph
    except Exception:  # protobuf's errors have no common base, and the file is judged elsewhere.
        return {}

    def described(value: onnx.ValueInfoProto) -> dict[str, Any]:
        tensor, kind = value.type.tensor_type, str(value.type.WhichOneof("value"))
        dtype = onnx.TensorProto.DataType.Name(tensor.elem_type).lower()
        dtype = _DTYPES.get(dtype, dtype) if kind == "tensor_type" else kind.removesuffix("_type")
        shape = [axis.dim_value if axis.dim_value > 0 else None for axis in tensor.shape.dim]
        return {"name": value.name, "dtype": dtype, "shape": shape}

    weights = {each.name for each in parsed.initializer}
    inputs = [described(each) for each in parsed.input if each.name not in weights]
    return {"inputs": inputs, "outputs": list(map(described, parsed.output))}


def folder_signature(folder: Path) -> Signature:
    """Return the signature of an export's main graph, or nothing if it has none."""
    name = main_graph([path.name for path in folder.iterdir()])
    return read_signature(folder / name) if name else {}


def model_signature(model: nn.Module, inputs: Any) -> Signature:
    """Return the tensors of a model's call on a task's ``inputs``, or nothing if that fails."""
    import torch

    from hetertrain._export.check import outputs_for
    from hetertrain._export.inputs import Example

    def described(tensor: torch.Tensor) -> dict[str, Any]:
        return {"dtype": str(tensor.dtype), "shape": [None, *tensor.shape[1:]]}

    with suppress(TaskError):
        example = Example.of(model, inputs)
        outputs = filter(torch.is_tensor, outputs_for(model.eval(), example))
        return {"inputs": [*map(described, example.tensors)], "outputs": [*map(described, outputs)]}
    return {}


def check_names(names: Names, signature: Signature) -> None:
    """Refuse signals or classes whose number no reading of the tensors can explain.

    Raises:
        TaskError: there are too many or too few.
    """
    inputs, outputs = signature.get("inputs"), signature.get("outputs")
    if names.signals and inputs and not _can_hold_signals(inputs, len(names.signals)):
        attribute, num, verb, tensors = "input_signals", len(names.signals), "takes", inputs
    elif names.classes and outputs and not _can_hold_classes(outputs, len(names.classes)):
        attribute, num, verb, tensors = "output_classes", len(names.classes), "returns", outputs
    else:
        return
    shapes = ", ".join(shape_text(each["shape"]) for each in tensors[:4])
    raise TaskError(
        f"{attribute} has {num} name{'s' * (num != 1)}, but the model {verb} {shapes}: give one "
        "name for each position on its axis"
    ).data_free()


def _sizes(tensor: dict[str, Any]) -> list[int]:
    """Return the fixed lengths of a tensor's axes. The first may be the batch's, or may not."""
    return [size for size in tensor["shape"] if size is not None]


def _can_hold_signals(inputs: Sequence[dict[str, Any]], num: int) -> bool:
    if any(num in _sizes(each) for each in inputs) or not all(map(_sizes, inputs)):
        return True
    if len(inputs) > 1:  # The signals may be spread over the inputs in any way.
        return True
    shape = inputs[0]["shape"]
    return len(shape) == 2 and bool(shape[1]) and shape[1] % num == 0  # A flattened window.


def _can_hold_classes(outputs: Sequence[dict[str, Any]], num: int) -> bool:
    if any(num in _sizes(each) or "float" not in each["dtype"] for each in outputs):
        return True  # An integer output may be a class's index.
    shape = outputs[0]["shape"][1:]
    is_binary = num == 2 and 1 in shape
    has_boxes = len(shape) == 2 and any(num + more in shape for more in _BOX_VALUES)
    return is_binary or has_boxes or not any(shape)
