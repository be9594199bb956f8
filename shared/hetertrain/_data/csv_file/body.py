"""Parses the rows below a header with pyarrow, without those that a logger did not finish.

pyarrow parses the file block by block, and reports the rows of another length. Those and a few
other suspects are judged by the rules below. pyarrow then parses the mended ones again.

A last row without a line end is kept, unless it has too few cells, an open quotation mark or half a
character, the file's size is a multiple of 4,096 bytes, or its last cell looks cut. A row that NUL
bytes interrupt is skipped. A row that ends early is filled with empty cells, unless it was cut. A
row with too many cells is skipped; two in a row, or more than one in ten, are an error.
"""

import csv
from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass
from itertools import islice, pairwise
from pathlib import Path
from typing import Any

import numpy as np

from hetertrain._data.csv_file.cells import width_of
from hetertrain._data.csv_file.column import Positions, arrow
from hetertrain._data.csv_file.content import LINE_BYTES_MAX, FileText
from hetertrain._data.csv_file.cuts import (
    could_start_row,
    is_whole_after_nul,
    joined_rows,
    looks_cut,
    shape_of,
)
from hetertrain._data.csv_file.header import HeaderRow
from hetertrain._data.csv_file.quotes import HIDDEN_CR, HIDDEN_LF, LINE_ENDS, Damage, Quotes
from hetertrain._data.csv_file.shifts import Shifts
from hetertrain_core.base.errors import TableError

SAMPLE_ROWS = 200
ROWS_PER_MISFIT = 10
"""More malformed rows, or two in a row, are a fault of the file's form and not of power cuts."""
COLUMNS_MAX = 200_000
"""A flattened image of 224 x 224 pixels in three colours fits."""
_BUFFER_BYTES = 4096
"""Buffers and disks write multiples of this."""
_BLOCK_BYTES, _BLOCK_BYTES_PER_COLUMN = 1 << 19, 1 << 14


@dataclass(frozen=True, slots=True)
class ParsedRows:
    """The rows that a ``CsvBody`` has kept."""

    table: Any
    """A ``pyarrow.Table`` of text, which names the columns by position. An empty cell is null."""
    lines: Positions
    """Each row's last line number."""
    num_skipped: int
    is_whole: bool
    """Whether the file was read to its end."""


class CsvBody:
    """One pass over a file's rows, which keeps the ``wanted`` columns, the first and the last."""

    def __init__(
        self, content: FileText, header: HeaderRow, shifts: Shifts, wanted: Iterable[int]
    ) -> None:
        self._content, self._header, self._shifts = content, header, shifts
        self._width, self._separator = len(header.cells), header.separator.encode()
        self._quotes = Quotes(self._separator)
        names = list(map(str, range(shifts.length)))
        self._kept = [names[index] for index in sorted({0, *wanted, self._width - 1})]
        self._surplus = names[self._width :]
        pa = arrow()
        self._last_name = pa.scalar(header.cells[-1], pa.string())
        self._reading = pa.csv.ReadOptions(column_names=names, use_threads=False)
        self._converting = pa.csv.ConvertOptions(
            column_types=dict.fromkeys(names, pa.string()),
            include_columns=self._kept + self._surplus,
            null_values=[""],
            strings_can_be_null=True,
            check_utf8=False,
        )
        self._line, self._num_skipped, self._num_with_nul = header.line, 0, 0
        self._earlier: deque[bytes] = deque(maxlen=2)
        """The previous blocks, for the rows above a suspect near the start of one."""
        self._lines: list[bytes] = []
        """The current block's lines. Those that were skipped are empty."""
        self._misfits: dict[int, TableError] = {}
        self._short_forms: set[tuple[int, str]] = set()
        """The length and the last cell's shape of rows that end early without being cut."""

    def read(self, start: int, rows_min: int | None = None) -> ParsedRows:
        """Parse from an offset to the file's end, or until there are ``rows_min`` rows.

        Raises:
            TableError: the rows do not fit the header.
        """
        size = min(max(_BLOCK_BYTES, _BLOCK_BYTES_PER_COLUMN * self._width), LINE_BYTES_MAX)
        size = size // 16 if rows_min else size  # A sample needs few bytes.
        blocks, tables, numbers = self._content.blocks(start, size), list[Any](), list[Any]()
        while not tables or rows_min is None or sum(map(len, numbers)) < rows_min:
            if not (block := next(blocks, b"")) and tables:
                break
            first, num_misfits = self._line + 1, len(self._misfits)
            table, positions = self._rows_of(*self._quotes.prepare(block, blocks))
            tables.append(table.select(self._kept))
            numbers.append((first + positions).astype(np.int32))
            if len(self._misfits) > num_misfits:
                self._check_neighbours(np.concatenate(numbers))
        table, lines = arrow().concat_tables(tables), np.concatenate(numbers)
        if is_whole := next(blocks, None) is None:
            self._check_counts(len(lines))
        if joined := joined_rows(table.column(0)):
            spans = pairwise([-1, *joined, len(lines)])
            table = arrow().concat_tables(table[before + 1 : stop] for before, stop in spans)
        return ParsedRows(
            table, np.delete(lines, joined), self._num_skipped + len(joined), is_whole
        )

    def _parse(self, block: bytes) -> tuple[Any, list[int]]:
        """Return a block's rows of the usual length, and the positions of its other lines."""
        pa, others = arrow(), list[int]()

        def skip(row: Any) -> str:
            others.append(row.number - 1)
            return "skip"

        parsing = pa.csv.ParseOptions(
            delimiter=self._header.separator, ignore_empty_lines=False, invalid_row_handler=skip
        )
        self._reading.block_size = len(block) + 2
        # pyarrow refuses an empty text, and takes a byte order mark at its start for no character.
        table = pa.csv.read_csv(
            pa.py_buffer(b"\n" + block), self._reading, parsing, self._converting
        )
        if self._quotes.has_long_cells:
            replace = pa.compute.replace_substring
            shown = [replace(replace(each, HIDDEN_CR, "\r"), HIDDEN_LF, "\n") for each in table]
            table = pa.table(shown, table.column_names)
        return table[1:], [position - 1 for position in others]

    def _rows_of(self, block: bytes, damaged: dict[int, Damage]) -> tuple[Any, Positions]:
        """Return a block's sound rows, and their positions among its lines."""
        table, suspects = self._parse(block)
        count = len(table) + len(suspects)
        positions = np.delete(np.arange(count), suspects)
        suspects += [*positions[self._unusual_rows(table)].tolist(), *damaged]
        suspects += [count - 1] if block and not block.endswith(LINE_ENDS) else []
        if suspects:
            self._lines, mended = block.splitlines(keepends=True), dict[int, bytes]()
            for position in sorted(set(suspects)):
                damage = damaged.get(position)
                line = self._rescued(position, *damage) if damage else self._lines[position]
                if text := line.strip() and self._mended(position, line):
                    mended[position] = text
                self._lines[position] = text and line
            rows = np.full(count, -1)  # For each line, its row in the two tables.
            rows[positions], rows[suspects] = np.arange(len(table)), -1
            rows[list(mended)] = len(table) + np.arange(len(mended))
            table = arrow().concat_tables([table, self._parse(b"".join(mended.values()))[0]])
            positions = np.flatnonzero(rows >= 0)
            table, block = table.take(rows[positions]), b"".join(self._lines)
        self._line += count
        self._earlier.append(block)
        return table, positions

    def _unusual_rows(self, table: Any) -> Any:
        """Return the rows that may be empty, may be the header, or have surplus values."""
        compute, last = arrow().compute, table.column(self._kept[-1])

        def are_blank(cells: Any) -> Any:
            return compute.or_kleene(cells.is_null(), compute.utf8_is_space(cells))

        found = compute.and_(are_blank(table.column(0)), are_blank(last))
        found = compute.or_kleene(found, compute.equal(last, self._last_name))
        for name in self._surplus:
            found = compute.or_kleene(found, compute.invert(are_blank(table.column(name))))
        return compute.indices_nonzero(found.combine_chunks()).to_numpy()

    def _rescued(self, position: int, line: bytes, follows_long_cell: bool) -> bytes:
        """Count a damaged line, and return the whole row that follows its NUL bytes, if any."""
        self._num_skipped += 1
        if b"\0" in line:
            self._num_with_nul += 1
            rest = line.rpartition(b"\0")[2]
            cells = self._split([rest])[0] if self._quotes.row.fullmatch(rest) else []
            is_row = len(cells) >= self._width and self._fits(cells)
            return rest * (is_row and is_whole_after_nul(self._above(position), cells, line))
        if line.endswith(LINE_ENDS):
            error = self._error(position, "unbalanced quotation marks: close or double them")
            if follows_long_cell or not self._above(position):
                raise error
            self._misfits[self._line + position + 1] = error
        return b""

    def _mended(self, position: int, line: bytes) -> bytes:
        """Return a line with the usual number of cells, or nothing if it is to be skipped."""
        (cells,), header = self._split([line]), self._header.cells
        check_width(self._content.path, self._line + position + 1, len(cells))
        if not any(map(str.strip, cells)):
            return b""
        if not self._fits(cells):
            self._misfits[self._line + position + 1] = self._misfit(position, cells)
        elif (
            len(header) > 1
            and cells[0].endswith(header[0])
            and cells[1 : self._width] == header[1:]
        ):
            if cells[0] == header[0]:  # Loggers repeat the header, also after a cut row.
                return b""
        elif not self._is_unfinished(position, cells, line):
            if not (missing := self._shifts.length - len(cells)):
                return line
            text = line.rstrip(b"\r\n") + self._separator * missing
            return text.rsplit(self._separator, max(0, -missing))[0] + b"\n"
        self._num_skipped += 1
        return b""

    def _fits(self, cells: list[str]) -> bool:
        is_longer = len(cells) > self._width
        return not is_longer or (
            width_of(cells) <= self._width and not self._shifts.is_shifted(cells)
        )

    def _is_unfinished(self, position: int, cells: list[str], line: bytes) -> bool:
        if not line.endswith(LINE_ENDS):
            above, width = self._above(position), self._width
            if self._content.size % _BUFFER_BYTES == 0 or len(cells) < min(
                [width, *map(len, above)]
            ):
                return True
            return len(cells) <= width and not line.endswith(b'"') and looks_cut(above, cells)
        form = len(cells), shape_of(cells[-1])
        if len(cells) >= self._width or form in self._short_forms:
            return False
        above = self._above(position)
        if len(cells) == 1 and not could_start_row(above, cells[0]):
            raise self._misfit(position, cells)
        if len(cells) == 1 or looks_cut(above, cells):
            return True
        self._short_forms.add(form)
        return False

    def _above(self, position: int) -> list[list[str]]:
        """Return the cells of the rows above a line, which show how whole rows are written."""
        upwards = filter(None, map(self._lines.__getitem__, range(position - 1, -1, -1)))
        lines = list(islice(upwards, SAMPLE_ROWS))[::-1]
        if len(lines) < SAMPLE_ROWS:
            lines = b"".join(self._earlier).splitlines()[len(lines) - SAMPLE_ROWS :] + lines
        return self._split(lines)

    def _split(self, lines: list[bytes]) -> list[list[str]]:
        return list(csv.reader(map(bytes.decode, lines), delimiter=self._header.separator))

    def _check_neighbours(self, kept: Positions) -> None:
        """Refuse the file if no row was kept between two malformed ones."""
        lines = list(self._misfits)
        if len(repeats := np.flatnonzero(np.diff(np.searchsorted(kept, lines)) == 0)):
            raise self._misfits[lines[repeats[0]]]

    def _check_counts(self, count: int) -> None:
        """Refuse a file that has too many malformed rows for its ``count`` of sound ones."""
        if len(self._misfits) > max(min(1, count), count / ROWS_PER_MISFIT):
            raise next(iter(self._misfits.values()))
        if self._num_with_nul > 1 and not count:
            path = self._content.path
            raise TableError(f"{path} has NUL bytes in every row: save it without padding")

    def _misfit(self, position: int, cells: list[str]) -> TableError:
        separator = self._header.separator
        if len(cells) > self._width >= width_of(cells):
            return self._error(
                position,
                "it has more cells than other rows, so its later columns may be shifted: "
                f"quote cells that contain {separator!r}, or set trailing_separator if it only "
                "ends in one",
            ).ambiguous()
        return self._error(
            position,
            f"expected {self._width} cells as in the header (line {self._header.line}), found "
            f"{width_of(cells)}: name every column, quote cells that contain {separator!r}, and "
            "remove lines that are not rows. If the header is another line, pass header_line",
        )

    def _error(self, position: int, problem: str) -> TableError:
        return TableError(f"{self._content.path}, line {self._line + position + 1}: {problem}")


def check_width(path: Path, line: int, width: int) -> None:
    """Raise ``TableError`` if a row has too many cells."""
    if width > COLUMNS_MAX:
        raise TableError(
            f"{path}, line {line}: it has {width:,} columns, and the limit is {COLUMNS_MAX:,}: end "
            "each row with a line break, and keep larger arrays in files of their own"
        )
