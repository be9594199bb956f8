"""What an update says about its node's batches; docs/reference/protocol/codec.md has the format.

An update's change to the running statistics is no substitute. Gateways sum it up, long turns scale
it, ``momentum`` sets its size, and it cannot show whether the node would obey a decision.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from hetertrain_core.learning.batch_norm.layers import Layer

NO_NEWS = b"\x01"
"""A report begins with this byte. Alone, it only says that the node obeys fixed statistics."""
WHILE_FIXED = b"\x02"
"""A report begins with this byte instead if the node has trained with fixed statistics."""
CHANNELS_MAX = 80_000
"""A report covers at most this many channels."""
EPSILON = 1e-5
"""BatchNorm adds this to a variance by default."""
RATIO_MAX = 4.0
"""One channel counts for at most this much in ``mean_ratio``, even if it is constant in a node."""
_CHANNEL = np.dtype([("mean", "<f4"), ("variance", "<u2")])

Values = NDArray[np.float64]


@dataclass(frozen=True, slots=True)
class LayerInputs:
    """The inputs of one layer on one node. Both arrays have the shape ``(channels,)``."""

    mean: Values
    variance: Values
    noise: float = 0.0
    """The squared standard error of ``mean``, as a ``mean_ratio`` to ``variance``."""
    is_raw: bool = False
    """Whether no trained weight has shaped them. It is sent ``WHILE_FIXED``, in place of noise."""


Report = Mapping[str, LayerInputs | None]
"""By name, the layers that were measured. All are None if the model's own statistics fit them."""


def mean_ratio(squares: Values, variance: Values) -> float:
    """Return the mean over a layer's channels of ``squares`` in units of ``variance``."""
    return float(np.minimum(squares / (variance + EPSILON), RATIO_MAX).sum()) / squares.size


def encode_report(report: Report, layers: Sequence[Layer], *, is_fixed: bool = False) -> bytes:
    """Write a report on some of a model's ``layers``, whose statistics may be fixed."""
    kind = WHILE_FIXED if is_fixed else NO_NEWS
    parts = [kind, np.packbits([each.name in report for each in layers]).tobytes()]
    for layer in layers:
        if found := report.get(layer.name):
            channels = np.empty(layer.channels, _CHANNEL)
            channels["mean"] = found.mean
            channels["variance"] = found.variance.astype(np.float32).view(np.uint32) >> 16
            head = np.array(found.is_raw if is_fixed else found.noise, "<f4")
            parts += [head.tobytes(), channels.tobytes()]
    return b"".join(parts)


def decode_report(content: bytes, layers: Sequence[Layer]) -> Report:
    """Read a report. The result is empty if it has no news, is malformed, or is not finite."""
    start = 1 + (len(layers) + 7) // 8
    if not content.startswith((NO_NEWS, WHILE_FIXED)) or len(content) < start:
        return {}
    flags = np.unpackbits(np.frombuffer(content[1:start], np.uint8))
    named = [layer for layer, flag in zip(layers, flags, strict=False) if flag]
    if len(content) == start:
        return dict.fromkeys(each.name for each in named)
    if len(content) != start + sum(4 + _CHANNEL.itemsize * each.channels for each in named):
        return {}
    report = {}
    for layer in named:
        head = float(np.frombuffer(content, "<f4", 1, start)[0])
        channels = np.frombuffer(content, _CHANNEL, layer.channels, start + 4)
        mean, variance = channels["mean"], (channels["variance"].astype("u4") << 16).view("f4")
        if not (
            np.isfinite(np.stack((mean, variance))).all() and variance.min() >= 0 and head >= 0
        ):
            return {}
        noise, is_raw = (0.0, head > 0) if content.startswith(WHILE_FIXED) else (head, False)
        report[layer.name] = LayerInputs(mean.astype(float), variance.astype(float), noise, is_raw)
        start += 4 + channels.nbytes
    return report
