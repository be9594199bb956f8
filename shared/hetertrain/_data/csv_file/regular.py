"""Parses a regular CSV file with pyarrow, for logs and for ``read_columns``.

A file is *regular* if ``CsvBody`` would skip none of its rows but empty ones and a cut last one,
and each row is one line with one cell for each column. All other files are left to ``CsvBody``.
"""

import codecs
import re
from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import Any

import numpy as np
import pyarrow as pa
from pyarrow import compute, csv

from hetertrain._data.csv_file import CsvFile
from hetertrain._data.csv_file.arrow_columns import Builder, NumberColumn
from hetertrain._data.csv_file.cells import Mark, kind_of
from hetertrain._data.csv_file.column import CsvColumn, Positions
from hetertrain._data.csv_file.cuts import PATTERN_ROWS, looks_joined
from hetertrain._data.csv_file.survey import ColumnSurvey
from hetertrain_core.base.errors import TableError

_BLOCK_BYTES, _BLOCK_BYTES_PER_COLUMN = 1 << 20, 1 << 15


def parse(
    source: Any,
    file: CsvFile,
    kinds: Mapping[int, Any],
    *,
    keeps_empty_lines: bool = False,
    **options: Any,
) -> Any:
    """Return some columns of a file's rows as a ``pyarrow.Table``, which names them by position.

    Args:
        source: whole lines, as a stream or a buffer of pyarrow.
        file: the file that they are from.
        kinds: the Arrow type of each column to read, by its position.
        keeps_empty_lines: whether an empty line gives a row.
        options: further arguments of ``ConvertOptions``.

    Raises:
        pyarrow.ArrowInvalid: a row has another length, or a cell another type.
    """
    names, types = list(map(str, range(len(file.columns)))), {str(n): kinds[n] for n in kinds}
    block_bytes = 2 * _block_bytes(file)
    # Threads cost a short text more than they gain.
    is_long = not isinstance(source, pa.Buffer) or source.size > block_bytes
    block_bytes = block_bytes if is_long else source.size + 1
    return csv.read_csv(
        source,
        csv.ReadOptions(column_names=names, use_threads=is_long, block_size=block_bytes),
        csv.ParseOptions(delimiter=file.separator, ignore_empty_lines=not keeps_empty_lines),
        csv.ConvertOptions(column_types=types, include_columns=list(types), **options),
    )


class _IrregularError(Exception):
    """The file needs the parser in Python."""


def read_regular(file: CsvFile, decimal: Mark | None) -> ColumnSurvey | None:
    """Survey the rows that ``file.rows`` yields, and set its ``rows_skipped``.

    The result is None if the file may not be regular.
    """
    with suppress(_IrregularError, pa.ArrowInvalid, TableError):
        if not (part := file.whole_lines(file.header_line, is_exact=True)):
            return None
        may_have_commas = decimal == "," or (not decimal and file.may_have_decimal_commas)
        sample = [cells for _, cells in file.first_rows]
        expected = (
            len(part) * len(sample) // sum(len(",".join(each)) + 1 for each in sample or [[]])
        )
        builders = [
            Builder([cells[index] for cells in sample], may_have_commas, expected + expected // 8)
            for index in range(len(file.columns))
        ]
        lines, first_cells, line = [], [], file.header_line + 1
        as_text = dict.fromkeys(range(len(builders)), pa.string())
        for block in _blocks(file, part):
            table = parse(block, file, as_text, keeps_empty_lines=True)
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
        return ColumnSurvey(
            columns, np.concatenate(lines), decimal, file.separator, rewritten=commas
        )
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
    data = np.frombuffer(b"\n%b\n" % block, np.uint8)
    quotes = np.flatnonzero(data == ord('"'))
    is_break = data == ord("\n")
    breaks = np.flatnonzero(is_break | (data == ord("\r")) if b"\r" in block else is_break)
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
    for column in table.columns:
        cells = column if empty is rows else column.take(empty)
        is_empty = compute.binary_length(cells).to_numpy() == 0
        empty = empty[is_empty | compute.utf8_is_space(cells).to_numpy()]
        if not len(empty):
            return rows
    return np.delete(rows, empty)


def _check_joins(cells: Any, column: CsvColumn, *, is_cut: bool) -> None:
    """Put the few first cells to ``looks_joined`` whose lengths leave that possible."""
    lengths = compute.utf8_length(cells).to_numpy()
    rows = np.flatnonzero(lengths[PATTERN_ROWS:] > lengths[PATTERN_ROWS - 1 : -1]) + PATTERN_ROWS
    if is_cut and len(cells) - 1 in rows[-1:]:
        raise _IrregularError  # The cut row has a say.
    is_number = np.full(len(cells), is_numeric := isinstance(column, NumberColumn))
    if is_numeric:
        is_number[column.others()[0]] = False
    # Only fractions and spaces give cells of different lengths one shape.
    has_shapes = is_numeric or bool(re.search(r"[., \t]", column.words()))
    for back in range(2, PATTERN_ROWS + 1):
        rows = rows[(lengths[rows - back] == lengths[rows - 1]) | (has_shapes & ~is_number[rows])]
    if is_number[rows].any():  # Such a column has to count up.
        falls = np.zeros(len(cells), np.int32)
        np.cumsum(compute.greater_equal(cells[:-1], cells[1:]).to_numpy(), out=falls[1:])
        rows = rows[~is_number[rows] | (falls[rows - 1] == falls[rows - PATTERN_ROWS])]
    for row in rows.tolist():
        near = [[cell] for cell in cells[row - PATTERN_ROWS : row + 2].to_pylist()]
        if looks_joined(near[:PATTERN_ROWS], near[PATTERN_ROWS], [*near, []][PATTERN_ROWS + 1]):
            raise _IrregularError


def _comma_columns(file: CsvFile, columns: list[CsvColumn]) -> list[int]:
    """Return ``CsvFile.comma_columns`` of a file that has only one decimal mark."""
    kinds = [
        {kind_of(cell.strip().removesuffix("-")) for cell in set(text.split("\n"))}
        for text in (f"{each.evidence()}\n{each.words()}" for each in columns)
    ]
    if not any("comma" in each for each in kinds):
        return []
    for column, found in zip(columns, kinds, strict=True):
        if isinstance(column, NumberColumn):
            is_clear = "text" not in found and not column.has(".")
        else:
            is_clear = "text" in found and not found & {"comma", "point", "ambiguous point"}
        if not is_clear:
            raise _IrregularError
    if file.rows_below_header:
        raise _IrregularError
    return [index for index, each in enumerate(columns) if isinstance(each, NumberColumn)]
