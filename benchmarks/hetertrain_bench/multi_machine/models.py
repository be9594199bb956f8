"""The benchmark's models as chains of layers, each with a batch of made data.

``hetertrain multi-machine plan hetertrain_bench.multi_machine.models:resnet18`` plans for one.
"""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor, nn

Parts = tuple[nn.Sequential, list[nn.Module], Any, tuple[Tensor, Tensor]]
"""The first arguments of ``hetertrain.site.pipeline``."""
IMAGES, PIXELS = 32, 96
CLASSES = 10
HEAD_WIDTH = 64


def resnet18() -> Parts:
    """Return ResNet-18 in ten layers: the stem, eight blocks and the head."""
    torch.manual_seed(0)
    widths = (64, 64, 64, 128, 128, 256, 256, 512, 512)
    model = nn.Sequential(
        nn.Sequential(_convolution(3, 64, 7, 2), nn.ReLU(inplace=True), nn.MaxPool2d(3, 2, 1)),
        *map(_Residual, widths, widths[1:], strict=False),
        nn.Sequential(nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(512, CLASSES)),
    )
    batch = torch.randn(IMAGES, 3, PIXELS, PIXELS), torch.randint(CLASSES, (IMAGES,))
    return model, list(model), cross_entropy, batch


def transformer(
    blocks: int = 8, width: int = 256, words: int = 4096, tokens: int = 64, examples: int = 16
) -> Parts:
    """Return a causal language model whose head is tied to its embedding. Its text counts up."""
    torch.manual_seed(0)
    embedding, head = nn.Embedding(words, width), nn.Linear(width, words, bias=False)
    embedding.weight = head.weight
    model = nn.Sequential(
        embedding,
        *(_Causal(width) for _ in range(blocks)),
        nn.Sequential(nn.LayerNorm(width), head),
    )
    text = torch.arange(examples * (tokens + 1), device="cpu").view(examples, -1) % words
    return model, list(model), cross_entropy, (text[:, :-1], text[:, 1:])


def cross_entropy(logits: Tensor, targets: Tensor) -> Tensor:
    """Return the mean over images or tokens."""
    return nn.functional.cross_entropy(logits.flatten(0, -2), targets.flatten())


def _convolution(inputs: int, outputs: int, size: int, stride: int) -> nn.Module:
    convolution = nn.Conv2d(inputs, outputs, size, stride, size // 2, bias=False)
    return nn.Sequential(convolution, nn.BatchNorm2d(outputs))


class _Residual(nn.Module):
    def __init__(self, inputs: int, outputs: int) -> None:
        super().__init__()
        stride = outputs // inputs
        self.main = nn.Sequential(
            _convolution(inputs, outputs, 3, stride),
            nn.ReLU(inplace=True),
            _convolution(outputs, outputs, 3, 1),
        )
        self.shortcut = _convolution(inputs, outputs, 1, stride) if stride > 1 else nn.Identity()

    def forward(self, x: Tensor) -> Tensor:
        return torch.relu(self.main(x) + self.shortcut(x))


class _Causal(nn.Module):
    def __init__(self, width: int) -> None:
        super().__init__()
        self.attend = nn.Sequential(nn.LayerNorm(width), nn.Linear(width, 3 * width))
        self.project = nn.Linear(width, width)
        self.feed = nn.Sequential(
            nn.LayerNorm(width), nn.Linear(width, 4 * width), nn.GELU(), nn.Linear(4 * width, width)
        )

    def forward(self, x: Tensor) -> Tensor:
        query, key, value = self.attend(x).unflatten(2, (3, -1, HEAD_WIDTH)).permute(2, 0, 3, 1, 4)
        heads = nn.functional.scaled_dot_product_attention(query, key, value, is_causal=True)
        x = x + self.project(heads.transpose(1, 2).flatten(2))
        return torch.add(x, self.feed(x))
