"""The table's convolutional networks. Both have BatchNorm."""

from __future__ import annotations

from copy import deepcopy
from functools import cache
from itertools import product

import torch
from safetensors.torch import load_file
from torch import Tensor, nn
from torch.nn import functional

from hetertrain_bench.fashion import NUM_LABELS
from hetertrain_bench.pretrained.resnet import ResNet18, weights_file

STREET_CLASSES = 11


class Segmenter(nn.Module):
    """Maps frames of shape ``(N, 3, H, W)`` to logits of shape ``(N, STREET_CLASSES, H, W)``."""

    def __init__(self) -> None:
        super().__init__()
        self.fine = _layer(3, 12, stride=2)
        self.coarse = nn.Sequential(
            _layer(12, 24, stride=2), _layer(24, 32, stride=2), _layer(32, 32, dilation=2)
        )
        self.head = nn.Conv2d(12 + 32, STREET_CLASSES, 1)

    def forward(self, frames: Tensor) -> Tensor:
        """Classify each pixel from its fine and its coarse features."""
        fine = self.fine(frames)
        logits = self.head(torch.cat([fine, _enlarged(self.coarse(fine), fine)], 1))
        return _enlarged(logits, frames)


def _layer(inputs: int, outputs: int, *, stride: int = 1, dilation: int = 1) -> nn.Module:
    convolution = nn.Conv2d(inputs, outputs, 3, stride, dilation, dilation, bias=False)
    return nn.Sequential(convolution, nn.BatchNorm2d(outputs), nn.ReLU())


def _enlarged(features: Tensor, like: Tensor) -> Tensor:
    """Interpolate bilinearly as two products of matrices, which is faster on a processor."""
    sides = zip(features.shape[2:], like.shape[2:], strict=True)
    rows, columns = (_interpolation(before, after, features.device) for before, after in sides)
    return rows.T @ (features @ columns)


@cache
@torch.inference_mode(mode=False)
def _interpolation(before: int, after: int, device: torch.device) -> Tensor:
    return functional.interpolate(torch.eye(before)[None], after, mode="linear")[0].to(device)


class FewPixelConvolution(nn.Module):
    """Computes what a convolution of 3 by 3 does on a few pixels, without the products with its
    padding. It has no weights for taps that only ever meet padding.
    """

    def __init__(self, convolution: nn.Conv2d, side: int) -> None:
        """``side`` is the height and the width of the input, in pixels."""
        super().__init__()
        centres = range(0, side, convolution.stride[0])
        first = 1 if len(centres) == 1 else 0
        taps = convolution.weight.detach()[:, :, first : side + 1, first : side + 1]
        self.weight = nn.Parameter(taps.permute(0, 2, 3, 1).contiguous())
        spans = [(at, max(at - 1, 0), min(at + 2, side)) for at in centres]
        self._windows = [
            (slice(low, high), slice(low - at + 1 - first, high - at + 1 - first))
            for at, low, high in spans
        ]
        """For each row or column of the output, the pixels that it reads and their taps."""

    def forward(self, features: Tensor) -> Tensor:
        """Map ``(N, inputs, side, side)`` to the convolution's output."""
        pixels, side = features.permute(0, 2, 3, 1), len(self._windows)
        outputs = [
            functional.linear(pixels[:, y, x].flatten(1), self.weight[:, down, across].flatten(1))
            for (y, down), (x, across) in product(self._windows, repeat=2)
        ]
        return torch.unflatten(torch.stack(outputs, 1), 1, (side, side)).permute(0, 3, 1, 2)


def for_small_images(network: ResNet18) -> ResNet18:
    """Change a network so that it computes the same on 32 by 32 pixels in half the time."""
    for layer, side in ((network.layer3, 2), (network.layer4, 1)):
        for block in layer:
            for name in ("conv1", "conv2"):
                whole = getattr(block, name)
                setattr(block, name, FewPixelConvolution(whole, side * whole.stride[0]))
    return network


def pretrained_resnet() -> nn.Module:
    """Return ResNet-18 for images of 32 by 32 pixels, with a new last layer."""
    network = deepcopy(_pretrained())
    network.fc = nn.Linear(network.fc.in_features, NUM_LABELS)
    return network


@cache
@torch.random.fork_rng(devices=[])  # The first network must get the same last layer as later ones.
def _pretrained() -> ResNet18:
    network = ResNet18()
    network.load_state_dict(load_file(weights_file()) | network.fc.state_dict(prefix="fc."))
    return for_small_images(network)
