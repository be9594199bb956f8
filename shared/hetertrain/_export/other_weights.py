"""Gives a model and its graph the same other weights, with which a detector finds objects.

The cloud has no frames, and generated inputs show no objects. Two empty lists are equal whatever
the graph does with its boxes, so they verify nothing. Other weights leave the graph's operators as
they are, and let values pass through all of them.
"""

from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from copy import deepcopy
from pathlib import Path
from typing import Any

import onnx_ir as ir
import torch
from torch import nn

from hetertrain._export.inputs import COMPILED

BIAS_NOISES = (0.0, 0.5, 2.0, 2.0, 4.0, 4.0)
"""The deviation of the noise on a model's biases in each attempt. A detector's begin near -4.6."""


def with_other_weights(
    model: nn.Module, path: Path, run: Callable[[nn.Module], object], folder: Path
) -> Iterator[tuple[nn.Module, Path]]:
    """Yield copies of a model, each with a graph in ``folder`` that has the same weights.

    ``run`` calls a model on an input that varies. Only tensors that the graph has under their own
    names are changed.
    """
    generator, other = torch.Generator().manual_seed(0), deepcopy(model)
    graph = ir.external_data.load_to_model(ir.load(path))
    tensors = _shared_tensors(other, graph.graph.initializers)
    first = {name: each.clone() for name, each in tensors.items()}
    layers = [each for each in other.modules() if getattr(each, "running_var", None) is not None]
    changeable = {id(each) for each in tensors.values()}
    # Noise before a normalisation would only drown the signal, so that scores are tied again.
    normalising = {id(each) for layer in layers for each in layer.parameters()}
    for noise in BIAS_NOISES:
        with torch.no_grad(), ExitStack() as hooks:
            for name, tensor in tensors.items():
                is_bias = name.endswith("bias") and id(tensor) not in normalising
                drawn = torch.randn(tensor.shape, generator=generator) if is_bias else 0.0
                tensor.copy_(first[name] + noise * drawn)
            for layer in layers:
                if {id(layer.running_mean), id(layer.running_var)} <= changeable:
                    hooks.enter_context(layer.register_forward_pre_hook(_normalise))
            run(other)
        for name, tensor in tensors.items():
            value = graph.graph.initializers[name]
            value.const_value = ir.tensor(tensor.detach().numpy().copy(), name=name)
        ir.save(graph, folder / path.name, external_data="weights")
        yield other, folder / path.name


def _shared_tensors(model: nn.Module, initializers: Any) -> dict[str, torch.Tensor]:
    """Return the model's biases and statistics that the graph has, by their names there."""
    by_values = defaultdict[bytes, list[tuple[str, torch.Tensor]]](list)
    for name, tensor in model.state_dict(keep_vars=True).items():
        if isinstance(tensor, torch.Tensor) and tensor.dtype == torch.float32 and tensor.dim() == 1:
            # A model that stands in for a file has the real one as its submodule.
            names = (name := name.replace(COMPILED, ""), name.partition(".")[2])
            known = next((each for each in names if each in initializers), "")
            by_values[tensor.detach().numpy().tobytes()].append((known, tensor))
    # An exporter may have merged equal tensors into one.
    return {n: t for equal in by_values.values() if all(n for n, _ in equal) for n, t in equal}


def _normalise(layer: Any, inputs: tuple[torch.Tensor, ...]) -> None:
    """Keep the signal of an untrained network from fading from layer to layer."""
    layer.running_mean.fill_(inputs[0].mean())
    layer.running_var.fill_(inputs[0].var(correction=0))
