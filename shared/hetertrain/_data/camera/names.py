"""Orders and groups camera files by their names. ``logs.name_times`` reads the times in them."""

import re
from collections import defaultdict
from functools import partial

from hetertrain._data.logs.name_times import times_in, without_counters

NO_TIME = (
    "its name has no time: name files by their time, as in 20260921_141320.250 or 1790000000250, "
    "or pass time_of to read_frames"
)
_DECIMAL = re.compile(r"(\d+)(?:\.(\d+))?", re.ASCII)


def time_in(name: str, *, is_image: bool) -> float | None:
    """Return the date or Unix time in a single name, in seconds since 1970, or None."""
    return next((each.times[name] for each in times_in([name], are_images=is_image)), None)


def in_order(names: list[str]) -> list[str]:
    """Sort names by the values of their numbers, so that ``9.jpg`` precedes ``10.jpg``."""
    return sorted(names, key=partial(_DECIMAL.sub, lambda n: f"{n[1]:0>24}{n[2] or 0:0<24}"))


def numbered_series(names: list[str]) -> dict[str, list[str]]:
    """Group names by what one camera's images share, such as ``cam1_*``."""
    stems = [name.rpartition(".")[0] for name in names]
    series, patterns = defaultdict[str, list[str]](list), without_counters(stems, are_timed=False)
    for name, stem in zip(names, stems, strict=True):
        series[patterns[stem]].append(name)
    return series
