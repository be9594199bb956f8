"""Warns of signals whose changes are too small for the float32 rows of a trip."""

from collections.abc import Iterable

import numpy as np

from hetertrain._data.logs.log import Samples

_PROBES = 32
_GAIN_MIN = 16
"""An offset is advised only if it makes the values this many times smaller."""
_NOISE = 1e-8
"""A range below this share of the values is rounding noise around a constant."""
_ERROR_PER_STEP = 1 / 8


def precision_warnings(signals: Iterable[tuple[str, Samples]]) -> list[str]:
    """Return a sentence for each named series of values that needs an offset."""
    return [
        f"{name!r} loses resolution in float32 rows: subtract a typical value with "
        f"offsets={{{name!r}: ...}}."
        for name, values in signals
        if _loses_resolution(values)
    ]


def _loses_resolution(values: Samples) -> bool:
    """Tell whether values lie far from zero, and rounding distorts their usual change."""
    # A few values clear most signals. A receiver without a fix reports zero.
    probes = sorted(
        [v for v in values[:: len(values) // _PROBES + 1].tolist() if 0 < abs(v) < 1e38]
    )
    if not probes:
        return False
    low, high = probes[len(probes) // 10], probes[-1 - len(probes) // 10]
    if (high - low) * _GAIN_MIN > (size := abs(low)):
        return False
    near = values[np.abs(values - low) <= size / _GAIN_MIN]
    if np.ptp(near) < _NOISE * size:
        return False
    steps = np.abs(np.diff(near))
    steps = steps[steps > 16 * np.spacing(size)]
    error = np.abs(near.astype(np.float32) - near).max()
    if not len(steps) or error <= _ERROR_PER_STEP * (usual := np.median(steps)):
        return False
    # A filtered value that settles takes many tiny steps, but covers little of its way in them.
    return bool(steps[steps <= max(usual, error / _ERROR_PER_STEP)].sum() > np.ptp(near) / 100)
