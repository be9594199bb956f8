"""Decides which parts of which files are one drive, and gives each drive its key for the split.

Each part has a key of its own, from ``trip_key``. Two rules replace that key:

1. A part that continues another one takes the key of the drive's first part.
2. Different drives that would share a key add a digest of their first samples to it.

Nothing is stored, so the keys depend only on the files that are read together.

The *next* file is the next by name in the same folder, with a name that differs only in numbers. A
dated file continues a drive after at most five minutes if it is the next, and otherwise after 2.5
s. An undated one does so after 30 s if it is the next, and after 2.5 s if it is another neighbour
by name. For signals below 1 Hz, 2.5 periods replace 2.5 s. Files that continue for over 24 hours
are split by day.
"""

import math
import re
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import groupby, pairwise
from posixpath import basename, dirname
from typing import NamedTuple

from hetertrain._data.logs.split import DATED_SECONDS, recording_date, trip_key
from hetertrain_core.protocol.signals.timing import GAP_SECONDS, PAUSE_SECONDS, default_hold

DAY_SECONDS = 86_400
"""A longer run of files is split by day, or a logger that never stops would fill only one side."""
_OVERLAP_SECONDS = 10.0
"""A logger may repeat this much of a file at the start of the next one."""
_CLOCK_ERROR_SECONDS = 14 * 3600.0
"""A clock that was set may be corrected by this much during a trip, as by a time zone."""
_CANDIDATES = 4
"""A part is compared with this many on each side of it in time, which bounds the cost."""
_NAME = re.compile(
    r"(.*?)(\.[a-z]\w*)?(?:\.(\d+))?(?:\.gz|\.bz2|\.xz|\.zst)?", re.IGNORECASE | re.DOTALL
)
"""Splits a name into its stem, its format's suffix and its rotation number."""
_COUNTERS = re.compile(r"[\dA-F]{6,}|[\da-f]{8,}|[\d\W_]")


class DrivePart(NamedTuple):
    """The samples of one file between two long pauses or jumps back. Times are in seconds."""

    began: float
    ended: float
    period: float
    """The usual time between two samples of the fastest signal."""
    digest: str
    """Identifies the first samples, so it stays the same when the file is copied or grows."""
    clock_start: float
    """The value of ``Log.clock_start``."""
    is_qualified: bool = False
    """The value of ``Log.is_qualified``. The files of other sensors begin a little apart."""


@dataclass(slots=True, eq=False)
class _Link:
    """A part in the chain of its drive."""

    name: str
    part: DrivePart
    key: str
    place: int
    """Its position in the order of the names."""
    before: _Link | None = None
    after: _Link | None = None


def drive_keys(parts: Sequence[tuple[str, DrivePart]]) -> list[str]:
    """Return the key of each part, which comes with its file's path within the folder."""
    own = _links(parts)
    links = sorted(set(own), key=lambda each: each.place)
    ranked = [(rank, pair) for pair in _candidates(links) if (rank := _rank(*pair))]
    for _, (first, second) in sorted(ranked, key=lambda each: each[0]):
        if first.after is None and second.before is None:
            first.after, second.before = second, first
    drives = [drive for each in links if each.before is None for drive in _drives(each)]
    firsts = _firsts(drives)
    _separate(sorted(set(firsts.values()), key=lambda each: each.place))
    return [firsts.get(each, each).key for each in own]


def _firsts(drives: list[list[_Link]]) -> dict[_Link, _Link]:
    """Map each link to its drive's first. A chain that starts with a copy joins the original's."""
    firsts: dict[_Link, _Link] = {}
    seen: dict[tuple[str, str], _Link] = {}
    for drive in sorted(drives, key=lambda each: each[0].part.began):
        first = seen.get((drive[0].key, drive[0].part.digest), drive[0])
        for each in drive:
            firsts[each] = first
            seen.setdefault((each.key, each.part.digest), first)
    return firsts


def _links(parts: Sequence[tuple[str, DrivePart]]) -> list[_Link]:
    """Return each part's link. The parts of one recording share one."""
    names = {name for name, _ in parts}
    links: dict[str | int, _Link] = {}
    own = {}
    for index in sorted(range(len(parts)), key=lambda n: _order(parts[n][0], names)):
        name, part = parts[index]
        key = trip_key(name, round(part.began / 60) * 60 if part.is_qualified else part.began)
        identity = index if recording_date(name) is None else name
        link = own[index] = links.setdefault(identity, _Link(name, part, key, len(links)))
        link.part = link.part._replace(ended=max(link.part.ended, part.ended))
    return [own[index] for index in range(len(parts))]


def split_name(name: str) -> tuple[str, ...]:
    """Return a file's stem with its folders, its format's suffix and its rotation number."""
    found = _NAME.fullmatch(name)
    assert found, "every part of the pattern is optional"
    return found.groups("")


def _order(name: str, names: set[str]) -> tuple[str, str, str, int]:
    """Sort numbers by value. Beside ``can.log``, ``can.log.2`` is older than ``can.log.1``."""
    stem, suffix, number = split_name(name)
    padded = re.sub(r"\d+", lambda digits: digits[0].zfill(20), stem)
    return dirname(padded), suffix, padded, int(number or 0) * (-1 if stem + suffix in names else 1)


def _candidates(links: list[_Link]) -> set[tuple[_Link, _Link]]:
    """Pair each part with its neighbours by name, and with those that end near its beginning."""
    pairs = {*pairwise(links), *pairwise(reversed(links))}
    by_end = sorted(links, key=lambda each: each.part.clock_start + each.part.ended)
    ends = [each.part.clock_start + each.part.ended for each in by_end]
    for second in links:
        place = bisect_left(ends, second.part.clock_start + second.part.began)
        nearest = by_end[max(0, place - _CANDIDATES) : place + _CANDIDATES]
        pairs.update((first, second) for first in nearest if first is not second)
    return pairs


def _rank(first: _Link, second: _Link) -> tuple[float, ...]:
    """Rate ``second`` as the continuation of ``first``: lower is better, and empty is no match."""
    one, two, distance = first.part, second.part, second.place - first.place
    gap = two.began - one.ended
    if one.clock_start and two.clock_start:  # Each file may count from its own start.
        gap = min(gap, gap + (two.clock_start - one.clock_start), key=abs)
    is_seamless = abs(gap) <= min(default_hold(max(one.period, two.period)), PAUSE_SECONDS)
    is_beside = dirname(first.name) == dirname(second.name)
    is_series = is_beside and _series(first.name) == _series(second.name)
    is_next = is_series and abs(distance) == 1
    if gap <= -min(_OVERLAP_SECONDS, (one.ended - one.began) / 2):
        return ()
    if recording_date(first.name) is not None or recording_date(second.name) is not None:
        are_both = None not in (recording_date(first.name), recording_date(second.name))
        follows = are_both and is_next and distance == 1 and gap > 0
        fits = follows and _is_one_trip(first, second, is_seamless)
    elif min(one.clock_start + one.began, two.clock_start + two.began) >= DATED_SECONDS:
        fits = is_seamless or (is_next and gap <= PAUSE_SECONDS)
    else:  # Clocks without a date meet by chance far more often.
        is_neighbour = is_beside and abs(distance) == 1
        fits = (is_neighbour and is_seamless) or (is_next and gap <= GAP_SECONDS)
    rank = (not is_series, not is_seamless, abs(distance), distance < 0, first.place)
    return rank if fits else ()


def _series(name: str) -> str:
    return _COUNTERS.sub("", split_name(name)[0])


def _is_one_trip(first: _Link, second: _Link, is_seamless: bool) -> bool:
    """Tell whether two recordings count their time from the start of the same trip.

    A condition can leave any gap between them. Then the dates in their names decide: another trip
    would have started after the end of the first recording.
    """
    one, two = ((recording_date(each.name) or 0) - each.part.began for each in (first, second))
    # The clock may be set during a trip. But where thinning has deleted the files in between, two
    # trips must not be joined because their times happen to fit.
    step = int(basename(second.name)[:8]) - int(basename(first.name)[:8])
    dates_differ = min(one, two) >= DATED_SECONDS and abs(two - one) > _CLOCK_ERROR_SECONDS
    if is_seamless and (step == 1 or not dates_differ) and first.part.ended > second.part.began / 2:
        return True
    return abs(two - one) < first.part.ended / 2


def _drives(first: _Link) -> Iterator[list[_Link]]:
    chain = [first]
    while following := chain[-1].after:
        chain.append(following)
    times = {each: each.part.clock_start + each.part.began for each in chain}
    if times[chain[-1]] - times[first] < DAY_SECONDS:
        yield chain
    else:
        for _, day in groupby(chain, lambda each: math.floor(times[each] / DAY_SECONDS)):
            yield list(day)


def _separate(firsts: list[_Link]) -> None:
    """Extend the keys that drives share because their clock or their file's name restarts."""
    by_key, folder_keys = defaultdict(list), defaultdict(set)
    for each in firsts:
        if recording_date(each.name) is None:
            by_key[each.key].append(each)
            folder_keys[dirname(each.name)].add(each.key)
    for key, sharing in by_key.items():
        originals = dict(_originals(sharing))
        folders = [dirname(each.name) for each in set(originals.values())]
        # Vehicles may start in the same second. A folder for each boot has no other start.
        num_boots = sum(len(folder_keys[each]) == 1 for each in folders)
        if len(set(folders)) < len(folders) or num_boots > 2:
            for each, original in originals.items():
                each.key = f"{key}#{original.part.digest}"


def _originals(sharing: list[_Link]) -> Iterator[tuple[_Link, _Link]]:
    """Pair each link with itself, or with a file that differs in format only, such as an export."""
    by_stem: dict[tuple[str, str], tuple[str, _Link]] = {}
    for each in sharing:
        stem, suffix, number = split_name(each.name)
        first_suffix, first = by_stem.setdefault((stem, number), (suffix, each))
        yield each, each if suffix == first_suffix else first
