"""``hetertrain.read_table``: the rows of a CSV or Parquet file, for tasks."""

import math
import warnings
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from decimal import Decimal
from pathlib import Path
from typing import Any, Literal

from hetertrain._data.csv_file import CsvFile
from hetertrain._data.csv_file.cells import MISSING, Mark
from hetertrain._data.csv_file.content import read_content
from hetertrain._data.csv_file.names import is_same_column
from hetertrain._data.csv_file.numbers import AmbiguousNumberError, number_in_column, parse_number
from hetertrain._data.csv_file.survey import Choice, ColumnSurvey, without
from hetertrain._data.parquet_file import (
    is_parquet,
    python_values,
    read_parquet,
    shortest_decimals,
    survey_parquet,
)
from hetertrain._data.skipped import Skipped, report
from hetertrain_core.base.errors import ColumnError, TableError
from hetertrain_core.base.text import closest, first_of, printable, suggestion

_NAMES_SHOWN = 50


class Columns:
    """A table's column names. An exact name wins; otherwise case and spaces do not matter.

    ``decimal`` is the argument of ``read_table``. The other two are as in ``ColumnSurvey``.
    """

    def __init__(
        self,
        path: Path,
        names: Sequence[str],
        decimal: Mark | None = None,
        marks: Sequence[Mark | None] = (),
        rewritten: Collection[int] = (),
    ) -> None:
        self.path, self.names, self.decimal = path, names, decimal
        self.marks, self.rewritten = marks, frozenset(rewritten)
        self._checked: set[str] = set()
        self.unreadable: dict[int, TableError] = {}
        """The error for each column whose cells could not be converted."""
        counts = Counter(names)
        self._indices = {name: index for index, name in enumerate(names) if counts[name] == 1}
        self._folded: dict[str, list[int]] = {}
        for index, name in enumerate(names):
            self._folded.setdefault(_fold(name), []).append(index)

    def find(self, name: str) -> list[int]:
        """Return the positions of the columns that a name may mean."""
        if name in self._indices:
            return [self._indices[name]]
        return self._folded.get(_fold(name), [])

    def index(self, name: str) -> int:
        """Return the position of a column.

        Raises:
            ColumnError: none has this name.
            TableError: several have, or its cells cannot be read.
        """
        found = self.find(name)
        if not found:
            hint = suggestion(name, self.names)
            raise ColumnError(f"{self.path} has no column {name!r}, only {self}{hint}").data_free(
                f"a table has no column {name!r}"
            )
        if len(found) > 1:
            raise TableError(f"{self.path} has {len(found)} columns named {name!r}: rename them")
        if found[0] in self.unreadable:
            raise TableError(str(self.unreadable[found[0]]))
        return found[0]

    def number(self, index: int, cell: object, decimal: Mark | None = None) -> float | None:
        """Return the number in a cell of a column, which may not be finite; None if it is missing.

        Raises:
            ValueError: it has none, or (``AmbiguousNumberError``) one of two.
        """
        if isinstance(cell, int | float | Decimal):
            return None if math.isnan(cell) else float(cell)
        if (text := str(cell).strip()).replace("\N{MINUS SIGN}", "-").lower() in MISSING:
            return None
        if index in self.rewritten:
            text = text.replace(".", ",")
        if decimal := (decimal or self.decimal) if isinstance(cell, str) else ".":
            return parse_number(text, decimal)
        return number_in_column(text, self.marks[index])

    def check_absent(self, name: str, stacklevel: int = 3) -> None:
        """Make sure that a default hides no column. Warn once if one merely has a similar name.

        Raises:
            TableError: a column differs from the name only by its unit or its spelling.
        """
        if name in self._checked:
            return
        if same := next((each for each in self.names if is_same_column(name, each)), None):
            raise TableError(
                f"{self.path} has no column {name!r}, but {same!r}, which the default would hide: "
                f"use that name, and mind its unit. If it is another quantity, test {name!r} in "
                "row instead of giving a default"
            ).data_free(f"a table has the column {name!r} with another unit or spelling")
        self._checked.add(name)
        # An optional column is often absent, so this needs more likeness than an error's hint.
        longer = (each for each in self.names if len(name) > 3 and _fold(each).startswith(name))
        if match := closest(name, self.names, similarity_min=0.75) or next(longer, ""):
            hint = suggestion(match, [match])
            text = f"{self.path} has no column {name!r}, so every row gives the default{hint}"
            warnings.warn(printable(text), stacklevel=stacklevel)

    def __str__(self) -> str:
        is_wide = len(self.names) > _NAMES_SHOWN
        return printable(first_of(self.names, _NAMES_SHOWN) if is_wide else ", ".join(self.names))


class Row(Mapping[str, Any]):
    """One row from ``read_table``, as a read-only mapping from column name to cell.

    Cells are text for CSV, and typed values for Parquet; ``number`` converts either. If no column
    has the exact name, case is ignored and spaces match underscores. An unknown name raises
    ``ColumnError``.
    """

    __slots__ = ("_cells", "_columns", "_line")

    def __init__(self, columns: Columns, line: int, cells: Sequence[Any]) -> None:
        self._columns, self._line, self._cells = columns, line, cells

    def number(
        self, name: str, default: float | None = None, *, decimal: Literal[".", ","] | None = None
    ) -> float:
        """Return the cell of a column as a finite float.

        Args:
            name: the column's name.
            default: the value to return if the cell or its column is missing. Without a default, a
                missing value is an error.
            decimal: the file's decimal mark; needed only if the column leaves open what a cell such
                as ``1,234`` or ``1.234`` means.

        Raises:
            TableError: the cell is not a number, is ambiguous, or is missing without a default;
                or the table has the column with another unit or spelling.
        """
        if default is not None and name not in self:
            self._columns.check_absent(name)
            return default
        cell = self._cells[index := self._columns.index(name)]
        try:
            value = self._columns.number(index, cell, decimal)
        except AmbiguousNumberError as error:
            mark = "comma" if "," in cell or index in self._columns.rewritten else "point"
            fix = 'give the decimal mark as decimal="," or decimal="."'
            raise self._error(name, f"may have a decimal or a thousands {mark}: {fix}") from error
        except ValueError:
            # The ValueError's message quotes the cell.
            raise self._error(name, "is not a number") from None
        if value is None:
            if default is not None:
                return default
            kind = "finite number" if str(cell).strip().lower() == "nan" else "number"
            raise self._error(name, f"is not a {kind}: the value is missing, so give it a default")
        if not math.isfinite(value):
            raise self._error(name, "is not a finite number")
        return value

    def _error(self, name: str, problem: str) -> TableError:
        # A task's errors reach the operator, so the message does not quote the cell.
        return TableError(f"{self._columns.path}, line {self._line}: {name!r} {problem}")

    def __getitem__(self, name: str) -> Any:
        return self._cells[self._columns.index(name)]

    def __contains__(self, name: object) -> bool:
        return isinstance(name, str) and bool(self._columns.find(name))

    def __iter__(self) -> Iterator[str]:
        return iter(self._columns.names)

    def __len__(self) -> int:
        return len(self._cells)

    def __repr__(self) -> str:
        return repr(dict(zip(self, self._cells, strict=True)))


def read_table(
    path: Path | str,
    *,
    decimal: Literal[".", ","] | None = None,
    header_line: int | None = None,
    trailing_separator: bool = False,
    summaries: Literal["skip", "keep"] | None = None,
) -> list[Row]:
    """Read the rows of a CSV or Parquet file.

    For whole columns as arrays, ``read_columns`` is many times as fast.

    The encoding and the delimiter of a CSV file are detected. Rows that a logger did not finish are
    skipped, as are totals and other summaries, and their count is reported.

    Args:
        path: the file. It is Parquet if its name ends in ``.parquet`` or ``.pq``, and else CSV.
        decimal: the file's decimal mark, which is detected by default. With ``","``, ``Row.number``
            reads ``18.334`` as 18334. With either mark, the cells' text stays as it is written.
        header_line: the line of a CSV file that names the columns, from 1. By default it is
            detected.
        trailing_separator: whether empty cells beyond a CSV header's are known to be no sign of
            shifted columns.
        summaries: ``"skip"`` also skips a row that may be either a summary or data, which is
            an error by default. ``"keep"`` returns all rows, even proven totals.

    Returns:
        A ``Row`` for each record, in the order of the file.

    Raises:
        TableError: the file is unreadable or ambiguous; the message names the line.
        SettingsError: pyarrow, which the extra ``tables`` installs, is missing.

    Example::

        from hetertrain import read_table

        rows = read_table("data/trips.csv")
        litres = [row.number("litres") for row in rows if row["trip"] == "7"]
    """
    check_options(path := Path(path), decimal, header_line, trailing_separator, summaries)
    survey = read_survey(path, decimal, header_line, trailing_separator)
    return list(_data_rows(*survey, summaries))


def check_options(
    path: Path, decimal: object, header_line: object, trailing_separator: object, summaries: object
) -> None:
    """Raise ``TableError`` if an argument of ``read_table`` is invalid, or not for this file."""
    check_dialect(decimal, header_line, trailing_separator)
    if summaries not in (None, "skip", "keep"):
        raise TableError(f'summaries must be "skip" or "keep", not {summaries!r}')
    if is_parquet(path) and (header_line or trailing_separator):
        raise TableError("header_line and trailing_separator apply only to CSV files")


def check_dialect(decimal: object, header_line: object, trailing_separator: object) -> None:
    """Raise ``TableError`` if one of these arguments of ``read_table`` is invalid."""
    if decimal not in (None, ".", ","):
        raise TableError(f'decimal must be "." or ",", not {decimal!r}')
    if header_line is not None and (type(header_line) is not int or not 0 < header_line < 2**31):
        raise TableError(f"header_line is a line's number, from 1, not {header_line!r}")
    if not isinstance(trailing_separator, bool | None):
        raise TableError(f"trailing_separator is True or False, not {trailing_separator!r}")


def read_survey(
    path: Path,
    decimal: Mark | None = None,
    header_line: int | None = None,
    trailing_separator: bool = False,
    *,
    is_data_only: bool = False,
) -> tuple[Columns, ColumnSurvey]:
    """Parse a table with the arguments of ``read_table``. ``is_data_only`` omits rows of units."""

    def survey_csv(*, is_streamed: bool) -> tuple[Sequence[str], ColumnSurvey]:
        content = read_content(path, is_streamed=is_streamed)
        file = CsvFile(content, header_line=header_line, trailing_separator=trailing_separator)
        return file.columns, file.survey(decimal, len(file.rows_of_units) if is_data_only else 0)

    if is_parquet(path):
        table = read_parquet(path)
        names, survey = table.column_names, survey_parquet(table, decimal)
    else:
        try:
            names, survey = survey_csv(is_streamed=True)
        except OSError:  # It was replaced meanwhile, which cannot happen to a copy in memory.
            names, survey = survey_csv(is_streamed=False)
    return Columns(path, names, decimal, survey.marks, survey.rewritten), survey


def iter_data_rows(path: Path) -> Iterator[Row]:
    """Yield a table's data row by row, without rows of units.

    Parquet's narrow floats become their shortest decimals, 3.3 for 3.29999995.
    """
    return _data_rows(*read_survey(path, is_data_only=True), None, as_decimals=True)


def _data_rows(
    columns: Columns, survey: ColumnSurvey, summaries: Choice, *, as_decimals: bool = False
) -> Iterator[Row]:
    left_out = survey.summary_rows(columns.path, summaries)
    rows = (
        _parquet_rows(columns, survey, as_decimals) if is_parquet(columns.path) else survey.rows()
    )
    yield from (Row(columns, line, cells) for line, cells in without(rows, left_out))
    report(Skipped(str(columns.path), survey.num_skipped + len(left_out)))


def _parquet_rows(
    columns: Columns, survey: ColumnSurvey, as_decimals: bool
) -> Iterator[tuple[int, Sequence[Any]]]:
    cells = list[Iterable[Any]]()
    for index, stored in enumerate(each.stored for each in survey.columns):
        try:
            values = python_values(columns.path, columns.names[index], stored)
        except TableError as error:  # The other columns remain of use.
            columns.unreadable[index], values = error, [None] * len(stored)
        if as_decimals and str(stored.type) in ("float", "halffloat"):
            decimals = zip(values, shortest_decimals(stored).tolist(), strict=True)
            values = [None if value is None else short for value, short in decimals]
        cells.append(values)
    return enumerate(zip(*cells, strict=True), 1)


def _fold(name: str) -> str:
    return "_".join(name.casefold().split())
