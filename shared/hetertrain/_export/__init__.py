"""Writes a trained model in forms that run without its task: safetensors, and ONNX.

Weights are in ``model.safetensors`` only: ``model.onnx`` refers to them there, as far as the
exporter left them as they are. So a release is not twice as large. Sources: the ONNX
specification's external data, and the safetensors format.

It may import ``metrics`` and the layers below.
"""

from __future__ import annotations  # `inspect.signature` must work without the late imports.

import os
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from torch import nn

WEIGHTS, GRAPH = "model.safetensors", "model.onnx"
RELATIVE, ABSOLUTE = 1e-3, 1e-4
"""How much outputs may differ: the order of additions is another one."""
GRAPHS, TENSORS = (".onnx", ".ort"), ".safetensors"
QUANTISED: Final = "is quantised"
HALVED: Final = "has 16-bit floats"


def export_model(
    model: nn.Module,
    inputs: Any,
    directory: Path,
    *,
    outputs: Sequence[str] = (),
    dynamic_axes: Mapping[str | int, Mapping[int, str]] | None = None,
    metadata: dict[str, str] | None = None,
) -> None:
    """Write a model as safetensors and, unless ``inputs`` is None, as verified ONNX.

    ``inputs`` is an example batch: a tensor, or a sequence or dict of tensors or of lists of
    tensors. ``outputs`` names the outputs in order. ``dynamic_axes`` maps an input's name or
    position to its free axes other than the first, as in ``{"x": {1: "time"}}``. The weights'
    file records ``metadata``.

    Raises:
        TaskError: the model cannot be exported, or gives other results as ONNX.
    """
    import torch
    from safetensors.torch import save_file

    from hetertrain._export.check import check_inputs
    from hetertrain._export.inputs import COMPILED, Example
    from hetertrain._export.processor import on_processor

    model = getattr(model.eval(), COMPILED.rstrip("."), model)
    # Tied weights have a copy for each name: the format has no other way.
    state = {
        name.replace(COMPILED, ""): tensor.detach().cpu().clone().contiguous()
        for name, tensor in model.state_dict().items()
        if isinstance(tensor, torch.Tensor)
    }
    save_file(state, directory / WEIGHTS, metadata or None)
    del state
    if inputs is None:
        return
    with on_processor(model):
        check_inputs(model, Example.of(model, inputs))  # That needs no ONNX library.
        os.environ.setdefault("ORT_DISABLE_TELEMETRY", "1")  # Read when onnxruntime is imported.
        from hetertrain._export.graph import GraphExport

        export = GraphExport(model, directory / GRAPH, directory / WEIGHTS, (RELATIVE, ABSOLUTE))
        export.write(inputs, outputs, dynamic_axes or {})
