"""The columns of a CSV file that pyarrow has split, whose cells stay in its arrays."""

import re
from contextlib import suppress
from typing import Any

import numpy as np
import pyarrow as pa
from pyarrow import compute

from hetertrain._data.csv_file.cells import MISSING, POINT_NUMBER, Mark
from hetertrain._data.csv_file.column import (
    CodedCells,
    CodedColumn,
    CsvColumn,
    Floats,
    Positions,
    Rule,
)
from hetertrain._data.csv_file.numbers import marks_shown

_SAMPLE_CELLS = 200
_MISSING = sorted({*MISSING, *map(str.upper, MISSING), *map(str.title, MISSING), "NaN"})
_NO_DECIMALS = re.compile(r",(?:[\neE]|$)")
"""Unlike ``12.``, ``12,`` is no number."""
_PLAIN = f"^{POINT_NUMBER.pattern}$"


class ArrowColumn(CsvColumn):
    """A column of text without line breaks, from a ``pyarrow.ChunkedArray``."""

    def __init__(self, stored: Any) -> None:
        self.stored = stored

    def __len__(self) -> int:
        return len(self.stored)

    def cells(self, start: int = 0, stop: int | None = None) -> list[str]:
        return list(self.stored[start:stop].to_pylist())

    @property
    def size_bytes(self) -> int:
        return int(self.stored.get_total_buffer_size())

    def coded(self) -> CodedCells:
        return CodedCells.of_arrow(self.stored)

    def words(self) -> str:
        return self.text()

    def text(self) -> str:
        """Return a line for each cell."""
        return "\n".join(_joined(each) for each in self.stored.chunks)

    def has(self, mark: Mark) -> bool:
        """Tell whether a cell has this character."""
        return any(mark.encode() in each.buffers()[2].to_pybytes() for each in self.stored.chunks)


class NumberColumn(ArrowColumn):
    """A column of a CSV file whose plain cells are already parsed.

    Args:
        stored: the cells as text.
        plain: each cell's number, or NaN if it is not plain.
        others: the cells at those NaNs.
        point: the decimal mark of the plain cells.
    """

    def __init__(self, stored: Any, plain: Floats, others: CodedCells, point: Mark) -> None:
        super().__init__(stored)
        self._plain, self._others, self._point = plain, others, point

    @property
    def size_bytes(self) -> int:
        return super().size_bytes + self._plain.nbytes + self._others.size_bytes

    def others(self) -> tuple[Positions, CodedCells]:
        has_any = len(self._others.codes)
        return np.flatnonzero(np.isnan(self._plain) if has_any else ()), self._others

    def words(self) -> str:
        return "\n".join(self._others.distinct)

    def evidence(self) -> str:
        point, words = self._point, self.words()
        if "." in words or "," in words:
            return self.text()
        if not self.has(point):
            return ""
        proof, doubt = f"0{point}5\n1{point}250", f"1{point}250"
        if marks_shown(["\n".join(self.cells(0, _SAMPLE_CELLS))]):
            return proof
        if not (rest := self._without_doubtful()) and not any(map(str.isdigit, words)):
            return doubt  # Without a whole number, the digits of such cells tell nothing.
        return proof if marks_shown([rest]) else self.text()

    def _without_doubtful(self) -> str:
        """Return lines for the first plain cells that are unlike ``1.250``, fractions first."""
        data = np.frombuffer(f"\n{self.text()}\n".encode(), np.uint8)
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

    def numbers(self, rule: Rule) -> Floats:
        if rule(f"1{self._point}250") != 1.25 and self.has(self._point):
            return super().numbers(rule)
        rows, others = self.others()
        if not len(rows):
            return self._plain
        values = self._plain.copy()
        values[rows] = others.map(rule, float)
        return values


class Builder:
    """Collects a column block by block. Its first cells tell whether to parse it as numbers."""

    def __init__(self, sample: list[str], may_have_commas: bool, expected_rows: int) -> None:
        self._point: Mark = "," if may_have_commas and "," in "".join(sample) else "."
        filled = [cell for cell in sample[:20] if cell.lower() not in MISSING]
        numbers = [cell for cell in filled if POINT_NUMBER.fullmatch(cell.replace(",", "."))]
        self._is_numeric = 2 * len(numbers) >= len(filled)
        self._has_labels = not self._is_numeric and 2 * len(set(sample)) <= len(sample)
        self._has_gaps = any(cell in _MISSING for cell in sample)
        self._chunks: list[Any] = []
        self._others: list[Any] = []
        self._plain, self._count = np.empty(expected_rows if self._is_numeric else 0), 0

    def add(self, cells: Any) -> None:
        """Append a ``pyarrow.Array`` of text."""
        if not len(cells):
            return
        self._chunks.append(cells)
        start, self._count = self._count, self._count + len(cells)
        if not self._is_numeric:
            return
        plain = self._parsed(cells).to_numpy(zero_copy_only=False)
        if self._point == "," and _NO_DECIMALS.search(_joined(cells)):
            has_none = compute.match_substring_regex(cells, _NO_DECIMALS.pattern)
            plain = np.where(has_none.to_numpy(zero_copy_only=False), np.nan, plain)
        if not (is_plain := np.isfinite(plain)).all():
            self._others.append(cells.filter(~is_plain))
            plain = np.where(is_plain, plain, np.nan)
        if self._count > len(self._plain):
            self._plain.resize(self._count * 5 // 4, refcheck=False)
        self._plain[start : self._count] = plain

    def _parsed(self, cells: Any) -> Any:
        if self._point == ",":
            cells = _with_marks_swapped(cells)
        if not self._has_gaps:
            with suppress(pa.ArrowInvalid):
                return cells.cast(pa.float64())
        self._has_gaps = True
        with suppress(pa.ArrowInvalid):
            is_gap = compute.is_in(cells, pa.array(_MISSING))
            return _where(compute.invert(is_gap), cells).cast(pa.float64())
        return _where(compute.match_substring_regex(cells, _PLAIN), cells).cast(pa.float64())

    def finish(self) -> CsvColumn:
        """Return the column."""
        stored, self._chunks = pa.chunked_array(self._chunks), []
        if not self._is_numeric:
            return (
                CodedColumn(CodedCells.of_arrow(stored))
                if self._has_labels
                else ArrowColumn(stored)
            )
        self._plain.resize(self._count, refcheck=False)
        others = CodedCells.of_arrow(pa.chunked_array(self._others, pa.string()))
        return NumberColumn(stored, self._plain, others, self._point)


def _where(mask: Any, cells: Any) -> Any:
    """Make the cells outside a mask null, without copying their text."""
    buffers = [mask.buffers()[1], *cells.buffers()[1:]]
    assert cells.offset == mask.offset == 0
    return pa.Array.from_buffers(cells.type, len(cells), buffers)


def _with_marks_swapped(cells: Any) -> Any:
    *buffers, text = cells.buffers()
    swapped = pa.py_buffer(text.to_pybytes().translate(bytes.maketrans(b",.", b".,")))
    return pa.Array.from_buffers(cells.type, len(cells), [*buffers, swapped], offset=cells.offset)


def _joined(cells: Any) -> str:
    whole = pa.ListArray.from_arrays([0, len(cells)], cells)
    return str(compute.binary_join(whole, "\n")[0].as_py())
