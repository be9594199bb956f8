"""Orders and groups camera files by their names. ``logs.name_times`` reads the times in them."""

from __future__ import annotations

import re
from collections import defaultdict

from hetertrain.logs.name_times import times_in

NO_TIME = (
    "its name has no time: name files by their time, as in 20260921_141320.250 or 1790000000250, "
    "or pass time_of to read_frames"
)
_NUMBER = re.compile(r"\d+", re.ASCII)
_CAMERAS_MAX = 8
"""A number with more values than this is no camera's."""


def time_in(name: str, *, is_image: bool) -> float | None:
    """Return the date or Unix time in a single name, in seconds since 1970, or None."""
    return next((each.times[name] for each in times_in([name], are_images=is_image)), None)


def in_order(names: list[str]) -> list[str]:
    """Sort names by the values of their numbers, so that ``9.jpg`` precedes ``10.jpg``."""
    return sorted(names, key=lambda name: _NUMBER.sub(lambda number: number[0].zfill(24), name))


def numbered_series(names: list[str]) -> dict[str, list[str]]:
    """Group names by what one camera's images share, such as ``cam1_*``."""
    shapes = defaultdict[tuple[str, ...], list[str]](list)
    for name in names:
        shapes[tuple(_NUMBER.split(name.rpartition(".")[0]))].append(name)
    series = defaultdict[str, list[str]](list)
    for (first, *texts), own in shapes.items():
        rows = [_NUMBER.findall(name) for name in own]
        counts = [len(set(column)) for column in zip(*rows, strict=True)]
        are_kept = [count < max(counts) and count <= _CAMERAS_MAX for count in counts]
        for name, numbers in zip(own, rows, strict=True):
            parts = zip(numbers, are_kept, texts, strict=True)
            rest = ((n if is_kept and len(n) < 3 else "*") + text for n, is_kept, text in parts)
            series[first + "".join(rest)].append(name)
    return series
