"""Parses a regular CSV file with pyarrow, for logs and for ``read_columns``.

A file is *regular* if ``Body`` would skip none of its rows but empty ones and a cut last one, and
each row is one line with one cell for each column. All other files are left to ``Body``.
"""

from __future__ import annotations

import codecs
import re
from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import Any

import numpy as np
import pyarrow as pa
from pyarrow import compute, csv

from hetertrain.csv_file import CsvFile
from hetertrain.csv_file.cells import MISSING, POINT_NUMBER, Mark, kind_of
from hetertrain.csv_file.column import (
    Coded,
    CodedColumn,
    Column,
    Floats,
    NumberColumn,
    Positions,
)
from hetertrain.csv_file.cuts import PATTERN_ROWS, looks_joined
from hetertrain.csv_file.survey import Survey
from hetertrain.errors import TableError

_BLOCK_BYTES, _BLOCK_BYTES_PER_COLUMN = 1 << 20, 1 << 16
_MISSING = sorted({*MISSING, *map(str.upper, MISSING), *map(str.title, MISSING), "NaN"})
_PLAIN = f"^{POINT_NUMBER.pattern}$"


def parse(source: Any, file: CsvFile, kinds: Mapping[int, Any], **options: Any) -> Any:
    """Return some columns of a file's rows as a ``pyarrow.Table``, which names them by position.

    Args:
        source: whole lines, as a stream or a buffer of pyarrow.
        file: the file that they are from.
        kinds: the Arrow type of each column to read, by its position.
        options: further arguments of ``ConvertOptions``.

    Raises:
        pyarrow.ArrowInvalid: a row has another length, or a cell another type.
    """
    names, types = list(map(str, range(len(file.columns)))), {str(n): kinds[n] for n in kinds}
    block_bytes = _block_bytes(file)
    # Threads cost a short text more than they gain.
    is_long = not isinstance(source, pa.Buffer) or source.size > 2 * block_bytes
    return csv.read_csv(
        source,
        csv.ReadOptions(column_names=names, use_threads=is_long, block_size=2 * block_bytes),
        csv.ParseOptions(delimiter=file.separator, ignore_empty_lines=False),
        csv.ConvertOptions(column_types=types, include_columns=list(types), **options),
    )


class _IrregularError(Exception):
    """The file needs the parser in Python."""


def read_regular(file: CsvFile, decimal: Mark | None) -> Survey | None:
    """Survey the rows that ``file.rows`` yields, and set its ``rows_skipped``.

    The result is None if the file may not be regular.
    """
    with suppress(_IrregularError, pa.ArrowInvalid, TableError):
        if not (part := file.whole_lines(file.header_line, is_exact=True)):
            return None
        may_have_commas = decimal == "," or (not decimal and file.may_have_decimal_commas)
        builders = [
            _Builder([cells[index] for _, cells in file.first_rows], may_have_commas)
            for index in range(len(file.columns))
        ]
        lines, first_cells, line = [], [], file.header_line + 1
        for block in _blocks(file, part):
            table = parse(block, file, dict.fromkeys(range(len(builders)), pa.string()))
            kept = _data_rows(table, file.header_cells)
            lines.append(line + kept)
            line += len(table)
            table = table if len(kept) == len(table) else table.take(kept)
            first_cells += table.column(0).chunks
            for builder, cells in zip(builders, table.columns, strict=True):
                builder.add(cells.chunk(0) if cells.num_chunks == 1 else cells.combine_chunks())
        if not sum(map(len, lines)):
            return None
        columns = [builder.finish() for builder in builders]
        _check_joins(pa.chunked_array(first_cells), columns[0], is_cut=bool(file.rows_skipped))
        commas = _comma_columns(file, columns) if may_have_commas and not decimal else []
        return Survey(columns, np.concatenate(lines), decimal, file.separator, rewritten=commas)
    return None


def _block_bytes(file: CsvFile) -> int:
    return min(max(_BLOCK_BYTES, _BLOCK_BYTES_PER_COLUMN * len(file.columns)), 1 << 26)


def _blocks(file: CsvFile, part: range) -> Iterator[Any]:
    """Yield whole lines, so that the text of only a few is held twice."""
    stream, rest = file.content.open(part.start), len(part)
    while block := stream.read(min(rest, _block_bytes(file))):
        block += stream.readline(rest - len(block))
        rest -= len(block)
        if block.startswith(codecs.BOM_UTF8) or not _has_simple_quotes(block, file.separator):
            raise _IrregularError
        yield pa.py_buffer(block)


def _has_simple_quotes(block: bytes, separator: str) -> bool:
    """Tell whether quotation marks only enclose whole cells of one line. pyarrow allows more."""
    if b'"' not in block:
        return True
    data = np.frombuffer(b"\n" + block + b"\n", np.uint8)
    quotes = np.flatnonzero(data == ord('"'))
    breaks = np.flatnonzero((data == ord("\n")) | (data == ord("\r")))
    is_border = np.zeros(256, bool)
    is_border[list(f'\r\n"{separator}'.encode())] = True
    beside = np.append(data[quotes[::2] - 1], data[quotes[1::2] + 1])
    return bool(is_border[beside].all() and not (np.searchsorted(quotes, breaks) % 2).any())


def _data_rows(table: Any, header: list[str]) -> Positions:
    """Return the positions of the rows that are not empty."""
    rows, repeats = np.arange(len(table)), table
    for index in range(1, len(header)):
        if not compute.any(is_same := compute.equal(repeats.column(index), header[index])).as_py():
            break
        repeats = repeats.filter(is_same)
    else:
        if len(header) > 1:
            raise _IrregularError
    empty = rows
    for cells in table.columns:
        cells = cells if empty is rows else cells.take(empty)  # noqa: PLW2901
        empty = empty[compute.binary_length(compute.utf8_trim_whitespace(cells)).to_numpy() == 0]
        if not len(empty):
            return rows
    return np.delete(rows, empty)


def _check_joins(cells: Any, column: Column, *, is_cut: bool) -> None:
    """Put the few first cells to ``looks_joined`` whose lengths leave that possible."""
    lengths = compute.utf8_length(cells).to_numpy()
    rows = np.flatnonzero(lengths[PATTERN_ROWS:] > lengths[PATTERN_ROWS - 1 : -1]) + PATTERN_ROWS
    if is_cut and len(cells) - 1 in rows[-1:]:
        raise _IrregularError  # The cut row has a say.
    is_number = np.ones(len(cells), bool)
    is_number[column.others()[0]] = False
    # Only fractions and spaces give cells of different lengths one shape.
    has_shapes = isinstance(column, NumberColumn) or bool(re.search(r"[., \t]", column.words()))
    for back in range(2, PATTERN_ROWS + 1):
        is_even = lengths[rows - back] == lengths[rows - 1]
        is_rising = compute.less(cells.take(rows - back), cells.take(rows - back + 1)).to_numpy()
        rows = rows[np.where(is_number[rows], is_even & is_rising, is_even | has_shapes)]
    for row in rows.tolist():
        near = [[cell] for cell in cells[row - PATTERN_ROWS : row + 2].to_pylist()]
        if looks_joined(near[:PATTERN_ROWS], near[PATTERN_ROWS], [*near, []][PATTERN_ROWS + 1]):
            raise _IrregularError


def _comma_columns(file: CsvFile, columns: list[Column]) -> list[int]:
    """Return ``CsvFile.comma_columns`` of a file that has only one decimal mark."""
    kinds = [
        {kind_of(cell.strip().removesuffix("-")) for cell in set(text.split("\n"))}
        for text in (f"{each.evidence()}\n{each.words()}" for each in columns)
    ]
    if not any("comma" in each for each in kinds):
        return []
    for column, found in zip(columns, kinds, strict=True):
        is_numeric = isinstance(column, NumberColumn)
        if found & {"point", "ambiguous point", "text" if is_numeric else "comma"}:
            raise _IrregularError
        if isinstance(column, NumberColumn) and "." in column.text:
            raise _IrregularError
    if file.rows_below_header:
        raise _IrregularError
    return [index for index, each in enumerate(columns) if isinstance(each, NumberColumn)]


class _Builder:
    """Collects a column block by block. Its first cells tell whether to parse it as numbers."""

    def __init__(self, sample: list[str], may_have_commas: bool) -> None:
        self._point: Mark = "," if may_have_commas and "," in "".join(sample) else "."
        filled = [cell for cell in sample[:20] if cell.lower() not in MISSING]
        numbers = [cell for cell in filled if POINT_NUMBER.fullmatch(cell.replace(",", "."))]
        self._is_numeric = 2 * len(numbers) >= len(filled)
        self._has_gaps = any(cell in _MISSING for cell in sample)
        self._texts: list[str] = []
        self._plain: list[Floats] = []
        self._others: list[Any] = []

    def add(self, cells: Any) -> None:
        if not self._is_numeric:
            self._others.append(cells)
        elif len(cells):
            whole = pa.ListArray.from_arrays([0, len(cells)], cells)
            self._texts.append(compute.binary_join(whole, "\n")[0].as_py())
            if self._point == "," and any(f",{end}" in f"{self._texts[-1]}\n" for end in "\neE"):
                raise _IrregularError  # Unlike "12.", "12," is no number.
            plain = self._parsed(cells).to_numpy(zero_copy_only=False)
            if not (is_plain := np.isfinite(plain)).all():
                self._others.append(cells.filter(~is_plain))
                plain = np.where(is_plain, plain, np.nan)
            self._plain.append(plain)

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

    def finish(self) -> Column:
        others = Coded.of_arrow(pa.chunked_array(self._others, pa.string()))
        texts, plain = self._texts, self._plain
        self._texts, self._plain, self._others = [], [], []
        if not self._is_numeric:
            return CodedColumn(others)
        return NumberColumn("\n".join(texts), np.concatenate(plain), others, self._point)


def _where(mask: Any, cells: Any) -> Any:
    """Make the cells outside a mask null, without copying their text."""
    buffers = [mask.buffers()[1], *cells.buffers()[1:]]
    assert cells.offset == mask.offset == 0
    return pa.Array.from_buffers(cells.type, len(cells), buffers)


def _with_marks_swapped(cells: Any) -> Any:
    *buffers, text = cells.buffers()
    swapped = pa.py_buffer(text.to_pybytes().translate(bytes.maketrans(b",.", b".,")))
    return pa.Array.from_buffers(cells.type, len(cells), [*buffers, swapped], offset=cells.offset)
