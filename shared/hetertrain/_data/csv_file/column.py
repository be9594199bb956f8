"""A table's column in pyarrow, of which only the cells that are not plain cost time in Python.

A *plain* cell is a finite number that ``float`` reads as it stands, given the column's decimal
mark. The rules for a cell's number agree with ``float`` on all of them except those like ``1.250``.
"""

import re
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import filterfalse, islice
from typing import Any

import numpy as np
from numpy.typing import NDArray

from hetertrain._data.csv_file.cells import MISSING, POINT_NUMBER, Mark, is_blank, kind_of
from hetertrain._data.csv_file.numbers import marks_shown
from hetertrain_core.base.errors import SettingsError, install_advice

_WITHOUT_DIGITS = re.compile(r"\n[^\d\n]*\n")
_STRING_BYTES = 64
"""What Python needs for a text in a list, beside its characters."""
_SAMPLE_CELLS = 100
_MISSING = sorted({*MISSING, *map(str.upper, MISSING), *map(str.title, MISSING), "NaN"} - {""})
_SWAPPED_MARKS = bytes.maketrans(b",.", b".,")

Floats = NDArray[np.float64]
Positions = NDArray[np.intp]
Rule = Callable[[str], float]
"""Returns a cell's number, and raises nothing."""


def arrow() -> Any:
    """Import pyarrow, which only a process that reads a table loads.

    Raises:
        SettingsError: it is not installed.
    """
    try:
        import pyarrow.compute
        import pyarrow.csv
    except ImportError as error:
        text = f"reading a table needs pyarrow: {install_advice('tables')}"
        raise SettingsError(text).data_free(text) from error
    return pyarrow


@dataclass(frozen=True, slots=True)
class CodedCells:
    """Some cells: the distinct ones, and which of them each place has."""

    distinct: Sequence[str]
    codes: NDArray[np.integer[Any]]

    @classmethod
    def of(cls, cells: Sequence[str]) -> CodedCells:
        """Find the distinct ones among cells."""
        places = {cell: place for place, cell in enumerate(dict.fromkeys(cells))}
        return cls(list(places), np.fromiter(map(places.__getitem__, cells), np.int32, len(cells)))

    @classmethod
    def of_arrow(cls, cells: Any) -> CodedCells:
        """Convert a ``pyarrow.ChunkedArray`` of text. A null becomes an empty text."""
        coded = _filled(cells).dictionary_encode().combine_chunks()
        return cls(coded.dictionary.to_pylist(), coded.indices.to_numpy())

    def map(self, function: Callable[[str], object], dtype: type) -> NDArray[Any]:
        """Return a function's result for each place. It is called once for each distinct cell."""
        results: NDArray[Any] = np.fromiter(map(function, self.distinct), dtype, len(self.distinct))
        return np.asarray(results[self.codes])

    def counted(self, places: Any = slice(None)) -> dict[str, int]:
        """Return the cells in some or all places, each with its number of places."""
        counts = np.bincount(self.codes[places])
        return {self.distinct[code]: int(counts[code]) for code in np.flatnonzero(counts).tolist()}

    @property
    def size_bytes(self) -> int:
        """About the memory that it takes."""
        return self.codes.nbytes + sum(map(len, self.distinct)) + _STRING_BYTES * len(self.distinct)


def column_of(stored: Any) -> CsvColumn:
    """Wrap a ``pyarrow.ChunkedArray`` of text. Its first cells tell whether it holds numbers."""
    sample = CsvColumn(stored).cells(0, _SAMPLE_CELLS)
    filled = list(islice(filterfalse(is_blank, sample), 9))
    if 2 * sum(kind_of(cell.strip().removesuffix("-")) != "text" for cell in filled) >= len(filled):
        return NumberColumn(stored, sample)
    return CsvColumn(stored, has_labels=2 * len(set(sample)) <= len(sample))


class CsvColumn:
    """A column of text. With ``has_labels``, it has few distinct cells, which it remembers."""

    def __init__(self, stored: Any, *, has_labels: bool = False) -> None:
        self.stored = stored
        """The ``pyarrow.ChunkedArray``, in which an empty cell may be null."""
        self._labels = CodedCells.of_arrow(stored) if has_labels else None

    def __len__(self) -> int:
        return len(self.stored)

    def cells(self, start: int = 0, stop: int | None = None) -> list[str]:
        """Return the text of some rows."""
        return list(_filled(self.stored[start:stop]).to_pylist())

    @property
    def size_bytes(self) -> int:
        """About the memory that it takes."""
        return int(self.stored.get_total_buffer_size())

    def sample(self, start: int, stop: int, rule: Rule) -> Floats:
        """Return the ``numbers`` of some rows."""
        return np.array(list(map(rule, self.cells(start, stop))), float)

    def coded(self) -> CodedCells:
        """Return all cells."""
        return self._labels or CodedCells.of_arrow(self.stored)

    def others(self) -> tuple[Positions, CodedCells]:
        """Return the rows and the cells that are not known to be plain."""
        return np.arange(len(self)), self.coded()

    def blanks(self) -> Positions:
        """Return the rows whose value is missing."""
        if not _WITHOUT_DIGITS.search(f"\n{self.words()}\n"):
            return np.empty(0, np.intp)
        rows, others = self.others()
        found: Positions = rows[others.map(is_blank, bool)]
        return found

    def words(self) -> str:
        """Return a line for each of the ``others`` that may be blank or have a word."""
        if self._labels:
            return _lines_of(self._labels.distinct)
        return self.cells(0, 1)[0] if self._has_only_times() else _joined(self.stored)

    def _has_only_times(self) -> bool:
        has_words = any(each.translate(None, b"0123456789 +-./:TZ") for each in self._texts())
        first = None if has_words or self.stored.null_count else arrow().compute.min(self.stored)
        return first is not None and str(first)[:1].isdigit()

    def _texts(self) -> Iterator[bytes]:
        return (bytes(each.buffers()[2] or b"") for each in self.stored.chunks)

    def evidence(self) -> str:
        """Return lines from which ``mark_of`` and ``marks_shown`` conclude as from all cells."""
        if self._labels:
            return self.words()
        if not (self.has(".") or self.has(",")):
            return ""
        compute = arrow().compute  # A time is no number, and leaving times out saves a search.
        return _joined(
            self.stored.filter(compute.invert(compute.match_substring(self.stored, ":")))
        )

    def has(self, mark: str) -> bool:
        """Tell whether a character may occur in a cell."""
        return any(mark.encode() in each for each in self._texts())

    def numbers(self, rule: Rule) -> Floats:
        """Return what a rule gives for each cell. The caller must not change the array."""
        return self.coded().map(rule, float)


class NumberColumn(CsvColumn):
    """A column of text whose plain cells are parsed. ``sample`` has its first cells."""

    def __init__(self, stored: Any, sample: list[str]) -> None:
        super().__init__(stored)
        self._head = _lines_of(sample)
        self.point: Mark = "," if "," in self._head else "."
        """The decimal mark of the plain cells."""
        self.plain = _plain(stored, self.point, has_gaps=not set(sample).isdisjoint(_MISSING))
        """Each cell's number, or NaN if it is not plain."""
        is_other = np.isnan(self.plain)
        self._others = CodedCells.of_arrow(stored.filter(is_other)) if is_other.any() else None

    @property
    def size_bytes(self) -> int:
        others = self._others.size_bytes if self._others else 0
        return super().size_bytes + self.plain.nbytes + others

    def others(self) -> tuple[Positions, CodedCells]:
        rows = np.flatnonzero(np.isnan(self.plain) if self._others else ())
        return rows, self._others or CodedCells([], rows)

    def words(self) -> str:
        return _lines_of(self._others.distinct) if self._others else ""

    def evidence(self) -> str:
        point, words = self.point, self.words()
        proof, doubt = f"0{point}5\n1{point}250", f"1{point}250"
        if "." in words or "," in words:
            return _joined(self.stored)
        if marks_shown([self._head]):
            return proof
        if not self.has(point):
            return ""
        # Only a cell of another size or length than 1.250, 12.500 and 125.000 can tell more.
        sizes, lengths = np.abs(self.plain), arrow().compute.binary_length(self.stored).to_numpy()
        is_usual = lengths == (self.plain < 0).astype(np.int8) + 5 + (sizes >= 10) + (sizes >= 100)
        rows = np.flatnonzero((sizes < 1) | (sizes >= 1000) | ~(is_usual | np.isnan(sizes)))
        if not len(rows):
            return _joined(self.stored) if any(map(str.isdigit, words)) else doubt
        is_proven = marks_shown([_joined(self.stored.take(rows[:_SAMPLE_CELLS]))])
        return proof if is_proven else _joined(self.stored)

    def sample(self, start: int, stop: int, rule: Rule) -> Floats:
        values = self.plain[start:stop]
        is_plain = rule(f"1{self.point}250") == 1.25 and not np.isnan(values).any()
        return values if is_plain else super().sample(start, stop, rule)

    def numbers(self, rule: Rule) -> Floats:
        if rule(f"1{self.point}250") != 1.25 and self.has(self.point):
            return super().numbers(rule)
        rows, others = self.others()
        if not len(rows):
            return self.plain
        values = self.plain.copy()
        values[rows] = others.map(rule, float)
        return values


def _with_marks_swapped(cells: Any) -> Any:
    """Swap the commas and the points in a ``pyarrow.ChunkedArray`` of text."""
    pa, chunks = arrow(), []
    for each in cells.chunks:
        *buffers, text = each.buffers()
        buffers.append(pa.py_buffer(bytes(text or b"").translate(_SWAPPED_MARKS)))
        chunks.append(pa.Array.from_buffers(each.type, len(each), buffers, offset=each.offset))
    return pa.chunked_array(chunks, cells.type)


def _plain(cells: Any, point: Mark, *, has_gaps: bool) -> Floats:
    """Return the number of each plain cell, and NaN for the others."""
    pa, values = arrow(), None
    cells = _with_marks_swapped(cells) if point == "," else cells
    if not has_gaps:  # A cast that fails is slow.
        with suppress(pa.ArrowInvalid):
            values = cells.cast(pa.float64())
    if values is None:
        cells = pa.compute.ascii_trim_whitespace(cells)
        values = pa.chunked_array(map(_floats, cells.chunks), pa.float64())
    plain: Floats = values.to_numpy()
    is_other = np.isinf(plain)
    if point == "," and len(whole := np.flatnonzero(plain == np.rint(plain))):
        # Unlike "12.", "12," is no number.
        lacks_decimals = pa.compute.match_substring_regex(cells.take(whole), r"\.([eE]|$)")
        is_other[whole] |= lacks_decimals.to_numpy()
    return np.where(is_other, np.nan, plain) if is_other.any() else plain


def _floats(cells: Any) -> Any:
    """Cast a ``pyarrow.Array`` of text. A cell that is no number becomes null."""
    pa = arrow()
    with suppress(pa.ArrowInvalid):
        is_gap = pa.compute.is_in(cells, pa.array([*_MISSING, ""], cells.type))
        return pa.compute.if_else(is_gap, None, cells).cast(pa.float64())
    is_number = pa.compute.match_substring_regex(cells, f"^{POINT_NUMBER.pattern}$")
    return pa.compute.if_else(is_number, cells, None).cast(pa.float64())


def _filled(cells: Any) -> Any:
    return cells.fill_null("") if cells.null_count else cells


def _lines_of(cells: Sequence[str]) -> str:
    """Return a line for each cell, with spaces for the line breaks within one."""
    return "\0".join(cells).replace("\n", " ").replace("\0", "\n")


def _joined(cells: Any) -> str:
    """Return the ``_lines_of`` a ``pyarrow.ChunkedArray``, without a text for each cell."""
    pa = arrow()
    lists = (pa.ListArray.from_arrays([0, len(each)], each) for each in _filled(cells).chunks)
    glue = pa.scalar("\0", cells.type)
    return _lines_of([pa.compute.binary_join(each, glue)[0].as_py() for each in lists])
