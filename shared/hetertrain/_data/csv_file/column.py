"""A table's column, in which only the cells that are not plain numbers cost time in Python.

A *plain* cell is a finite number that ``float`` reads as it stands, given the column's decimal
mark. The rules for a cell's number agree with ``float`` on all of them except those like ``1.250``.
"""

import re
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from hetertrain._data.csv_file.cells import is_blank

_CELL_CHARACTERS = 64
_WITHOUT_DIGITS = re.compile(r"\n[^\d\n]*\n")
_STRING_BYTES = 64
"""What Python needs for a text in a list, beside its characters."""

Floats = NDArray[np.float64]
Positions = NDArray[np.intp]
Rule = Callable[[str], float]
"""Returns a cell's number, and raises nothing."""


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
        coded = (cells.fill_null("") if cells.null_count else cells).dictionary_encode()
        coded = coded.combine_chunks()
        return cls(coded.dictionary.to_pylist(), coded.indices.to_numpy())

    def map(self, function: Callable[[str], object], dtype: type) -> NDArray[Any]:
        """Return a function's result for each place. It is called once for each distinct cell."""
        results: NDArray[Any] = np.fromiter(map(function, self.distinct), dtype, len(self.distinct))
        return np.asarray(results[self.codes])

    @property
    def size_bytes(self) -> int:
        """About the memory that it takes."""
        return self.codes.nbytes + sum(map(len, self.distinct)) + _STRING_BYTES * len(self.distinct)


class CsvColumn(ABC):
    """What a survey and ``read_columns`` ask of a column, however it is stored."""

    @abstractmethod
    def __len__(self) -> int: ...

    @abstractmethod
    def cells(self, start: int = 0, stop: int | None = None) -> list[str]:
        """Return the text of some rows. That is cheap near either end."""

    @property
    @abstractmethod
    def size_bytes(self) -> int:
        """About the memory that it takes."""

    def sample(self, start: int, stop: int) -> Sequence[str | float]:
        """Return ``cells``, in which a number that the file stores as one stays a number."""
        return self.cells(start, stop)

    def coded(self) -> CodedCells:
        """Return all cells."""
        return CodedCells.of(self.cells())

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
        """Return a line for each of the ``others``, at least once."""
        return "\n".join(cell.replace("\n", " ") for cell in self.others()[1].distinct)

    def evidence(self) -> str:
        """Return lines from which ``mark_of`` and ``marks_shown`` conclude as from all cells."""
        return self.words()

    def numbers(self, rule: Rule) -> Floats:
        """Return what a rule gives for each cell. The caller must not change the array."""
        return self.coded().map(rule, float)


class TextColumn(CsvColumn):
    """A column of a CSV file as one text, which takes about as much memory as it does on disk."""

    def __init__(self, text: str, count: int) -> None:
        """``text`` is that of ``joined``, for ``count`` cells."""
        self.text, self._count = text, count

    @staticmethod
    def joined(cells: Sequence[str]) -> str:
        """Return a line for each cell. A line break within one becomes a NUL, which none has."""
        text = "\n".join(cells)
        if text.count("\n") < len(cells):
            return text
        return "\n".join(each.replace("\n", "\0") for each in cells)

    def __len__(self) -> int:
        return self._count

    def cells(self, start: int = 0, stop: int | None = None) -> list[str]:
        stop = self._count if stop is None else min(stop, self._count)
        is_front = stop <= self._count - start
        count = stop if is_front else self._count - start
        size = _CELL_CHARACTERS * count + 1  # Splitting would copy the whole rest.
        part = self.text[:size] if is_front else self.text[-size:]
        part = part if part.count("\n") >= count else self.text
        if is_front:
            found = part.split("\n", count)[start:stop]
        else:
            found = part.rsplit("\n", count)[-count:][: stop - start] if count > 0 else []
        return [each.replace("\0", "\n") for each in found] if "\0" in part else found

    @property
    def size_bytes(self) -> int:
        return self.text.__sizeof__()

    def words(self) -> str:
        return self.text.replace("\0", " ")


class CodedColumn(CsvColumn):
    """A column of labels, each of which is held once."""

    def __init__(self, coded: CodedCells) -> None:
        self._coded = coded

    def __len__(self) -> int:
        return len(self._coded.codes)

    def cells(self, start: int = 0, stop: int | None = None) -> list[str]:
        return list(map(self._coded.distinct.__getitem__, self._coded.codes[start:stop].tolist()))

    @property
    def size_bytes(self) -> int:
        return self._coded.size_bytes

    def coded(self) -> CodedCells:
        return self._coded

    def words(self) -> str:
        return TextColumn.joined(self._coded.distinct).replace("\0", " ")
