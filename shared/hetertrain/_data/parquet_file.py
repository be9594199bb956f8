"""A Parquet table for ``read_table`` and ``read_columns``. Its numbers never become text."""

from contextlib import suppress
from pathlib import Path
from typing import Any

import numpy as np

from hetertrain._data.csv_file.body import check_width
from hetertrain._data.csv_file.cells import Mark
from hetertrain._data.csv_file.column import (
    CodedCells,
    CsvColumn,
    Floats,
    Positions,
    Rule,
    arrow,
    column_of,
)
from hetertrain._data.csv_file.survey import ColumnSurvey
from hetertrain_core.base.errors import TableError
from hetertrain_core.base.text import printable


def is_parquet(path: Path) -> bool:
    """Tell by its name whether a table is in Parquet."""
    return path.suffix.lower() in (".parquet", ".pq")


def read_parquet(path: Path) -> Any:
    """Return a file as a ``pyarrow.Table``.

    Raises:
        TableError: it is unreadable.
    """
    pa = arrow()
    from pyarrow import parquet

    try:
        table = parquet.read_table(path)
    except (OSError, pa.ArrowException) as error:
        raise TableError(f"cannot read the table {path}: {error!r}") from error
    check_width(path, 1, table.num_columns)
    return table


def survey_parquet(table: Any, decimal: Mark | None) -> ColumnSurvey:
    """Survey a ``pyarrow.Table``."""
    survey = ColumnSurvey(list(map(_column, table.columns)), range(1, len(table) + 1), decimal)
    pairs = zip(survey.columns, survey.marks, strict=True)
    survey.marks = ["." if isinstance(column, TypedColumn) else mark for column, mark in pairs]
    return survey


def python_values(path: Path, name: str, cells: Any) -> list[Any]:
    """Return the cells of a ``pyarrow.ChunkedArray``.

    Raises:
        TableError: they cannot be converted, as with an unknown time zone.
    """
    try:
        return list(cells.to_pylist())
    except _conversion_errors() as error:
        # That error's message quotes a byte of the cell.
        cause = "its text is not UTF-8" if isinstance(error, UnicodeError) else str(error)
        text = f"{path}: cannot read the column {name!r} of type {cells.type}: {cause}"
        raise TableError(printable(text)) from None


def _conversion_errors() -> tuple[type[Exception], ...]:
    return arrow().ArrowException, ValueError, OverflowError, KeyError


def _column(cells: Any) -> CsvColumn:
    types = arrow().types
    kind = cells.type.value_type if types.is_dictionary(cells.type) else cells.type
    if types.is_integer(kind) or types.is_floating(kind):
        return StoredNumbers(cells.cast(kind))
    if "string" in str(kind) and not kind.num_fields:
        with suppress(*_conversion_errors()):  # ``python_values`` names the cause to its user.
            (texts := cells.cast("large_string")).validate(full=True)
            return column_of(texts)
    return TypedColumn(cells)


def shortest_decimals(stored: Any) -> Floats:
    """Return a column of numbers, with NaN for a null, and 3.3 for a narrow float's 3.29999995."""
    if str(stored.type) == "float":
        stored = stored.cast("string").cast("double")
    values = stored.to_numpy()
    return np.asarray(values.astype(str) if values.dtype == np.float16 else values, np.float64)


class TypedColumn(CsvColumn):
    """A column that is not text, such as one of dates. It has no labels and no decimal mark."""

    def cells(self, start: int = 0, stop: int | None = None) -> list[str]:
        """Return text for a survey, to which images, lists and the like are all the same word."""
        part = self.stored[start:stop]
        if "binary" in str(part.type) or part.type.num_fields:
            return [""] * len(part)
        try:
            return list(part.cast("string").fill_null("").to_pylist())
        except _conversion_errors():
            return ["" if is_null else "?" for is_null in part.is_null().to_pylist()]

    def coded(self) -> CodedCells:
        return CodedCells.of(self.cells())

    def others(self) -> tuple[Positions, CodedCells]:
        """Return the empty cells."""
        rows = np.flatnonzero(self.stored.is_null(nan_is_null=True).to_numpy())
        return rows, CodedCells([""], np.zeros(len(rows), np.int8))

    def words(self) -> str:
        return ""

    evidence = words


class StoredNumbers(TypedColumn):
    """A column of integers or floats."""

    def sample(self, start: int, stop: int, rule: Rule) -> Floats:
        return StoredNumbers(self.stored[start:stop]).numbers(rule)

    def numbers(self, rule: Rule) -> Floats:
        """Return the numbers, with NaN for a null. No rule applies to them."""
        del rule
        return np.asarray(self.stored.to_numpy(), np.float64)
