"""A table's column, in which only the cells that are not plain numbers cost time in Python.

A *plain* cell is a finite number that ``float`` reads as it stands, given the column's decimal
mark. The rules for a cell's number agree with ``float`` on all of them except those like ``1.250``.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from hetertrain.csv_file.cells import Mark
from hetertrain.csv_file.numbers import marks_shown

_SAMPLE_CELLS = 200
_STRING_BYTES = 64
"""What Python needs for a text in a list, beside its characters."""

Floats = NDArray[np.float64]
Positions = NDArray[np.intp]
Rule = Callable[[str], float]
"""Returns a cell's number, and raises nothing."""


@dataclass(frozen=True, slots=True)
class Coded:
    """Some cells: the distinct ones, and which of them each place has."""

    distinct: Sequence[str]
    codes: NDArray[np.integer[Any]]

    @classmethod
    def of(cls, cells: Sequence[str]) -> Coded:
        """Find the distinct ones among cells."""
        places = {cell: place for place, cell in enumerate(dict.fromkeys(cells))}
        return cls(list(places), np.fromiter(map(places.__getitem__, cells), np.int32, len(cells)))

    @classmethod
    def of_arrow(cls, cells: Any) -> Coded:
        """Convert a ``pyarrow.ChunkedArray`` of text. A null becomes an empty text."""
        coded = (cells.fill_null("") if cells.null_count else cells).dictionary_encode()
        coded = coded.combine_chunks()
        return cls(coded.dictionary.to_pylist(), coded.indices.to_numpy())

    def map(self, function: Callable[[str], object], dtype: type) -> NDArray[Any]:
        """Return a function's result for each place. It is called once for each distinct cell."""
        return np.fromiter(map(function, self.distinct), dtype, len(self.distinct))[self.codes]

    @property
    def size_bytes(self) -> int:
        """About the memory that it takes."""
        return self.codes.nbytes + sum(map(len, self.distinct)) + _STRING_BYTES * len(self.distinct)


class Column(ABC):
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

    def coded(self) -> Coded:
        """Return all cells."""
        return Coded.of(self.cells())

    def others(self) -> tuple[Positions, Coded]:
        """Return the rows and the cells that are not known to be plain."""
        return np.arange(len(self)), self.coded()

    def words(self) -> str:
        """Return a line for each of the ``others``, at least once."""
        return "\n".join(cell.replace("\n", " ") for cell in self.others()[1].distinct)

    def evidence(self) -> str:
        """Return lines from which ``mark_of`` and ``marks_shown`` conclude as from all cells."""
        return self.words()

    def numbers(self, rule: Rule) -> Floats:
        """Return what a rule gives for each cell. The caller must not change the array."""
        return self.coded().map(rule, float)


class TextColumn(Column):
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

    def cells(self, start: int = 0, stop: int | None = None) -> list[str]:  # noqa: D102
        stop = self._count if stop is None else min(stop, self._count)
        if stop <= (back := self._count - start):
            found = self.text.split("\n", stop)[start:stop]
        else:
            found = self.text.rsplit("\n", back)[-back:][: stop - start] if back > 0 else []
        return [each.replace("\0", "\n") for each in found] if "\0" in self.text else found

    @property
    def size_bytes(self) -> int:  # noqa: D102
        return self.text.__sizeof__()

    def words(self) -> str:  # noqa: D102
        return self.text.replace("\0", " ")


class CodedColumn(Column):
    """A column of labels, each of which is held once."""

    def __init__(self, coded: Coded) -> None:
        self._coded = coded

    def __len__(self) -> int:
        return len(self._coded.codes)

    def cells(self, start: int = 0, stop: int | None = None) -> list[str]:  # noqa: D102
        return list(map(self._coded.distinct.__getitem__, self._coded.codes[start:stop].tolist()))

    @property
    def size_bytes(self) -> int:  # noqa: D102
        return self._coded.size_bytes

    def coded(self) -> Coded:  # noqa: D102
        return self._coded

    def words(self) -> str:  # noqa: D102
        return TextColumn.joined(self._coded.distinct).replace("\0", " ")


class NumberColumn(TextColumn):
    """A column of a CSV file whose plain cells are already parsed.

    Args:
        text: a line for each cell.
        plain: each cell's number, or NaN if it is not plain.
        others: the cells at those NaNs.
        point: the decimal mark of the plain cells.
    """

    def __init__(self, text: str, plain: Floats, others: Coded, point: Mark) -> None:
        super().__init__(text, len(plain))
        self._plain, self._others, self._point = plain, others, point

    @property
    def size_bytes(self) -> int:  # noqa: D102
        return super().size_bytes + self._plain.nbytes + self._others.size_bytes

    def others(self) -> tuple[Positions, Coded]:  # noqa: D102
        has_any = len(self._others.codes)
        return np.flatnonzero(np.isnan(self._plain) if has_any else ()), self._others

    def words(self) -> str:  # noqa: D102
        return "\n".join(self._others.distinct)

    def evidence(self) -> str:  # noqa: D102
        point, words = self._point, self.words()
        if "." in words or "," in words:
            return self.text
        if point not in self.text:
            return ""
        proof, doubt = f"0{point}5\n1{point}250", f"1{point}250"
        if marks_shown(["\n".join(self.cells(0, _SAMPLE_CELLS))]):
            return proof
        if not (rest := self._without_doubtful()) and not any(map(str.isdigit, words)):
            return doubt  # Without a whole number, the digits of such cells tell nothing.
        return proof if marks_shown([rest]) else self.text

    def _without_doubtful(self) -> str:
        """Return lines for the first plain cells that are unlike ``1.250``, fractions first."""
        data = np.frombuffer(f"\n{self.text}\n".encode(), np.uint8)
        ends, sizes = np.flatnonzero(data == ord("\n")), np.abs(self._plain)
        starts, ends = ends[:-1] + 1, ends[1:]
        digits = ends - starts - 4 - (data[starts] < ord(",")) - (data[starts] == ord("-"))
        is_doubtful = (sizes >= 1) & (sizes < 1000) & (digits == 1 + (sizes >= 10) + (sizes >= 100))
        is_doubtful &= data.take(ends - 4, mode="clip") == ord(self._point)
        is_doubtful &= data.take(ends - 2, mode="clip") <= ord("9")  # It has no exponent.
        is_doubtful &= data.take(ends - 3, mode="clip") <= ord("9")
        rows = np.flatnonzero(~is_doubtful & ~np.isnan(sizes))
        rows = np.append(rows[sizes[rows] % 1 > 0][:_SAMPLE_CELLS], rows[:_SAMPLE_CELLS])
        return "\n".join(data[starts[row] : ends[row]].tobytes().decode() for row in rows)

    def numbers(self, rule: Rule) -> Floats:  # noqa: D102
        if self._point in self.text and rule(f"1{self._point}250") != 1.25:
            return super().numbers(rule)
        rows, others = self.others()
        if not len(rows):
            return self._plain
        values = self._plain.copy()
        values[rows] = others.map(rule, float)
        return values
