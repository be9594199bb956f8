"""Finds the rows that summarise others, such as totals, subtotals and averages.

A row is a *candidate* if it has a summary's word, lacks a label that most rows have, or stands at
an end of the table and is far larger than its neighbours. A word alone proves little, because Total
is a brand and Max a name. A candidate's numbers are therefore compared with the statistic of the
rows above it, below it, or with the same key. Its *score* is how unlikely the agreement would be by
chance, in bits: next to nothing for 1, 2 and 3, and over ten for a sum of eight distances. Rows
with the same word are judged together, so that a chance agreement among a brand's rows drops none.
"""

import math
import re
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from functools import cached_property, partial
from itertools import pairwise
from statistics import median_low
from typing import Any

import numpy as np
from numpy.typing import NDArray

from hetertrain._data.csv_file.cells import Mark, is_blank, split_quantity
from hetertrain._data.csv_file.column import CsvColumn, Floats
from hetertrain._data.csv_file.numbers import number_in_column
from hetertrain._data.csv_file.subtotals import begins_with_sum, groups_of
from hetertrain._data.csv_file.summary_words import Label, labels_in

_BLANK, _LARGE = Label("blank", "", ""), Label("large", "", "")
_BITS = {"sum": (0, 0), "mean": (0, 3), "blank": (4, 8), "large": (12, 20), "rare": (8, 12)}
"""Above the first score a row is doubtful, and above the second it is a summary."""
_OTHER_BITS, _MISS_BITS, _HINT_BITS = (4, 6), 1.5, 4
_STATISTICS: dict[str, Callable[[Any], Any]] = {
    "sum": np.sum,
    "mean": np.mean,
    "max": np.max,
    "min": np.min,
    "median": np.median,
    "count": len,
    "std": lambda block: np.std(block, ddof=len(block) > 1),
}
_MEAN_DISCOUNTS = {"sum": 8, "blank": 3, "large": 8}
"""A row of totals may have means too. They prove less, because any row is near the mean."""
_COLUMNS_MAX, _NEAR_ROWS, _TRIED_ROWS = 64, 20, 20
_SIZE_MAX = 1e100
"""Squares and sums of larger numbers could overflow."""
_DURATION = re.compile(r"(\d+):(\d\d)(?::(\d\d))?")
_DIGITS = re.compile(r"\d+")


class Summaries:
    """The summary rows of a table that has at least one row."""

    def __init__(self, columns: Sequence[CsvColumn], marks: Sequence[Mark | None]) -> None:
        self._columns, self._rules = columns, [partial(_number, mark=each) for each in marks]
        self._count = len(columns[0])
        self._split: dict[int, list[str]] = {}
        self._places: dict[int, dict[str, list[int]]] = {}
        self._ends: dict[int, tuple[Floats, Floats]] = {}
        """By numeric column, the numbers of its first rows and those of its last."""
        self._labelling = [0]
        for index in range(len(columns)):
            if len(self._ends) < _COLUMNS_MAX:
                self._classify(index)
        self._candidates: dict[int, tuple[int, Label]] = {}
        """By row, the column and the content of its label."""
        self._gaps: set[int] = set()
        self._find_labelled()
        self._find_large()
        self.proven: set[int] = set()
        self.doubtful: set[int] = set()

    @property
    def unusual_ends(self) -> set[int]:
        """The rows at an end that are large, or the only ones with a summary's bare word."""
        return {
            rows[0]
            for (_, label), rows in self._groups()
            if len(rows) == 1 and label != _BLANK and not label.rest and self._is_at_end(rows[0])
        }

    def judge(self) -> None:
        """Fill ``proven`` and ``doubtful`` with the positions of rows."""
        for (_, label), rows in self._groups():
            self._judge(label, rows)
        for row, (_, label) in sorted(self._candidates.items()):  # The rest of a footer.
            if row - 1 in self.proven and label.words and self._run(row).stop == self._count:
                self.proven.add(row)
        rest = range(max(self.proven, default=self._count) + 1, self._count)
        if rest and self._usual_labels and len(rest) < _NEAR_ROWS:  # Such as "Variance".
            cells = self._columns[0].cells(rest.start)
            self.proven.update(() if any(_DIGITS.search(c) or not c for c in cells) else rest)
        self.doubtful -= self.proven

    def prove_groups(self) -> None:
        """Add the rows that divide the whole table into groups and hold their sums."""
        is_unusual = bool(self.unusual_ends)  # Ruling out columns by their ends saves passes.
        columns = [
            _in_range(self._columns[index].numbers(self._rules[index]))
            for index, (first, last) in self._ends.items()
            if is_unusual or begins_with_sum(first) or begins_with_sum(last[::-1])
        ]
        if not columns:
            return
        totals = (row for row in self._candidates if self._named[row] and self._is_at_end(row))
        rows = np.flatnonzero(~self._mask(totals))
        for step in (1, -1):
            for column in columns:
                order, kept = rows[::step], column if len(rows) == len(column) else column[rows]
                ends_of_groups = groups_of(kept[::step])
                score = sum(
                    _evidence("sum", values[-1], values[:-1], is_beside_summary=False)
                    for start, stop in pairwise([0, *ends_of_groups[:_TRIED_ROWS]])
                    for values in self._values(order[start:stop]).T
                )
                if score > _BITS["large"][1]:
                    self.proven.update(order[np.array(ends_of_groups) - 1].tolist())
                    return

    def _classify(self, index: int) -> None:
        size, column = _NEAR_ROWS + 3, self._columns[index]
        ends = (0, size), (max(0, self._count - size), self._count)
        first, last = (_in_range(column.sample(*end, self._rules[index])) for end in ends)
        filled = count = int(np.isfinite(first).sum() + np.isfinite(last).sum())
        if count < len(first) + len(last):
            filled = sum(not is_blank(cell) for end in ends for cell in column.cells(*end))
        if 2 * count >= filled > 0:
            self._ends[index] = first, last
        elif index and filled > len(first):
            self._labelling.append(index)

    def _find_labelled(self) -> None:
        found = self._candidates
        for index, column in enumerate(self._columns):
            if labels := labels_in(column.words()):
                places, others = column.others()
                named = others.map(partial(_label_of, labels), object)
                for place in np.flatnonzero(np.not_equal(named, None)).tolist():
                    if (row := int(places[place])) not in found or found[row][1].rest:
                        found[row] = index, named[place]
        for index in self._labelling[:_COLUMNS_MAX]:
            blanks = self._columns[index].blanks()
            if 2 * len(blanks) < self._count:
                rows = blanks.tolist()
                self._gaps.update(rows if found.keys() >= set(rows) else ())
                found.update({row: (index, _BLANK) for row in rows if row not in found})

    def _find_large(self) -> None:
        found, large = self._candidates, set[int]()
        for first, last in self._ends.values():
            large |= {0} if _is_large(first[0], first[1:]) else set()
            back = next((n for n in (3, 2, 1) if n < len(last) and _is_large(*_at(last, n))), 0)
            if self._count - back not in found:  # Unnamed means may follow.
                large.update(range(self._count - back, self._count))
        for row in sorted(large - found.keys()):
            if not self._has_usual_label(row):
                found[row] = -1 - row, _LARGE

    def _has_usual_label(self, row: int) -> bool:
        """Tell whether a row's first cell continues a series such as t1, t2 or that of dates."""
        if 0 in self._ends:
            return False
        own, other = (self._columns[0].cells(n, n + 1)[0] for n in (row, 1 if row < 2 else 0))
        return _DIGITS.sub("0", own) == _DIGITS.sub("0", other) and bool(_DIGITS.search(own))

    def _groups(self) -> list[tuple[tuple[int, Label], list[int]]]:
        """Group the candidates by their words. Subtotals come before the total that omits them."""
        groups = defaultdict[tuple[int, Label], list[int]](list)
        for row, (index, label) in sorted(self._candidates.items()):
            groups[index, label._replace(rest="+" * bool(label.rest))].append(row)
        return sorted(groups.items(), key=lambda g: (-len(g[1]), g[0][1].statistic != "sum"))

    def _judge(self, label: Label, rows: list[int]) -> None:
        kind, own = label.statistic, self._mask(rows)
        if kind in ("sum", "mean") and not label.rest and self._is_out_of_place(label, rows):
            self.proven.update(rows)
            return
        views = [~self._mask(self.proven)]
        views += [views[0] & ~own, views[0] & ~own & ~self._named]
        tried = {row: self._score(row, rows, views) for row in rows[:_TRIED_ROWS]}
        typical, (doubtful, sure) = median_low(s for s, _ in tried.values()), _bits_for(kind)
        if len(rows) == 1:
            typical -= _HINT_BITS * (kind != "blank" and not self._is_at_end(rows[0]))
        elif kind in ("sum", "blank"):  # A subtotal of one row is no evidence, but they add up.
            scores = [score for score, _ in tried.values()]
            typical = sum(scores) - 1 if typical > 0 else 0
        else:
            doubtful = sure = _OTHER_BITS[1] - 2
        if typical > sure:
            for row in rows:
                score, omitted = tried.get(row) or self._score(row, rows, views)
                if score > 0 or kind not in ("sum", "blank"):
                    self.proven.update([row, *omitted])
                elif kind == "sum":
                    self.doubtful.add(row)
        elif typical > doubtful or self._is_suspect(label, rows):
            self.doubtful.update(rows)
        elif len(rows) > 1 and kind in ("sum", "blank"):
            self._judge_ends(rows, views)

    def _judge_ends(self, rows: list[int], views: list[NDArray[np.bool_]]) -> None:
        """Find a real total before or after the rows of a brand, or those without a name."""
        doubtful, sure = _BITS["rare"]
        for row in filter(self._is_at_end, (rows[0], rows[-1])):
            score, omitted = self._score(row, [row], views, is_of_all=True)
            if score > sure:
                self.proven.update([row, *omitted])
            elif score > doubtful:
                self.doubtful.add(row)

    def _is_out_of_place(self, label: Label, rows: list[int]) -> bool:
        """Tell whether a bare word cannot be data, whatever the numbers beside it are."""
        if len(self._columns) == 1 or self._count < 3:
            return False
        is_alone = len(rows) == 1 and self._is_at_end(rows[0])
        if self._candidates[rows[0]][0] == 0 and (usual := self._usual_labels):
            are_values = all(each[0].isdigit() for each in usual)
            if are_values or is_alone or not label.may_be_name:
                return True
        if self._gaps.issuperset(rows) and (len(rows) > 1 or (is_alone and not label.may_be_name)):
            return True
        return is_alone and label.statistic == "sum" and not label.may_be_name and bool(self._ends)

    def _is_suspect(self, label: Label, rows: list[int]) -> bool:
        """Tell whether a single row at an end may summarise other rows than the table has."""
        row = rows[0]
        if len(rows) > 1 or label.rest or self._count < 4 or not self._is_at_end(row):
            return False
        own, others = (
            self._values(row),
            np.ma.masked_invalid(self._values(~self._mask(self._run(row)))),
        )
        if not others.count():
            return False
        if label.statistic == "mean":  # It may be weighted.
            is_near = (np.abs(others.mean(axis=0) - own) <= others.std(axis=0) / 2).filled(True)
            return self._count > 5 and not label.may_be_name and bool(is_near[~np.isnan(own)].all())
        sizes = np.abs(others.filled(0))
        is_large = (np.abs(own) > 2 * sizes.max(axis=0)) & ((sizes > 0).sum(axis=0) > 2)
        return label.statistic == "sum" and (row in self._gaps or bool(is_large.any()))

    def _score(
        self, row: int, group: list[int], views: list[NDArray[np.bool_]], *, is_of_all: bool = False
    ) -> tuple[float, list[int]]:
        """Return a row's best score, and the labelled neighbours that this one has to leave out.

        Each of the ``views`` is a guess at which rows are data. ``is_of_all``: only the whole
        table is tried.
        """
        kind, run = self._candidates[row][1].statistic, self._run(row)
        is_beside = not self.proven.isdisjoint(run)
        named = [each for each in run if each != row and self._named[each]]
        best, omitted, seen = -math.inf, list[int](), set[bytes]()
        spans = [np.arange(self._count)] if is_of_all else list(self._spans(row, group, run))
        for view, hidden in [
            *((each, []) for each in views[:2]),
            (views[1], named),
            (views[2], named),
        ]:
            for span in spans:
                block = span[view[span] & ~np.isin(span, [row, *hidden])]
                if len(block) and (key := block.tobytes()) not in seen:
                    seen.add(key)
                    pairs = zip(self._values(row), self._values(block).T, strict=True)
                    score = sum(_evidence(kind, v, others, is_beside) for v, others in pairs)
                    if score > best:
                        best, omitted = score, [each for each in hidden if each in span]
        others = (
            {self._candidates[each][1].statistic for each in named} - {"sum", kind}
            if self._named[row]
            else ()
        )
        has_hint = not is_of_all and (is_beside or bool(others) or row in self._gaps)
        return best + _HINT_BITS * (has_hint and best > 0), omitted

    def _spans(self, row: int, group: list[int], run: range) -> Iterator[NDArray[np.intp]]:
        """Yield the sets of rows that a candidate may summarise."""
        at = bisect_left(group, row)
        start, stop = group[at - 1] + 1 if at else 0, [*group[at + 1 : at + 2], self._count][0]
        yield from (np.arange(start, row), np.arange(row, stop))
        if earlier := next((n for n in range(run.start - 1, start, -1) if n in self.proven), 0):
            yield np.arange(earlier, row)
        if len(group) < 4 or self._is_at_end(row):
            yield np.arange(self._count)
        own, label = self._candidates[row]
        for index in self._labelling[:4] if label.words else ():
            key = label.rest if index == own else self._cells(index)[row].strip().lower()
            if key and (rows := self._rows_by_cell(index).get(key)):
                yield np.array(rows)

    def _run(self, row: int) -> range:
        """Return the candidates that stand together with one, up to a dozen on each side."""
        start, stop = row, row + 1
        while start - 1 in self._candidates and row - start < 12:
            start -= 1
        while stop in self._candidates and stop - row < 12:
            stop += 1
        return range(start, stop)

    def _is_at_end(self, row: int) -> bool:
        return (run := self._run(row)).start == 0 or run.stop == self._count

    def _mask(self, rows: Any) -> NDArray[np.bool_]:
        mask = np.zeros(self._count, bool)
        mask[list(rows)] = True
        return mask

    def _cells(self, index: int) -> list[str]:
        if index not in self._split:
            self._split[index] = self._columns[index].cells()
        return self._split[index]

    def _rows_by_cell(self, index: int) -> dict[str, list[int]]:
        if index not in self._places:
            self._places[index] = defaultdict(list)
            for row, cell in enumerate(self._cells(index)):
                self._places[index][cell.strip().lower()].append(row)
        return self._places[index]

    @cached_property
    def _usual_labels(self) -> list[str]:
        """The first column's first cells, if they are numbers, dates or numbered names."""
        stop = min([200, *(n for n in self._candidates if n > self._count / 2)])
        cells = self._columns[0].cells(0, stop)
        usual = [c.strip() for n, c in enumerate(cells) if n not in self._candidates and c.strip()]
        return usual if len(usual) > 1 and all(map(_DIGITS.search, usual)) else []

    @cached_property
    def _named(self) -> NDArray[np.bool_]:
        return self._mask(row for row, (_, label) in self._candidates.items() if label.words)

    @cached_property
    def _numbers(self) -> list[Floats]:
        """The numeric columns."""
        return [_in_range(self._columns[n].numbers(self._rules[n])) for n in self._ends]

    def _values(self, rows: Any) -> Floats:
        """Return the numbers of one row or of several, with the columns as the last axis."""
        if not self._numbers:
            return np.asarray(np.empty((self._count, 0))[rows])
        return np.array([each[rows] for each in self._numbers]).T


def _label_of(labels: dict[str, Label], cell: str) -> Label | None:
    return labels.get(cell.replace("\n", " "))


def _bits_for(kind: str) -> tuple[int, int]:
    return _BITS.get(kind, _OTHER_BITS)


def _evidence(kind: str, value: float, others: Floats, is_beside_summary: bool) -> float:
    """Return the bits that one column adds to a row's score."""
    if math.isnan(value) or not len(others := others[~np.isnan(others)]):
        return 0.0
    if kind not in _MEAN_DISCOUNTS:
        bits = _agreement(value, others, kind)
        return -_MISS_BITS if bits is None else bits
    if (bits := _agreement(value, others, "sum")) is not None:
        if np.count_nonzero(others) < 2:
            return 1e-9 * (kind == "sum")
        ratio = max(1, abs(value) / np.abs(others).max())
        if kind != "large":
            return bits + 3 * math.log2(ratio)
        if ratio > 2:  # Without a label, the number of rows has to convince.
            return bits + 3 * math.log2(ratio) + min(int(np.count_nonzero(others)) - 3, 6)
    if (bits := _agreement(value, others, "mean")) is None:
        return -_MISS_BITS
    return max(0, bits - _MEAN_DISCOUNTS[kind] * (not is_beside_summary))


def _agreement(value: float, others: Floats, statistic: str) -> float | None:
    """Return None unless a value is the statistic, and else the bits of the values in its reach."""
    error = abs(value - float(_STATISTICS[statistic](others)))
    # Single precision has six reliable digits.
    step = 10.0 ** (math.floor(math.log10(max(abs(value), np.abs(others).max()) or 1)) - 5)
    tolerance = step
    if error > step and statistic in ("sum", "mean", "std", "median"):
        written = [value, *others[:9]] if statistic == "sum" else [value]
        decimals = max(len(f"{each:.6g}".partition(".")[2]) for each in written)
        tolerance = 10.0**-decimals / 2 + step
        if statistic == "sum":  # A spreadsheet adds the values before it rounds them.
            tolerance = min(tolerance * math.sqrt(len(others)), abs(value) / 100)
    if error > tolerance:
        return None
    offsets = np.rint((np.append(others, value) - value) / step).astype(np.int64)
    resolution = max(float(np.gcd.reduce(offsets)), 2 * tolerance / step)
    return max(0.0, math.log2(1 + np.ptp(offsets) / resolution) - 0.5)


def _at(values: Floats, back: int) -> tuple[float, Floats]:
    return values[-back], values[:-back]


def _is_large(value: float, neighbours: Floats) -> bool:
    """Tell whether a value may be the sum of its neighbours, and of further rows."""
    sizes = np.abs(neighbours[np.abs(neighbours) > 0])
    is_beyond = len(sizes) > 2 and abs(value) > 2 * sizes.max()
    return bool(is_beyond and abs(value) > 0.9 * abs(np.nansum(neighbours)))


def _number(cell: str, mark: Mark | None) -> float:
    """Return a cell's number, also of ``12 km`` and of ``1:30``, or else NaN."""
    try:
        return number_in_column(split_quantity(cell.strip(" $€£¥"))[0], mark)
    except ValueError:
        if not (parts := _DURATION.fullmatch(cell.strip())):
            return math.nan
        return 3600 * float(parts[1]) + 60 * float(parts[2]) + float(parts[3] or 0)


def _in_range(values: Floats) -> Floats:
    """Return NaN for the numbers that are too large or too small to calculate with."""
    sizes = np.abs(values)
    is_beyond = (sizes >= _SIZE_MAX) | ((sizes <= 1 / _SIZE_MAX) & (sizes > 0))
    return np.where(is_beyond, np.nan, values) if is_beyond.any() else values
