"""Finds files that use one name for different signals, as those of a phone's sensors do.

Undated drives all start at 0, and vehicles drive at the same time, so time alone proves nothing.
Two files whose values are no copies are *rivals* in these cases:

- Their paths differ only in words for sensors or places, as ``left`` and ``right``. They also cover
  the same time, or the signal's name says nothing, as ``x`` or ``value``.
- They are parts such as ``can0`` and ``can1``, or ``probe_a`` and ``probe_b``. They overlap by
  their dates, or begin and end together.
- They lie in one folder, and their names are no vehicles' or drives'. Their values for the same
  dates are unlike, or merely differ while the files begin and end together.
- They lie in one folder, have no dates, and differ in words. They begin and end together, and do so
  in drives of different lengths, or have unlike values under a name that says nothing.
"""

import re
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import chain, repeat
from posixpath import basename, dirname

import numpy as np

from hetertrain._data.logs.drives import split_name
from hetertrain._data.logs.log import Samples
from hetertrain._data.logs.split import DATED_SECONDS, recording_date

_GENERIC = re.compile(
    r"(axis.?)?[wxyz](.?axis)?|(sensor.?|raw.?)?(v|val|values?|data|reading|raw|measurement|signal"
    r"|magnitude|wert|col|column|ch|channel).?\d*\]?",
    re.IGNORECASE,
)
_SENSOR = re.compile(
    r"(acc|mag|temp|soc|rpm|gps|gnss|imu|obd|phone|lidar|radar|light|linear|total|speed|current)"
    r"|(acc?el|beschl|gyr|giro|magn|gravi|orient|rotat|attitud|compass|baro|locat|temper|humid"
    r"|pressur|volt|torque|throttl|steer|uncal)\w*"
    r"|left|right|front|rear|[fr][lr]|lf|links|rechts|vorne?|hinten"
    r"|engine|motor|battery|inverter|powertrain|pt|chassis|body|bms|mcu|gearbox"
    r"|coolant|oil|water|fuel|cabin|ambient|intake|exhaust|(in|out)(let|side)|pitch|roll|yaw"
)
_PART = re.compile("can|ch|channel|ecu|wheel|t[iy]re|axle|cell|motor|sensor|probe|thermocouple")
_FILLERS = frozenset(("data", "log", "raw", "sensor", "wheel", "field", "rate", "vector"))
_MANOEUVRE = re.compile(r"turn|lane|curve|test[\d_ -]*\.", re.IGNORECASE)
_VEHICLE = re.compile(
    r"\b(car|veh|vehicle|truck|van|taxi|tractor|scooter|bike|fahrzeug|[lp]kw|driver)\b"
    r"|\b(bus|drive|route|run|trip) \d"
)
_COUNTED = re.compile(r"((data)?log|file|session|rec) \d+")
"""The files that a logger numbers, one for each start."""
_DRIVE = re.compile(r"\b(route|run|trip)\b")
_SERIAL = re.compile(r"[\dA-Z]{17}|[\dA-Fa-f]{8}(-[\dA-Fa-f]{4,}){1,4}")
"""A VIN or a logger's session, as the name of a file."""
_TERM = re.compile(
    r"(?P<number>[\da-f]{8}(-[\da-f]{4}){3}-[\da-f]{12}|[\dA-F]{8,}|[\da-f]{8,}|\d+)"
    r"|[A-Z]+(?![a-z])|[^\W\d_][^\W\dA-Z_]*"
)
_NEIGHBOURS, _PROBES, _SIGNALS_CHECKED = 8, 256, 4


@dataclass(eq=False)
class FileSpan:
    """The time that one file covers, in seconds."""

    name: str
    """The file's path within the folder."""
    began: float
    ended: float
    period: float
    samples: Callable[[str], tuple[Samples, Samples]]
    """Returns the sorted times and the values of a signal."""

    @cached_property
    def terms(self) -> list[re.Match[str]]:
        """The words and numbers in its path."""
        return list(_TERM.finditer(split_name(self.name)[0]))

    @cached_property
    def words(self) -> frozenset[str]:
        """The words in its path, in lower case."""
        return frozenset(each[0].casefold() for each in self.terms if not each["number"])

    @cached_property
    def numbers(self) -> tuple[str, ...]:
        """The numbers in its path."""
        return tuple(each[0] for each in self.terms if each["number"])

    def own_terms(self, other: FileSpan) -> list[int]:
        """Return the places of the words that another path lacks, or else those of the numbers."""
        if self.words != other.words:
            lacking = self.words - other.words
            return [n for n, each in enumerate(self.terms) if each[0].casefold() in lacking]
        places = (n for n, each in enumerate(self.terms) if each["number"])
        others = chain(other.numbers, repeat(""))
        return [n for n, number in zip(places, others, strict=False) if self.terms[n][0] != number]

    def before(self, place: int) -> str:
        """Return the word before a term of the same name, as ``can`` in ``can1``, or no text."""
        previous, term = self.terms[place - 1], self.terms[place]
        gap = self.name[previous.end() : term.start()]
        return "" if not place or previous["number"] or "/" in gap else previous[0].casefold()


Pair = tuple[FileSpan, FileSpan]


def rivals(files: Sequence[FileSpan], signals: Sequence[str]) -> tuple[str, list[str]]:
    """Return a signal of rivals among files that all have some signals, and their qualifiers."""
    files = [each for each in files if recording_date(each.name) is None]
    if not (pairs := _neighbours(files)):
        return "", []
    for signal in sorted(signals, key=lambda each: not _GENERIC.fullmatch(each))[:_SIGNALS_CHECKED]:
        marks = defaultdict[FileSpan, set[int]](set)
        for one, two in _rivals(pairs, signal):
            marks[one] |= _marks(one, two)
            marks[two] |= _marks(two, one)
        if marks:
            return signal, sorted({_qualifier(file, own) for file, own in marks.items()})
    return "", []


def is_other_sensor(words: set[str]) -> bool:
    """Tell whether further words in a file's name mean another signal, and not another drive."""
    return any(_SENSOR.fullmatch(each) or each in _FILLERS for each in words)


def _neighbours(files: Sequence[FileSpan]) -> set[Pair]:
    """Pair the files that are close in one of several orders, which bounds the cost."""
    orders: tuple[Callable[[FileSpan], object], ...] = (
        lambda each: dirname(each.name),
        lambda each: basename(each.name),
        lambda each: each.numbers,
    )
    pairs = set[Pair]()
    for order in orders:
        ordered = sorted(files, key=lambda e: (order(e), round(e.began / 10), e.ended, e.name))
        for place, one in enumerate(ordered, 1):
            for two in ordered[place : place + _NEIGHBOURS]:
                if one.words != two.words or (one.began < two.ended and two.began < one.ended):
                    pairs.add((one, two) if one.name < two.name else (two, one))
    return pairs


def _rivals(pairs: set[Pair], signal: str) -> Iterator[Pair]:
    is_generic, repeats = bool(_GENERIC.fullmatch(signal)), defaultdict[object, list[Pair]](list)
    for one, two in pairs:
        is_dated, coincide = _timing(one, two)
        is_named = (coincide or is_dated or is_generic) and _name_sensors(one, two)
        if is_named or ((coincide or is_dated) and _name_parts(one, two, is_dated)):
            if not _are_copies(*_at_same_times(one, two, signal), share=0):
                yield one, two
        elif (is_dated or coincide) and _may_share_drive(one, two, is_dated, coincide):
            values = _at_same_times(one, two, signal, 0 if coincide else 2 / 3)
            if not len(values[0]) or _are_copies(*values, share=0.1):
                continue
            differ = is_dated and coincide and (is_generic or not _are_close(*values))
            if differ or ((is_dated or is_generic) and _are_unlike(*values)):
                yield one, two
            elif coincide:
                own = (one.terms[n][0] for n in one.own_terms(two))
                repeats[one.words ^ two.words or tuple(own)].append((one, two))
    for same_names in repeats.values():
        if np.ptp([one.ended - one.began for one, _ in same_names]) > 2:
            yield from same_names


def _timing(one: FileSpan, two: FileSpan) -> tuple[bool, bool]:
    """Tell whether two files overlap by their dates, and whether they begin and end together."""
    shared = min(one.ended, two.ended) - max(one.began, two.began)
    if shared <= min(one.ended - one.began, two.ended - two.began) / 2:
        return False, False
    is_dated = min(one.began, two.began) >= DATED_SECONDS
    slack = max(1, 2.5 * one.period, 2.5 * two.period, is_dated * (1.5 + shared / 50))
    return is_dated, max(abs(one.began - two.began), abs(one.ended - two.ended)) <= slack


def _name_parts(one: FileSpan, two: FileSpan, is_dated: bool) -> bool:
    """Tell whether two paths differ in a part's label. ``accel_1`` may number undated drives."""
    own = one.own_terms(two) if all(len(each) == 1 for each in one.words ^ two.words) else []
    words = [one.before(n) for n in own if len(one.terms[n][0]) < 3]
    if is_dated:
        return any(_PART.fullmatch(each) or _SENSOR.fullmatch(each) for each in words)
    return len(own) == 1 and any(map(_PART.fullmatch, words))


def _name_sensors(one: FileSpan, two: FileSpan) -> bool:
    differing = (one.words ^ two.words) - _FILLERS
    have_sensors = all(any(map(_SENSOR.fullmatch, each.words)) for each in (one, two))
    is_manoeuvre = all(_MANOEUVRE.search(basename(each.name)) for each in (one, two))
    return (
        bool(differing)
        and have_sensors
        and all(map(_SENSOR.fullmatch, differing - set("xyz")))
        and not is_manoeuvre
    )


def _may_share_drive(one: FileSpan, two: FileSpan, is_dated: bool, coincide: bool) -> bool:
    """Rule out other folders, names such as ``car_a`` and ``car_b``, and numbered undated files."""
    stem = basename(split_name(one.name)[0])
    if dirname(one.name) != dirname(two.name) or _SERIAL.fullmatch(stem):
        return False
    own, other = (
        ",".join(f"{a.before(n)} {a.terms[n][0].casefold()}" for n in a.own_terms(b))
        for a, b in ((one, two), (two, one))
    )
    if all(_VEHICLE.search(each) for each in (own, other) if each):
        return False
    # A logger without a battery for its clock begins every drive at the same date.
    if _COUNTED.fullmatch(own) and abs(one.began - two.began) < 10 and not coincide:
        return False
    return is_dated or (one.numbers == two.numbers and not _DRIVE.search(own))


def _at_same_times(
    one: FileSpan, two: FileSpan, signal: str, share: float = 0
) -> tuple[Samples, Samples]:
    """Return some values of the shorter file, and the other file's values at their times.

    Times in the other file's gaps are left out. Both arrays are empty unless more than a ``share``
    of the times remains, because files of several drives may fill each other's gaps.
    """
    short, long = sorted((one, two), key=lambda each: each.ended - each.began)
    (times, values), (other_times, others) = short.samples(signal), long.samples(signal)
    inside = np.flatnonzero((times >= other_times[0]) & (times <= other_times[-1]))
    inside = inside[:: len(inside) // _PROBES + 1]
    latest = other_times.searchsorted(times[inside] + 1e-6) - 1
    period = np.median(np.diff(other_times[:_PROBES])) if len(other_times) > 1 else 0
    is_shared = times[inside] - other_times[latest] <= 2.5 * max(period, long.period)
    is_shared &= is_shared.sum() > share * len(inside)
    return values[inside[is_shared]], others[latest[is_shared]]


def _are_copies(one: Samples, two: Samples, share: float) -> bool:
    """Tell whether most values differ only by rounding, or by a share of their spread."""
    return bool(len(one) and np.isclose(one, two, 1e-5, share * one.std()).mean() > 0.9)


def _are_close(one: Samples, two: Samples) -> bool:
    """Tell whether values agree within a hundredth, as the speeds in a convoy do."""
    return bool(np.abs(one - two).sum() <= 0.01 * np.abs(one).sum())


def _are_unlike(one: Samples, two: Samples) -> bool:
    """Tell whether values lie on different levels, or have different orders of magnitude."""
    if _are_close(one, two):
        return False
    small, large = sorted(float(np.abs(each).mean()) for each in (one, two))
    return bool(abs(one.mean() - two.mean()) > one.std() + two.std() or large > 10 * small)


def _marks(one: FileSpan, two: FileSpan) -> set[int]:
    """Return the places of the terms that tell a file from its rival, or name both's sensor."""
    own = one.own_terms(two)
    if one.words == two.words:  # A longer number, such as the time of the start, names no sensor.
        shortest = sorted(own, key=lambda n: (len(one.terms[n][0]), not one.before(n)))[:1]
        return {n - k for n in shortest for k in (0, bool(one.before(n)))}
    if one.words < two.words or two.words < one.words:
        own += [n for n, each in enumerate(one.terms) if _SENSOR.fullmatch(each[0].casefold())]
    return set(own)


def _qualifier(file: FileSpan, places: set[int]) -> str:
    """Return the part of a file's path from the first of some terms to the last."""
    stem = split_name(file.name)[0]
    if not places:
        return basename(stem)
    start, end = file.terms[min(places)].start(), file.terms[max(places)].end()
    # A qualifier has whole words, so it includes all of ``GyroscopeUncalibrated``.
    while stem[start - 1 : start].isalpha() and stem[start].isalpha():
        start -= 1
    while stem[end : end + 1].isalpha() and stem[end - 1].isalpha():
        end += 1
    return stem[start:end]
