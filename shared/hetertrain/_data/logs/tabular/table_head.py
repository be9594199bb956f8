"""A table's column names, units and first rows, and what is assumed while it is read."""

import re
from collections import Counter
from collections.abc import Callable, Collection, Sequence
from dataclasses import replace
from typing import NamedTuple

from hetertrain._data.csv_file.cells import MISSING, POINT_NUMBER, Mark, with_ascii_brackets
from hetertrain._data.logs.log import Log
from hetertrain._data.logs.tabular.dates import parse_moment
from hetertrain_core.base.errors import LogError
from hetertrain_core.base.text import first_of, printable
from hetertrain_core.protocol.signals.units import is_unit

_WITH_UNIT = re.compile(r"(.*\S)\s*(?:\[(?!\d+\])([^\[\]]*)\]|\((?!\d+\))([^()]*)\))|(.*) \[1\]")
_RACECAPTURE = re.compile(r'([^|]+)\|"?([^|"]*)"?(?:\|[-\d.]+){1,3}')
"""A name, a unit, and a range and a rate."""
_PUNCTUATION = re.compile(r"[\W_]")


class Name(NamedTuple):
    """The name, unit and alias of a ``Signal``."""

    name: str
    unit: str
    alias: str


class Head:
    """What is known of a table before its columns are read. Columns are addressed by position.

    Args:
        headings: the columns' names, which may end in units.
        units: from a row of units or from metadata; empty where there is none.
        sample: returns the first cells of a column as text.
        unsampled: columns whose type rules out dates and labels, so that they need no sample.
        parts: from a further header row, the part of the vehicle that each column belongs to.
    """

    def __init__(
        self,
        headings: Sequence[str],
        units: Sequence[str],
        sample: Callable[[int], list[str]],
        unsampled: Collection[int] = (),
        parts: Sequence[str] = (),
    ) -> None:
        self.headings = [each.strip() for each in headings]
        pairs = list(map(split_unit, self.headings))
        self.signals = signal_names(self.headings, pairs, units)
        self.names = [each.name for each in self.signals]
        self.units = [unit or own for (_, own), unit in zip(pairs, units, strict=True)]
        self.folded = [fold(name) for name, _ in pairs]
        self.unsampled, self.parts = unsampled, parts
        self._sample, self._cells = sample, dict[int, list[str]]()
        self._is_warning: dict[str, bool] = {}
        self.lack = ""
        """If the table has none of the selected signals, a sentence that says so."""
        self.separator = ""
        """The separator of a CSV file."""
        self.marks: set[Mark] = set()
        """The decimal marks that whole columns show, once they are parsed."""

    def cells(self, index: int) -> list[str]:
        """Return the first cells of a column, without the empty ones."""
        if index not in self._cells:
            self._cells[index] = [c for c in self._sample(index) if c.lower() not in MISSING]
        return self._cells[index]

    def first_of(self, folded_names: Sequence[str]) -> int | None:
        """Return the column with the earliest of these names, if there is one."""
        return next((self.folded.index(n) for n in folded_names if n in self.folded), None)

    def chosen(self, name: str, argument: str) -> int:
        """Return the column that an argument names, or raise ``LogError``."""
        for names, wanted in ((self.headings, name), (self.names, name), (self.folded, fold(name))):
            if names.count(wanted) == 1:
                return names.index(wanted)
        raise LogError(f"it has no single column {name!r} for {argument}, {self.listing()}")

    def listing(self) -> str:
        """List some columns for an error, unless the first row seems to be data."""
        if any(POINT_NUMBER.fullmatch(n.replace(",", ".")) or parse_moment(n) for n in self.names):
            return "and seems to lack a header row"
        return f"only {printable(first_of(self.names, 12))}"

    def assume(self, sentence: str) -> None:
        """Note an assumption that the table bears out."""
        self._is_warning[sentence] = False

    def warn(self, sentence: str) -> None:
        """Note a suspicion that no argument could settle."""
        self._is_warning[sentence] = True

    def refusal(self, text: str) -> LogError:
        """Return the error for an ambiguity. It does not matter in a table of other signals."""
        return LogError(self.lack) if self.lack else LogError(text).ambiguous()

    def annotate(self, log: Log) -> Log:
        """Return the log with the assumptions that were noted."""
        warnings = (*filter(self._is_warning.get, self._is_warning), *log.warnings)
        return replace(log, assumptions=(*self._is_warning, *log.assumptions), warnings=warnings)


def fold(name: str) -> str:
    """Return a column's name without case, spaces and punctuation."""
    return _PUNCTUATION.sub("", name.casefold())


def split_unit(heading: str) -> tuple[str, str]:
    """Return name and unit of ``Speed [km/h]`` or ``Speed (km/h)``; ``Cell[3]`` has no unit."""
    heading = heading.strip()
    if match := _RACECAPTURE.fullmatch(heading):
        return match[1], match[2]
    match = _WITH_UNIT.fullmatch(with_ascii_brackets(heading))
    if not match:
        return heading, ""
    if match[4]:
        return heading[: match.end(4)], "1"
    unit = match[2] or match[3] or ""
    return heading[: match.end(1)], unit.strip()


def grouped_headings(groups: Sequence[str], names: Sequence[str]) -> list[str] | None:
    """Join two header rows into headings such as ``Motor.Temp``.

    Returns:
        None unless a group spans several columns that only the second row tells apart.
    """
    headings, group, has_span = [], "", False
    for index, (upper, lower) in enumerate(zip(groups, names, strict=True)):
        name = lower.strip()
        if name and (not upper or upper in groups[:index]):
            has_span = True
        group = upper or group
        if group and name and name != group:
            headings.append(f"{group}.{name}")
        else:
            headings.append(name or upper)
    return headings if has_span and len(set(headings)) == len(headings) else None


def signal_names(
    headings: Sequence[str], pairs: Sequence[tuple[str, str]], units: Sequence[str]
) -> list[Name]:
    """Name signals. The brackets stay where they tell two apart, as in ``Door (left)``.

    Args:
        headings: the names as they are written.
        pairs: the result of ``split_unit`` for each.
        units: the units that the table states elsewhere.
    """
    counts = Counter(name for name, _ in pairs)
    unitless = {name for name, own in pairs if counts[name] > 1 and not is_unit(own)}
    return [
        Name(name, unit or own, heading * (heading != name))
        if counts[name] == 1
        else Name(heading, unit or own * (name not in unitless), "")
        for heading, (name, own), unit in zip(headings, pairs, units, strict=True)
    ]
