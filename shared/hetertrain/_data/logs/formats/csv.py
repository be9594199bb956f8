"""CSV, with a column for each signal or with rows of time, name and value; recordings are such.

``CsvFile`` finds the dialect. pyarrow parses a regular file if it is installed; ``CsvFile`` parses
all others, with the same result.
"""

import math
import os
import re
from array import array
from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import replace
from functools import partial
from itertools import islice
from pathlib import Path
from typing import Any

import numpy as np

from hetertrain._data.csv_file import CsvFile
from hetertrain._data.csv_file.body import SAMPLE_ROWS, Record
from hetertrain._data.csv_file.cells import (
    AMBIGUOUS_NUMBER,
    COMMA_NUMBER,
    POINT_NUMBER,
    split_quantity,
)
from hetertrain._data.csv_file.content import FileText, PlainFile
from hetertrain._data.csv_file.numbers import POINTED, AmbiguousNumberError, mark_of, marks_shown
from hetertrain._data.csv_file.sections import join_sections
from hetertrain._data.csv_file.survey import without
from hetertrain._data.logs.log import BYTES_MAX, Log, SignalSelection, check_size
from hetertrain._data.logs.tabular.dates import with_leading_zeros
from hetertrain._data.logs.tabular.table_columns import (
    Column,
    NumericColumn,
    Texts,
    from_arrow,
    number_in,
)
from hetertrain._data.logs.tabular.table_head import Head
from hetertrain._data.logs.tabular.table_header_rows import read_head
from hetertrain._data.logs.tabular.table_images import is_image
from hetertrain._data.logs.tabular.tabular import Layout
from hetertrain_core.base.errors import LogError, TableError
from hetertrain_core.protocol.signals.units import is_unit

_RECORDING = re.compile(r"\d{8}-.*\.csv\.gz")
_ISO = re.compile(r"\d{4}-\d\d-\d\d[T ][\d:.]+(Z|[+-][\d:]+)?")
_SUFFIX = re.compile(r"(?<=\d) ?[^\W\deE].*")
_BATCH_ROWS = 4096


def read(path: Path, selection: SignalSelection) -> Log:
    """Read the selected columns. Units stand in the header, in a row beside it, or in the cells."""
    options = selection.table
    open_file = partial(
        CsvFile,
        path,
        keeps_numbers=options.decimal is not None,
        trailing_separator=bool(options.trailing_separator),
    )
    file = open_file(BYTES_MAX, is_streamed=True, header_line=options.header_line)
    if any(map(is_image, file.columns)) and any(map(_is_number, file.columns)):
        table = _Table(path, open_file(content=_with_header(file), header_line=1), selection)
        table.head.assume("It has no header, so its columns are named column1, column2 and so on.")
        return table.read_any()
    if not (joined := join_sections(file, 2 * SAMPLE_ROWS)):
        table = _Table(path, file, selection)
        if log := table.read_regular():
            return log
        if not (joined := join_sections(file)):
            return table.read_any()
    table = _Table(path, open_file(content=joined[0]), selection)
    table.head.assume("Its columns change at a repeated header, and are matched by name.")
    log = table.read_regular() or table.read_any()
    return replace(log, skipped_rows=log.skipped_rows + joined[1])


def _with_header(file: CsvFile) -> FileText:
    """Number the columns of a file whose first row is data."""
    header = file.separator.join(f"column{n + 1}" for n in range(len(file.columns)))
    rows = file.content.open().read().splitlines(keepends=True)[file.header_line - 1 :]
    num_misfits = sum(row.count(b",") not in (0, rows[0].count(b",")) for row in rows)
    if file.separator == "," and num_misfits > 2 + len(rows) / 100:
        raise LogError(
            "it has no header, and its rows differ in length, as they do with decimal commas: "
            "write its numbers with decimal points"
        )
    return FileText(b"".join([f"{header}\n".encode(), *rows]), "utf-8-sig", False)


class _Table:
    """A file whose layout has been found from its first rows."""

    def __init__(self, path: Path, file: CsvFile, selection: SignalSelection) -> None:
        self._file, self._decimal = file, selection.table.decimal
        below = file.rows_below_header
        self._after = below[-1][0] if below else file.header_line
        rows = [cells for _, cells in file.first_rows[len(below) :]]
        sample = [[row[n].strip() for row in rows if row[n]] for n in range(len(file.columns))]
        self.head: Head = read_head(file, sample, is_certain=bool(selection.table.header_line))
        if file.has_surplus_cells:
            self.head.assume("Its rows have an empty cell more than its header, which is left out.")
        self._sample = [self.head.cells(n) or cells for n, cells in enumerate(sample)]
        self._numeric = {n for n, c in enumerate(sample) if not c or any(map(_is_number, c))}
        is_recording = bool(_RECORDING.fullmatch(path.name)) and file.columns[0] == "time"
        self._layout = Layout(self.head, selection, is_recording=is_recording)
        self._may_have_summaries = not is_recording and file.may_have_summaries(self._decimal)
        self._written = [_SUFFIX.sub("", "\n".join(cells)) for cells in sample]

    def read_regular(self) -> Log | None:
        """Parse with pyarrow. After None, ``read_any`` reads the file or names the cause."""
        with suppress(ImportError, TableError):
            if not self._may_have_summaries and (columns := self._parse_regular()):
                return self._layout.log(columns, self._numeric, self._file.rows_skipped)
        return None

    def read_any(self) -> Log:
        """Parse in Python."""
        left_out = set[int]()
        if self._may_have_summaries:
            left_out = self._file.survey(self._decimal, self._rows()).summary_rows_of_log()
        columns = self._parse_any(without(self._rows(), left_out))
        columns |= self._without_thousands(columns, self._file.comma_columns)
        return self._layout.log(columns, self._numeric, self._file.rows_skipped + len(left_out))

    def _rows(self) -> Iterator[Record]:
        return (row for row in self._file.rows() if row[0] > self._after)

    def _without_thousands(
        self, columns: Mapping[int, Column], with_decimal_commas: Collection[int]
    ) -> dict[int, Column]:
        """Return the columns whose points separate thousands, without those points.

        Raises:
            LogError: a column's ``1.250`` can be read in two ways.
        """
        numeric = set() if self._decimal else self._numeric
        texts = {n: c for n, c in columns.items() if isinstance(c, Texts) and n in numeric}
        written = {n: _SUFFIX.sub("", "\n".join(each.distinct)) for n, each in texts.items()}
        for index in written.keys() & with_decimal_commas:
            written[index] = written[index].replace(".", ",")
        shown, changed = marks_shown([*self._written, *written.values()]), dict[int, Column]()
        for index, text in written.items():
            mark = mark_of(text, shown, self._file.separator)
            # ``TableValues`` judges the commas that are still in the cells.
            if mark is None and (index in with_decimal_commas or "." in text):
                raise self.head.refusal(
                    f"a {'point' if '.' in text else 'comma'} in {self.head.names[index]!r} may "
                    "separate decimals or thousands: pass decimal='.' if 1,234 is over a thousand, "
                    "or pass decimal=',' if 1.234 is"
                )
            if mark == "," and "." in text:
                cells = texts[index].distinct
                plain = [c.replace(".", "") if POINTED.match(c.strip()) else c for c in cells]
                changed[index] = replace(texts[index], distinct=plain)
        return changed

    def _doubtful(self, columns: Mapping[int, Column]) -> list[int]:
        """Return the parsed columns whose text may show that they have thousands."""
        shown, found = marks_shown(self._written), []
        for index, column in () if self._decimal else columns.items():
            text = self._written[index]
            if isinstance(column, Texts) or column.unit:
                continue
            if "." in text or "," in text:
                found += [index] * (mark_of(text, shown, self._file.separator) is None)
            elif not re.search(r"\d{5}", text):  # The first thousand may come after the sample.
                sizes = np.abs(column.values[column.values != np.rint(column.values)])
                found += [index] * bool((sizes >= 1).any() and not (sizes < 1).any())
        return found

    def _parse_any(self, records: Iterator[Record]) -> dict[int, Column]:
        needed = self._layout.needed()
        num_signals = max(1, len(needed) - 1 - len(self._layout.labels()))
        distinct: dict[int, dict[str, int]] = {index: {} for index in needed}
        codes = {index: array("i") for index in needed}
        rows = (cells for _, cells in records)
        while batch := list(islice(rows, _BATCH_ROWS)):
            for index, seen in distinct.items():
                codes[index].extend([seen.setdefault(row[index], len(seen)) for row in batch])
            check_size(num_samples=len(codes[needed[0]]) * num_signals)
        return {index: Texts(list(distinct[index]), np.asarray(codes[index])) for index in needed}

    def _parse_regular(self) -> dict[int, Column] | None:
        """Return the needed columns; None if a row or a cell is unlike those of the sample."""
        import pyarrow as pa

        file, sample, layout = self._file, self._sample, self._layout
        if not (lines := file.whole_lines(self._after)):
            return None
        has_commas = file.may_have_decimal_commas and any(
            "," in cell and COMMA_NUMBER.fullmatch(cell) and not AMBIGUOUS_NUMBER.fullmatch(cell)
            for cells in sample
            for cell in cells
        )
        if self._decimal:
            has_commas = self._decimal == ","
        elif file.may_have_decimal_commas and not has_commas:
            return None  # Only the whole file tells what 1.234 means.
        kinds: dict[int, Any] = {}
        needed, labels = layout.needed(), layout.labels()
        for index in needed:
            kind, cell = pa.dictionary(pa.int32(), pa.string()), next(iter(sample[index]), "0")
            if index == layout.time and index not in labels and (iso := _ISO.fullmatch(cell)):
                if not with_leading_zeros(sample[index]):
                    kind = pa.timestamp("ns", "UTC" if iso[1] else None)
            elif POINT_NUMBER.fullmatch(cell.replace(",", ".")) and index not in labels:
                kind = pa.float64()
            elif has_commas and any(map(AMBIGUOUS_NUMBER.fullmatch, sample[index])):
                return None
            kinds[index] = kind
        with suppress(pa.ArrowInvalid):
            columns = self._parse_arrow(lines, kinds, has_commas)
            return (
                None
                if _is_suspect(columns[layout.time])
                else self._checked(columns, lines, has_commas)
            )
        return None

    def _checked(
        self, columns: dict[int, Column], lines: range, has_commas: bool
    ) -> dict[int, Column]:
        """Return pyarrow's columns, unless the text of one shows that it may have thousands."""
        import pyarrow as pa

        if doubtful := self._doubtful(columns):
            as_text = dict.fromkeys(doubtful, pa.dictionary(pa.int32(), pa.string()))
            self._without_thousands(self._parse_arrow(lines, as_text), doubtful * has_commas)
        return columns | self._without_thousands(columns, ())

    def _parse_arrow(
        self, lines: range, kinds: dict[int, Any], has_commas: bool = False
    ) -> dict[int, Column]:
        from hetertrain._data.csv_file.regular import parse

        with _arrow_stream(self._file.content, lines) as stream:
            table = parse(
                stream,
                self._file,
                kinds,
                null_values=["", "-", "NA", "null"],
                decimal_point="," if has_commas else ".",
            )
        check_size(num_samples=len(table) * max(1, len(kinds) - 1 - len(self._layout.labels())))
        return {index: from_arrow(table.column(str(index))) for index in kinds}


def _is_number(cell: str) -> bool:
    try:
        number, suffix = split_quantity(cell)
        return number_in(number if is_unit(suffix) else cell) not in (None, math.inf)
    except AmbiguousNumberError:
        return True


@contextmanager
def _arrow_stream(content: FileText | PlainFile, part: range) -> Iterator[Any]:
    """Give pyarrow a stream of its own kind, which its threads read without calling Python."""
    import pyarrow as pa

    if isinstance(content, FileText):
        yield pa.py_buffer(memoryview(content.utf8)[part.start : part.stop])
        return
    with pa.OSFile(os.fsencode(content.path)) as file:
        yield file.get_stream(content.start + part.start, len(part))
    content.check()


def _is_suspect(time: Column) -> bool:
    """Tell whether a row may be empty, a repeated header, or appended to a cut time."""
    if not isinstance(time, NumericColumn):
        return any(not cell[:1].isdigit() for cell in time.distinct[:-1])
    times = time.values
    falls = np.flatnonzero(times[2:] < times[1:-1]) + 1
    is_spike = (times[falls] > 2 * times[falls + 1]) & (times[falls - 1] <= times[falls + 1])
    return time.is_empty is not None or bool(is_spike.any())
