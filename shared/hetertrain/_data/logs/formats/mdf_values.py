"""Turns the raw samples of an MDF channel into values. A label means what it does in a DBC file."""

from typing import Any, NamedTuple

import numpy as np

from hetertrain._data.logs.log import Samples
from hetertrain._data.signals.validity import is_invalid_choice

_TABLE_TYPES = {b"##CC": (7, 8), b"CC": (11, 12)}
"""The conversions from a value and from a range to a text, in MDF 4 and in earlier versions."""
_CHANNEL_HAS_LIMITS, _CONVERSION_HAS_RANGE = 1 << 4, 1 << 1


class _Entry(NamedTuple):
    low: float
    high: float
    target: Any
    """A label as ``str``, or the conversion of the values from ``low`` to ``high``."""


def unit_of(channel: Any) -> str:
    """Return a channel's unit, which may be stated by a conversion within its value table."""
    nested = (getattr(channel.conversion, "referenced_blocks", None) or {}).values()
    units = (getattr(each, "unit", "") for each in (channel, channel.conversion, *nested))
    return next(filter(None, units), "")


def choices_of(channel: Any) -> dict[int, str]:
    """Return the labels of single raw values."""
    entries = _entries(channel.conversion)
    return {int(low): text for low, high, text in entries if low == high and isinstance(text, str)}


def values_of(channel: Any, samples: Any) -> Samples:
    """Scale the raw samples in an ``asammdf.Signal``; invalid ones become NaN."""
    values = _converted(samples.samples, channel.conversion, channel)
    is_invalid = samples.invalidation_bits
    return values if is_invalid is None else np.where(np.asarray(is_invalid), np.nan, values)


def _entries(conversion: Any) -> list[_Entry]:
    if conversion is None or conversion.conversion_type not in _TABLE_TYPES[conversion.id]:
        return []
    entries: list[_Entry] = []
    while True:
        names = (f"{each}_{len(entries)}" for each in ("val", "param_val", "lower", "upper"))
        if not (bounds := [conversion[name] for name in names if hasattr(conversion, name)]):
            return entries
        key = f"text_{len(entries)}"
        target = (conversion.referenced_blocks or {}).get(key, getattr(conversion, key, b"")) or b""
        if isinstance(target, bytes):
            target = target.rstrip(b"\0").decode(errors="replace")
        entries.append(_Entry(bounds[0], bounds[-1], target))


def _converted(raw: Any, conversion: Any, channel: Any) -> Samples:
    if entries := _entries(conversion):
        default = (conversion.referenced_blocks or {}).get("default_addr")
        distinct, places = np.unique(raw, return_inverse=True)
        scale = default if hasattr(default, "convert") else None
        return _looked_up(distinct, entries, scale, channel)[places]
    if conversion:
        blocks = (getattr(conversion, "referenced_blocks", None) or {}).values()
        if not blocks or not all(isinstance(each, bytes | None) for each in blocks):
            raw = conversion.convert(raw, as_object=bool(blocks))
    if raw.dtype.kind not in "biuf":
        raw = [np.nan if isinstance(each, bytes | str) else each for each in raw]
    return np.asarray(raw, np.float64)


def _looked_up(raw: Any, entries: list[_Entry], default: Any, channel: Any) -> Samples:
    """Apply a value table. A labelled value is scaled like its neighbours, unless it is invalid."""
    scaled = [each for each in entries if not isinstance(each.target, str)]
    is_partial = bool(scaled) and default is None
    values = np.full(len(raw), np.nan) if is_partial else _converted(raw, default, channel).copy()
    limits, unit = _limits(channel), unit_of(channel)
    for low, high, target in reversed(entries):
        includes_high = low == high or raw.dtype.kind != "f"
        rows = np.flatnonzero((raw >= low) & (raw <= high if includes_high else raw < high))
        if not len(rows):
            continue
        if not isinstance(target, str):
            values[rows] = _converted(raw[rows], target, channel)
            continue
        # Without a default, the next range gives the scale. Codes above all ranges have none.
        above = min((e for e in scaled if e.high >= low), key=lambda e: e.low, default=None)
        scale = above.target if is_partial and above else default
        found = _converted(raw[rows], scale, channel)
        is_invalid = is_invalid_choice(
            target,
            is_in_range=bool(limits[0] <= found[0] <= limits[1]) if limits else None,
            is_measurement=bool(unit or getattr(scale, "a", 1) != 1 or (found != raw[rows]).any()),
        )
        values[rows] = np.nan if is_invalid or (is_partial and not above) else found
    return values


def _limits(channel: Any) -> tuple[float, float] | None:
    """Return the range of physical values that a channel states, widened by a rounding error."""
    conversion, low, high = channel.conversion, 0.0, 0.0
    if getattr(channel, "flags", 0) & _CHANNEL_HAS_LIMITS:
        low, high = channel.lower_limit, channel.upper_limit
    elif getattr(conversion, "flags", 0) & _CONVERSION_HAS_RANGE:
        low, high = conversion.min_phy_value, conversion.max_phy_value
    margin = (high - low) * 1e-12
    return (low - margin, high + margin) if low < high else None
