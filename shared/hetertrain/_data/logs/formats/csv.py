"""CSV, with a column for each signal or with rows of time, name and value; recordings are such.

``CsvFile`` finds the dialect and parses the rows. ``Layout`` decides what the columns mean.
"""

import math
import re
from contextlib import suppress
from functools import partial
from itertools import islice
from pathlib import Path

import numpy as np

from hetertrain._data.csv_file import CsvFile
from hetertrain._data.csv_file.cells import is_blank, split_quantity
from hetertrain._data.csv_file.column import NumberColumn, arrow, column_of
from hetertrain._data.csv_file.content import FileText, read_content
from hetertrain._data.csv_file.numbers import AmbiguousNumberError, marks_shown
from hetertrain._data.csv_file.sections import join_sections
from hetertrain._data.csv_file.survey import ColumnSurvey
from hetertrain._data.logs.log import BYTES_MAX, Log, SignalSelection, check_size
from hetertrain._data.logs.tabular.dates import with_leading_zeros
from hetertrain._data.logs.tabular.table_columns import (
    Column,
    NumericColumn,
    from_arrow,
    number_in,
)
from hetertrain._data.logs.tabular.table_header_rows import read_head
from hetertrain._data.logs.tabular.table_images import is_image
from hetertrain._data.logs.tabular.tabular import Layout
from hetertrain_core.base.errors import LogError
from hetertrain_core.protocol.signals.units import is_unit

_RECORDING = re.compile(r"\d{8}-.*\.csv\.gz")
_ISO = re.compile(r"\d{4}-\d\d-\d\d[T ][\d:.]+(Z|[+-][\d:]+)?")


def read(path: Path, selection: SignalSelection) -> Log:
    """Read the selected columns. Units stand in the header, in a row beside it, or in the cells."""
    open_file = partial(CsvFile, trailing_separator=bool(selection.table.trailing_separator))
    content = read_content(path, BYTES_MAX, is_streamed=True)
    file = open_file(content, header_line=selection.table.header_line)
    if any(map(is_image, file.columns)) and any(map(_is_number, file.columns)):
        table = _Table(open_file(_with_header(file), header_line=1), selection)
        table.head.assume("It has no header, so its columns are named column1, column2 and so on.")
        return table.read()
    if joined := join_sections(file):
        table = _Table(open_file(joined[0]), selection)
        table.head.assume("Its columns change at a repeated header, and are matched by name.")
        return table.read(joined[1])
    return _Table(file, selection).read()


def _with_header(file: CsvFile) -> FileText:
    """Number the columns of a file whose first row is data."""
    header = file.separator.join(f"column{n + 1}" for n in range(len(file.columns)))
    rows = list(islice(file.content.lines(), file.header_line - 1, None))
    num_misfits = sum(row.count(b",") not in (0, rows[0].count(b",")) for row in rows)
    if file.separator == "," and num_misfits > 2 + len(rows) / 100:
        raise LogError(
            "it has no header, and its rows differ in length, as they do with decimal commas: "
            "write its numbers with decimal points"
        )
    return FileText.of(file.content.path, b"".join([f"{header}\n".encode(), *rows]))


class _Table:
    """A file whose layout has been found from its first rows."""

    def __init__(self, file: CsvFile, selection: SignalSelection) -> None:
        self._file, self._decimal = file, selection.table.decimal
        rows = [cells for _, cells in file.first_rows[len(file.rows_below_header) :]]
        sample = [[row[n].strip() for row in rows if row[n]] for n in range(len(file.columns))]
        self.head = read_head(file, sample, is_certain=bool(selection.table.header_line))
        if file.has_surplus_cells:
            self.head.assume("Its rows have an empty cell more than its header, which is left out.")
        self._sample = sample
        self._numeric = {n for n, c in enumerate(sample) if not c or any(map(_is_number, c))}
        is_recording = (
            bool(_RECORDING.fullmatch(file.content.path.name)) and file.columns[0] == "time"
        )
        self._layout = Layout(self.head, selection, is_recording=is_recording)
        self._may_have_summaries = not is_recording and file.may_have_summaries(self._decimal)

    def read(self, num_skipped: int = 0) -> Log:
        """Parse the needed columns. ``num_skipped`` rows were left out before."""
        file, needed = self._file, self._layout.needed()
        wanted = None if self._may_have_summaries else needed
        survey = file.survey(self._decimal, len(file.rows_below_header), wanted)
        num_signals = max(1, len(needed) - 1 - len(self._layout.labels()))
        check_size(num_samples=len(survey.lines) * num_signals)
        left_out = survey.summary_rows_of_log() if self._may_have_summaries else set()
        for index in needed if left_out else ():
            rows = np.delete(np.arange(len(survey.lines)), list(left_out))
            survey.columns[index] = column_of(survey.columns[index].stored.take(rows))
            survey.evidence[index] = survey.columns[index].evidence()
        self.head.marks = marks_shown(survey.evidence)
        columns = {index: self._column(survey, index) for index in needed}
        num_skipped += survey.num_skipped + len(left_out)
        del survey  # The cells' text is no longer needed.
        return self._layout.log(columns, self._numeric, num_skipped)

    def _column(self, survey: ColumnSurvey, index: int) -> Column:
        """Return a column as times or numbers if all cells are plainly such, or else as text."""
        column, layout, sample = survey.columns[index], self._layout, self._sample[index]
        may_convert = index not in layout.labels()
        if may_convert and index == layout.time and (iso := _ISO.fullmatch("".join(sample[:1]))):
            pa = arrow()
            with suppress(pa.ArrowInvalid):
                if not with_leading_zeros(sample) and not column.stored.null_count:
                    return from_arrow(column.stored.cast(pa.timestamp("ns", iso[1] and "UTC")))
        if may_convert and isinstance(column, NumberColumn):
            mark = survey.marks[index]  # Without one, ``TableValues`` judges the text.
            mark = "," if mark and index in survey.rewritten else mark
            rows, others = column.others()
            is_plain = column.point == mark or not column.has(column.point)
            if is_plain and all(map(is_blank, others.distinct)):
                is_empty = np.zeros(len(column), bool)
                is_empty[rows] = others.map(lambda cell: number_in(cell) is None, bool)
                return NumericColumn(column.plain, is_empty if is_empty.any() else None)
        return column.coded()


def _is_number(cell: str) -> bool:
    try:
        number, suffix = split_quantity(cell)
        return number_in(number if is_unit(suffix) else cell) not in (None, math.inf)
    except AmbiguousNumberError:
        return True
