"""Finds files that use one name for different signals, as those of a phone's sensors do.

Undated drives all start at 0, and vehicles drive at the same time, so time alone proves nothing.
Two files whose values are no copies are *rivals* in these cases:

- Their paths differ only in words for sensors or places, as ``left`` and ``right``. They also cover
  the same time, or the signal's name says nothing, as ``x`` or ``value``.
- They are numbered parts such as ``can0`` and ``can1``, and begin and end together.
- They lie in one folder, and differ in any other words. They begin and end together in drives of
  different lengths, or show two of three signs: the same first and last dates, a name that says
  nothing, and unlike values.
"""

import re
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import pairwise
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
    r"|engine|motor|battery|inverter|powertrain|pt|chassis|body"
    r"|coolant|oil|water|fuel|cabin|ambient|intake|exhaust|(in|out)(let|side)|pitch|roll|yaw"
)
_PART = re.compile("can|ch|channel|ecu|wheel|t[iy]re|axle|cell|motor|sensor|probe|thermocouple")
_FILLERS = frozenset(("data", "log", "raw", "sensor", "wheel", "field", "rate", "vector"))
_MANOEUVRE = re.compile(r"turn|lane|curve|test[\d_ -]*\.", re.IGNORECASE)
_DRIVE = re.compile("car|vehicle|truck|van|driver|route|run|trip")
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

    @cached_property
    def parts(self) -> frozenset[tuple[str, str]]:
        """The numbered parts and sensors in its path, such as ``can`` and ``1``."""
        texts = [each[0].casefold() for each in self.terms]
        return frozenset(
            (word, number)
            for word, number in pairwise(texts)
            if re.fullmatch(r"\d\d?", number) and (_PART.fullmatch(word) or _SENSOR.fullmatch(word))
        )


Pair = tuple[FileSpan, FileSpan]


def rivals(files: Sequence[FileSpan], signals: Sequence[str]) -> tuple[str, list[str]]:
    """Return a signal of rivals among files that all have some signals, and their qualifiers."""
    files = [each for each in files if recording_date(each.name) is None]
    if len({(each.words, each.parts) for each in files}) < 2:
        return "", []
    pairs = set(_neighbours(files))
    for signal in sorted(signals, key=lambda each: not _GENERIC.fullmatch(each))[:_SIGNALS_CHECKED]:
        marks = defaultdict[FileSpan, set[str]](set)
        for one, two in _rivals(pairs, signal):
            marks[one] |= _marks(one, two)
            marks[two] |= _marks(two, one)
        if marks:
            return signal, sorted({_qualifier(file, own) for file, own in marks.items()})
    return "", []


def is_other_sensor(words: set[str]) -> bool:
    """Tell whether further words in a file's name mean another signal, and not another drive."""
    return any(_SENSOR.fullmatch(each) or each in _FILLERS for each in words)


def _neighbours(files: Sequence[FileSpan]) -> Iterator[Pair]:
    """Pair the files that are close in one of several orders, which bounds the cost."""
    orders: tuple[Callable[[FileSpan], object], ...] = (
        lambda each: dirname(each.name),
        lambda each: basename(each.name),
        lambda each: each.numbers,
    )
    for order in orders:
        ordered = sorted(files, key=lambda e: (order(e), round(e.began / 10), e.ended, e.name))
        for place, one in enumerate(ordered, 1):
            for two in ordered[place : place + _NEIGHBOURS]:
                if (one.words, one.parts) != (two.words, two.parts):
                    yield (one, two) if one.name < two.name else (two, one)


def _rivals(pairs: set[Pair], signal: str) -> Iterator[Pair]:
    is_generic, repeats = bool(_GENERIC.fullmatch(signal)), defaultdict[object, list[Pair]](list)
    for one, two in pairs:
        is_dated, coincide = _timing(one, two)
        if one.words == two.words or _name_sensors(one, two):
            is_rival = coincide or is_dated or is_generic
            if one.words == two.words:
                is_rival = coincide and (is_dated or _name_parts(one, two))
            if is_rival and not _are_copies(*_at_same_times(one, two, signal), share=0):
                yield one, two
        elif (is_dated or (coincide and one.numbers == two.numbers)) and _may_share_drive(one, two):
            values = _at_same_times(one, two, signal)
            is_distinct = not _are_copies(*values, share=0.1)
            if is_distinct and (is_dated and coincide) + is_generic + _are_unlike(*values) >= 2:
                yield one, two
            elif is_distinct and coincide:
                repeats[one.words ^ two.words].append((one, two))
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


def _name_parts(one: FileSpan, two: FileSpan) -> bool:
    are_parts = any(_PART.fullmatch(word) for word, _ in one.parts ^ two.parts)
    return are_parts and sum(map(str.__ne__, one.numbers, two.numbers, strict=False)) == 1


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


def _may_share_drive(one: FileSpan, two: FileSpan) -> bool:
    """Rule out other folders, and names such as ``car_a`` and ``car_b``, or ``car`` and ``van``."""
    texts = ["", *(each[0].casefold() for each in one.terms)]
    places = (n for n, text in enumerate(texts) if text in one.words - two.words)
    name_drives = any(_DRIVE.fullmatch(text) for n in places for text in texts[n - 1 : n + 1])
    return dirname(one.name) == dirname(two.name) and not name_drives


def _at_same_times(one: FileSpan, two: FileSpan, signal: str) -> tuple[Samples, Samples]:
    """Return some values of the first file, and the latest values of the second at their times."""
    (times, values), (other_times, others) = one.samples(signal), two.samples(signal)
    inside = np.flatnonzero((times >= other_times[0]) & (times <= other_times[-1]))
    inside = inside[:: len(inside) // _PROBES + 1]
    return values[inside], others[other_times.searchsorted(times[inside] + 1e-6) - 1]


def _are_copies(one: Samples, two: Samples, share: float) -> bool:
    """Tell whether most values differ only by rounding, or by a share of their spread."""
    return bool(len(one) and np.isclose(one, two, 1e-5, share * one.std()).mean() > 0.9)


def _are_unlike(one: Samples, two: Samples) -> bool:
    if not len(one):
        return False
    small, large = sorted(float(np.abs(each).mean()) for each in (one, two))
    return bool(one.min() > two.max() or two.min() > one.max() or large > 10 * small)


def _marks(one: FileSpan, two: FileSpan) -> set[str]:
    """Return the words that tell a file from its rival, or that name the sensor of both."""
    if one.words == two.words:
        return {f"{word} {number}" for word, number in one.parts - two.parts}
    is_variant = one.words < two.words or two.words < one.words
    return {w for w in one.words if w not in two.words or (is_variant and _SENSOR.fullmatch(w))}


def _qualifier(file: FileSpan, marks: set[str]) -> str:
    """Return the part of a file's path from the first of these words to the last."""
    stem, texts = split_name(file.name)[0], [each[0].casefold() for each in file.terms]
    places = [n for n, text in enumerate(texts) if text in marks]
    places += [
        n + k for n in range(len(texts) - 1) for k in (0, 1) if " ".join(texts[n : n + 2]) in marks
    ]
    if not places:
        return basename(stem)
    start, end = file.terms[min(places)].start(), file.terms[max(places)].end()
    # A qualifier has whole words, so it includes all of ``GyroscopeUncalibrated``.
    while stem[start - 1 : start].isalpha() and stem[start].isalpha():
        start -= 1
    while stem[end : end + 1].isalpha() and stem[end - 1].isalpha():
        end += 1
    return stem[start:end]
