"""Federated dropout (Caldas et al. 2018): a weak vehicle trains a random part of each hidden layer.

The weights are sliced, so a step really computes less; a mask would not. This file needs only
PyTorch, so that it can be copied beside a task.
"""

import torch
from torch import nn


def narrow_forward(layers: nn.Sequential, x: torch.Tensor, share: float, seed: int) -> torch.Tensor:
    """Compute ``layers(x)`` with a share of each hidden layer's units or channels.

    The others get a gradient of zero. Activations are scaled up as in dropout, so the whole model
    needs no correction. ``seed`` chooses the units; ``share`` is in (0, 1].

    Raises:
        ValueError: a layer has tensors, and is no ``Linear`` or ungrouped ``Conv2d``; or ``share``
            is out of range.
    """
    if not 0 < share <= 1:
        raise ValueError(f"share must be above 0 and at most 1, not {share}")
    generator = torch.Generator().manual_seed(seed)
    last = [layer for layer in layers if layer.state_dict()][-1]
    kept, width = None, 0
    for layer in layers:
        if not isinstance(layer, nn.Linear | nn.Conv2d) or getattr(layer, "groups", 1) != 1:
            if layer.state_dict():
                raise ValueError(f"{layer} cannot be sliced: only Linear and ungrouped Conv2d can")
            x = layer(x)
            continue
        tensors: dict[str, torch.Tensor] = dict(layer.named_parameters())
        rows = torch.arange(len(layer.weight))
        if layer is not last:
            rows = torch.randperm(len(rows), generator=generator)[: max(1, int(share * len(rows)))]
            tensors = {name: tensor[rows] for name, tensor in tensors.items()}
        if kept is not None:
            # After a Flatten, each channel has a block of inputs.
            blocks = torch.unflatten(tensors["weight"], 1, (width, -1))
            tensors["weight"] = blocks[:, kept].flatten(1, 2) * (width / len(kept))
        x = torch.func.functional_call(layer, tensors, (x,))
        kept, width = rows, len(layer.weight)
    return x
