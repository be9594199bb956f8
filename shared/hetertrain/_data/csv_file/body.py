"""The rows below a header, without those that a logger did not finish.

A last row without a line end is kept, unless it has too few cells, an open quotation mark or half a
character, the file's size is a multiple of 4,096 bytes, or its last cell looks cut. A row that NUL
bytes interrupt is skipped. A row that ends early is filled with empty cells, unless it was cut. A
row with too many cells is skipped; two in a row, or more than one in ten, are an error.
"""

import csv
from collections import deque
from collections.abc import Iterator
from itertools import chain, pairwise
from pathlib import Path

from hetertrain._data.csv_file.cuts import (
    PATTERN_ROWS,
    could_start_row,
    is_whole_after_nul,
    looks_cut,
    looks_joined,
)
from hetertrain._data.csv_file.shifts import Shifts
from hetertrain_core.base.errors import TableError

SAMPLE_ROWS = 200
ROWS_PER_MISFIT = 10
"""More malformed rows, or two in a row, are a fault of the file's form and not of power cuts."""
COLUMNS_MAX = 200_000
"""A flattened image of 224 x 224 pixels in three colours fits."""
_LINE_ENDS = ("\r", "\n")

Record = tuple[int, list[str]]
"""A row's last line number, and its cells."""


class CsvBody:
    """One pass over ``lines``, which yields rows with one cell per column.

    ``is_cut``: a last row without a line end is unfinished, however it looks.
    ``shifts``: finds the rows whose surplus is more than a trailing separator.
    """

    def __init__(
        self,
        path: Path,
        lines: Iterator[str],
        separator: str,
        header: Record,
        is_cut: bool,
        shifts: Shifts | None,
    ) -> None:
        self._path, self._source, self._separator, self._is_cut = path, lines, separator, is_cut
        self._header_line, self._header = header
        self._width, self._shifts = len(self._header), shifts
        self._above: deque[list[str]] = deque(maxlen=SAMPLE_ROWS)
        self._taken: list[str] = []
        """The lines of the row that is being parsed."""
        self._again: deque[str] = deque()
        self.rows_skipped = 0

    def __iter__(self) -> Iterator[Record]:
        header, width = self._header, self._width
        rows = chain(self._fitting(), [(0, [], "")])
        damaged = 0
        for (line, cells, text), (_, below, _) in pairwise(rows):
            if "\0" in text:
                self.rows_skipped, damaged = self.rows_skipped + 1, damaged + 1
                if len(cells) < width or not is_whole_after_nul(self._above, cells, text):
                    continue
            if repeats_header(cells, header):
                self.rows_skipped += cells[0] != header[0]  # Loggers repeat it when they restart.
            elif self._is_unfinished(line, cells, text) or looks_joined(self._above, cells, below):
                self.rows_skipped += 1
            else:
                self._above.append(cells)
                yield line, cells[:width] + [""] * (width - len(cells))
        if damaged > 1 and not self._above:
            raise TableError(f"{self._path} has NUL bytes in every row: save it without padding")

    def _is_unfinished(self, line: int, cells: list[str], text: str) -> bool:
        above, width = self._above, self._width
        if not text.endswith(_LINE_ENDS):
            if self._is_cut or len(cells) < min([width, *map(len, above)]):
                return True
            return len(cells) <= width and not text.endswith('"') and looks_cut(above, cells)
        if len(cells) >= width:
            return False
        if len(cells) == 1 and not could_start_row(above, cells[0]):
            raise self._error(line, cells)
        return len(cells) == 1 or looks_cut(above, cells)

    def _fitting(self) -> Iterator[tuple[int, list[str], str]]:
        """Yield the records, without the few that are two rows run together."""
        count, misfits, previous = 0, 0, None
        first: TableError | None = None
        for line, cells, text in self._records():
            is_broken = isinstance(cells, csv.Error)
            if isinstance(cells, list) and self._fits(cells):
                count, previous = count + 1, None
                yield line, cells, text
                continue
            self.rows_skipped += 1
            if "\0" in text or (is_broken and not text.endswith(_LINE_ENDS)):
                continue
            if previous or (is_broken and not count):
                raise previous or self._error(line, cells)
            previous = self._error(line, cells)
            first, misfits = first or previous, misfits + 1
        if first and (not count or misfits > max(1, count / ROWS_PER_MISFIT)):
            raise first

    def _fits(self, cells: list[str]) -> bool:
        if len(cells) <= self._width:
            return True
        is_shifted = self._shifts is not None and self._shifts.is_shifted(cells)
        return not is_shifted and not any(map(str.strip, cells[self._width :]))

    def _records(self) -> Iterator[tuple[int, list[str] | csv.Error, str]]:
        """Yield each row's last line number, its cells, and that line."""
        line, taken, is_multiline = self._header_line, self._taken, False
        while True:
            try:
                for cells in csv.reader(self._lines(), delimiter=self._separator, strict=True):
                    line += len(taken)
                    check_width(self._path, line, len(cells))
                    is_multiline = is_multiline or len(taken) > 1
                    if any(map(str.strip, cells)) or "\0" in taken[-1]:
                        yield line, cells, taken[-1]
                    taken.clear()
            except csv.Error as error:
                line += 1
                if is_multiline and not taken[-1].endswith(_LINE_ENDS):
                    yield line, error, taken[-1]
                elif is_multiline or len(taken) > SAMPLE_ROWS:
                    raise self._error(line, error) from error
                else:  # An open quotation mark has swallowed the next rows.
                    yield line, error, taken[0]
                    self._again.extendleft(reversed(taken[1:]))
                taken.clear()
            else:
                return

    def _lines(self) -> Iterator[str]:
        """Yield the lines; of one with NULs, the part after the last."""
        while text := self._again.popleft() if self._again else next(self._source, ""):
            self._taken.append(text)
            if "\0" in text and len(self._taken) > 1:
                raise csv.Error("NUL in a quoted cell")
            yield text.rpartition("\0")[2]

    def _error(self, line: int, cells: list[str] | csv.Error) -> TableError:
        place = f"{self._path}, line {line}"
        if isinstance(cells, csv.Error):
            return TableError(f"{place}: unbalanced quotation marks ({cells})")
        if len(cells) > self._width >= width_of(cells):
            return TableError(
                f"{place}: it has more cells than other rows, so its later columns may be shifted: "
                f"quote cells that contain {self._separator!r}, or set trailing_separator if it "
                "only ends in one"
            ).ambiguous()
        return TableError(
            f"{place}: expected {self._width} cells as in the header (line {self._header_line}), "
            f"found {width_of(cells)}: name every column, quote cells that contain "
            f"{self._separator!r}, and remove lines that are not rows. If the header is another "
            "line, pass header_line"
        )


def repeats_header(cells: list[str], header: list[str]) -> bool:
    """Tell whether a row is the header again, which may follow a cut row."""
    return len(header) > 1 and cells[0].endswith(header[0]) and cells[1 : len(header)] == header[1:]


def are_all_kept(rows: list[list[str]], header: list[str]) -> bool:
    """Tell whether ``CsvBody`` surely yields these rows as they are, if they are whole lines."""
    if set(map(len, rows)) != {len(header)}:
        return False
    firsts = [cells[0] for cells in rows]
    if header[0] in "".join(firsts) and any(repeats_header(cells, header) for cells in rows):
        return False
    longer = (n for n in range(PATTERN_ROWS, len(rows)) if len(firsts[n]) > len(firsts[n - 1]))
    return not any(
        looks_joined(rows[n - PATTERN_ROWS : n], rows[n], [*rows[n + 1 : n + 2], []][0])
        for n in longer
    )


def check_width(path: Path, line: int, width: int) -> None:
    """Raise ``TableError`` if a row has too many cells."""
    if width > COLUMNS_MAX:
        raise TableError(
            f"{path}, line {line}: it has {width:,} columns, and the limit is {COLUMNS_MAX:,}: end "
            "each row with a line break, and keep larger arrays in files of their own"
        )


def width_of(cells: list[str]) -> int:
    """Count the cells up to the last one with a value."""
    if cells[-1].strip():
        return len(cells)
    return next(end for end in range(len(cells), 0, -1) if cells[end - 1].strip())
