"""Reads the times in file names. A date without a time zone is in UTC.

One name can have several readings, so names that differ only in numbers are judged as a series.
"""

import math
import re
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from contextlib import suppress
from datetime import datetime
from itertools import pairwise
from typing import NamedTuple

import numpy as np

from hetertrain._data.logs.log import Samples
from hetertrain._data.logs.tabular.dates import DAY_SECONDS

IMAGES = (".jpg", ".jpeg", ".png", ".webp")
STEP_SECONDS_MIN = 0.0015
"""Images that are closer than this share a second, or have a counter in place of milliseconds."""
_DATE = (
    r"(20\d\d)[-_.]?(\d\d)[-_.]?(\d\d)(?:[ _]at[ _]|[-_T ]{0,2})"
    r"(\d\d|(?<!\d)\d(?=[-_.:h]\d\d[-_.:m]))[-_.:h]?(\d\d)[-_.:m]?(\d\d)|([12]\d{9})"
)
_FRACTION = r"(?P<tail>\.\d+|(?:\d{3}){1,3}%s)?(?!\d)"
_HALF = r"(?:[-_. \xa0\u202f]?(?i:([ap])\.?m)(?![A-Za-z]))?"
_ZONE = r"(\+\d\d:?\d\d(?!\d)|-\d\d:\d\d|-(?:0[1-9]|1[012])[03]0(?!\d))?"
_SEPARATED = (
    r"|(?!-\d\d:|-(?:0[1-9]|1[012])[03]0(?!\d)|.20\d\d[-_.]?\d\d[-_.]?\d\d[-_T ]\d)[-_]\d{1,9}"
)
"""Digits after a hyphen or an underscore, unless they begin a time zone or a second date."""
# Dash cameras append a running number to a video's time, as in 2026_0921_141320_017F.MP4.
_IN_VIDEO, _IN_IMAGE = (
    re.compile(rf"(?<!\d)(?:{_DATE}){_FRACTION % more}{_HALF}{_ZONE}", re.ASCII)
    for more in ("", _SEPARATED)
)
_COUNTER = re.compile(r"\*\.?\d+|\*[-_]\d{2,}$|\d{3,}")
_NUMBER = re.compile(r"\d+", re.ASCII)
_CAMERAS_MAX = 9
"""A number with more values is a counter, unless each of them has several images."""
_AS_DECIMALS = "The digits after a name's seconds may lack leading zeros, but are read as decimals"
_AS_COUNT = "The number after a name's seconds may be a counter, but is read as their fraction"
_UNREAD = "A later number in the names may be a fraction, but only their whole seconds are read"
_WIDTHS = (3, 6, 9)
"""The digits of milliseconds, microseconds and nanoseconds."""


class NamedTimes(NamedTuple):
    """The times of one series of names."""

    pattern: str
    """What the names share, such as ``cam1_*``."""
    times: dict[str, float]
    """Seconds since 1970, by name."""
    doubts: tuple[str, ...]
    """What is ambiguous and how it is read, as sentences that lack their remedy and full stop."""


class _Stamp(NamedTuple):
    seconds: int
    tail: str
    """The number after the seconds, with the character that separates it from them."""
    is_unix: bool

    @property
    def digits(self) -> str:
        return self.tail.lstrip("._-")


def times_in(names: Sequence[str], *, are_images: bool) -> Iterator[NamedTimes]:
    """Yield each series among the names, without the names that have no time."""
    regex = _IN_IMAGE if are_images else _IN_VIDEO
    groups = defaultdict[tuple[str, int], dict[str, list[_Stamp]]](dict)
    for name in names:
        if stamps := list(filter(None, map(_stamp, regex.finditer(name)))):
            groups[re.sub(r"\d+", "*", regex.sub("*", name)), len(stamps)][name] = stamps
    series: dict[str, NamedTimes] = {}
    for group in groups.values():
        times, doubts = _choose(list(zip(*group.values(), strict=True)))
        if are_images and not (times % 1).any():
            doubts += (_UNREAD,) * _may_end_in_fractions(list(group), times)
        # A number that is no fraction may tell cameras apart.
        mask = "*" if (times % 1).any() else r"*\g<tail>"
        stems = [_COUNTER.sub("*", regex.sub(mask, name.rpartition(".")[0])) for name in group]
        patterns = map(without_counters(stems, are_timed=True).__getitem__, stems)
        for name, time, pattern in zip(group, times.tolist(), patterns, strict=True):
            series.setdefault(pattern, NamedTimes(pattern, {}, doubts)).times[name] = time
    return iter(series.values())


def without_counters(stems: Sequence[str], *, are_timed: bool) -> dict[str, str]:
    """Map names to patterns that keep only such numbers as may tell cameras apart."""
    shapes, patterns = defaultdict[tuple[str, ...], list[str]](list), {}
    for stem in (repeats := Counter(stems)):
        shapes[tuple(_NUMBER.split(stem))].append(stem)
    for (first, *texts), own in shapes.items():
        rows = [_NUMBER.findall(stem) for stem in own]
        counts = [len(set(column)) for column in zip(*rows, strict=True)]
        most = math.inf if min(repeats[stem] for stem in own) > 1 else _CAMERAS_MAX
        are_kept = [n <= most and (are_timed or n < max(counts)) for n in counts]
        for stem, numbers in zip(own, rows, strict=True):
            parts = zip(numbers, are_kept, texts, strict=True)
            rest = ((n if is_kept and len(n) < 3 else "*") + text for n, is_kept, text in parts)
            patterns[stem] = first + "".join(rest)
    return patterns


def are_alike(times: Sequence[float] | Samples) -> bool:
    """Tell whether too many of one camera's times are the same to tell its images apart."""
    return bool((np.diff(np.sort(times)) < STEP_SECONDS_MIN).sum() > len(times) / 4)


def _stamp(found: re.Match[str]) -> _Stamp | None:
    *date, hour, minute, second, unix, tail, half, zone = found.groups("")
    if unix:
        return _Stamp(int(unix), tail, is_unix=True)
    if zone.startswith("-") and ":" not in zone and "T" not in found[0]:
        zone = ""  # Outside ISO 8601, -0100 is the running number 100.
    hours = int(hour) % 12 + 12 * (half in "Pp") if half and int(hour) <= 12 else int(hour)
    with suppress(ValueError):
        text = f"{'-'.join(date)}T{hours:02}:{minute}:{second}{zone or 'Z'}"
        return _Stamp(int(datetime.fromisoformat(text).timestamp()), tail, is_unix=False)
    return None


def _choose(places: list[tuple[_Stamp, ...]]) -> tuple[Samples, tuple[str, ...]]:
    """Of several times in each name, return the one that changes most: others are the drive's."""
    readings = list(map(_with_fractions, places))
    counts = [len(np.unique(times)) for times, _ in readings]
    tied = [place for place, count in enumerate(counts) if count == max(counts)]
    first, last = readings[tied[0]], readings[tied[-1]]
    if (np.abs(first[0] - last[0]) < 1).all():
        return first if (first[0] % 1).any() else last
    # Two times of one form are usually a start and an end. A distant one is a serial number.
    is_range = places[tied[0]][0].is_unix == places[tied[-1]][0].is_unix
    is_distant = abs(last[0][0] - first[0][0]) > DAY_SECONDS
    (times, doubts), which = (first, "first") if is_range or is_distant else (last, "last")
    return times, (*doubts, f"A name has several times, of which the {which} is read")


def _with_fractions(stamps: Sequence[_Stamp]) -> tuple[Samples, tuple[str, ...]]:
    """Read the digits after the seconds as decimals, or as a count that lacks its leading zeros."""
    seconds = np.array([each.seconds for each in stamps], np.float64)
    is_separated = any(each.tail.startswith(("_", "-")) for each in stamps)
    written = {each.digits for each in stamps if each.digits not in ("", "0")}
    widths, has_leading_zeros = set(map(len, written)), any(e.startswith("0") for e in written)
    is_usual, varies = max(widths, default=0) in _WIDTHS, len(widths) > 1
    if is_separated and (not (is_usual or (varies and has_leading_zeros)) or _have_counter(stamps)):
        return seconds, ()
    decimals = seconds + np.array([float(f"0.{each.digits}") for each in stamps])
    # Decimals of varying width never end in 0.
    is_count = varies and any(each.endswith("0") for each in written)
    if has_leading_zeros or not (varies and is_usual):
        return decimals, (_AS_DECIMALS,) * (not has_leading_zeros and (is_count or widths == {8}))
    counted = seconds + np.array([int(each.digits or 0) for each in stamps]) / 10 ** max(widths)
    if is_count or 2 * _unevenness(counted) < _unevenness(decimals):
        # Unlike a frame's number or a label, a fraction falls steeply at a new second.
        wraps = (np.diff(np.sort(counted) % 1) < -0.4).any()
        return counted, (_AS_COUNT,) * bool(is_separated and not wraps)
    return decimals, () if 2 * _unevenness(decimals) < _unevenness(counted) else (_AS_DECIMALS,)


def _have_counter(stamps: Sequence[_Stamp]) -> bool:
    numbers = sorted({(each.seconds, int(each.digits or 0)) for each in stamps})
    if len(dict(numbers)) == len(numbers) and all(len(each.digits) == 3 for each in stamps):
        return False  # The milliseconds of a loop that sleeps for a second rise in ones too.
    return sum(two - one == 1 for (_, one), (_, two) in pairwise(numbers)) > 0.75 * len(numbers)


def _may_end_in_fractions(names: list[str], seconds: Samples) -> bool:
    """Tell whether the last numbers vary like a fraction, rather than like a counter or a class."""
    last = [("0", *_NUMBER.findall(_IN_IMAGE.sub("*", name)))[-1] for name in names]
    numbers = [number for _, number in sorted(zip(seconds.tolist(), map(int, last), strict=True))]
    is_varied = max(map(len, last)) in _WIDTHS and len(set(numbers)) > _CAMERAS_MAX
    return is_varied and sum(two < one for one, two in pairwise(numbers)) > len(numbers) / 10


def _unevenness(times: Samples) -> float:
    """Return how far the steps are from the usual one, in which a pause counts as a lost frame."""
    if len(steps := np.diff(np.sort(times))) < 3:
        return math.inf
    usual = np.median(steps)
    return float(np.minimum(np.abs(steps - usual), usual).mean())
