"""``hetertrain.read_table``: the rows of a CSV or Parquet file, for tasks."""

from __future__ import annotations

import math
import re
import warnings
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import islice
from pathlib import Path
from typing import Any, Literal

from hetertrain.csv_file import CsvFile
from hetertrain.csv_file.cells import (
    AMBIGUOUS_NUMBER,
    COMMA_NUMBER,
    MISSING,
    Mark,
    with_decimal_point,
)
from hetertrain.errors import ColumnError, TableError
from hetertrain.skipped import Skipped, report
from hetertrain.text import closest, printable, suggestion

_THOUSANDS = re.compile(r"[+-]?[1-9]\d{0,2}(?:,\d{3})+(?:\.\d+)?")
POINTED = re.compile(r"[+\N{MINUS SIGN}-]?[1-9]\d{0,2}(?:\.\d{3})+-?")
"""A whole number with points between its thousands."""
_SPACED = re.compile(r"[+-]?[1-9]\d{0,2}(?:[ '\xa0\u202f\u2019]\d{3})+(?:[.,]\d+)?")
"""Thousands between spaces or apostrophes, which are never a decimal mark."""
_ASCII = {0x2212: "-"} | {code: chr(code - 0xFEE0) for code in range(0xFF0B, 0xFF1A)}
"""The minus sign, and full-width signs, marks and digits."""


class AmbiguousNumberError(ValueError):
    """A comma as in ``1,234`` may separate decimals or thousands."""


def parse_number(text: str, decimal: Literal[".", ","] | None = None) -> float:
    """Return a cell's number, which may be infinite or NaN; ``decimal`` is the file's mark.

    Raises:
        ValueError: it has none, or (``AmbiguousNumberError``) one of two.
    """
    text = text if text.isascii() else text.translate(_ASCII)
    if text.endswith("-") and text[0].isdigit():  # As business software writes it.
        text = f"-{text[:-1]}"
    if _SPACED.fullmatch(text):
        text = re.sub(r"[^\d.,+-]", "", text)
    if "," in text:
        if decimal is None and AMBIGUOUS_NUMBER.fullmatch(text):
            raise AmbiguousNumberError
        if decimal != "," and _THOUSANDS.fullmatch(text):
            text = text.replace(",", "")
        elif decimal != "." and COMMA_NUMBER.fullmatch(text):
            text = with_decimal_point(text)
    if "_" in text:  # Python would read an identifier such as 12_3 as 123.
        raise ValueError("an underscore is no part of a number")
    return float(text)


class Columns:
    """A table's column names. An exact name wins; otherwise case and spaces do not matter."""

    def __init__(
        self, path: Path, names: Sequence[str], decimal: Literal[".", ","] | None = None
    ) -> None:
        self.path, self.names, self.decimal = path, names, decimal
        self._checked: set[str] = set()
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
            TableError: several have.
        """
        found = self.find(name)
        if not found:
            hint = suggestion(name, self.names)
            raise ColumnError(f"{self.path} has no column {name!r}, only {self}{hint}").data_free(
                f"a table has no column {name!r}"
            )
        if len(found) > 1:
            raise TableError(f"{self.path} has {len(found)} columns named {name!r}: rename them")
        return found[0]

    def warn_if_misspelt(self, name: str) -> None:
        """Warn once if an absent column resembles one that the table has, or lacks its unit."""
        if name in self._checked:
            return
        self._checked.add(name)
        full = (each for each in self.names if _fold(re.split(r"[\[(]", each)[0]) == _fold(name))
        # An optional column is often absent, so this needs more likeness than an error's hint.
        if match := closest(next(full, name), self.names, similarity_min=0.75):
            hint = suggestion(match, [match])
            text = f"{self.path} has no column {name!r}, so every row gives the default{hint}"
            warnings.warn(printable(text), stacklevel=3)

    def __str__(self) -> str:
        return printable(", ".join(self.names))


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
            decimal: the file's decimal mark; needed only for an ambiguous cell such as ``1,234``.

        Raises:
            TableError: the cell is not a number, is ambiguous, or is missing without a default.
        """
        if default is not None and name not in self:
            self._columns.warn_if_misspelt(name)
            return default
        cell = self[name]
        text = str(int(cell) if isinstance(cell, bool) else cell).strip()
        is_missing = text.replace("\N{MINUS SIGN}", "-").lower() in MISSING
        if is_missing and default is not None:
            return default
        decimal = decimal or self._columns.decimal
        # Only a table that was read with ``decimal`` still has its points as they were written.
        if decimal == self._columns.decimal == "," and _is_pointed(cell):
            text = text.replace(".", "")
        try:
            value = parse_number(text, decimal)
        except AmbiguousNumberError as error:
            fix = 'give the decimal mark as decimal="," or decimal="."'
            raise self._error(name, f"may have a decimal or a thousands comma: {fix}") from error
        except ValueError:
            advice = ": the value is missing, so give row.number a default" * is_missing
            # The ValueError's message quotes the cell.
            raise self._error(name, f"is not a number{advice}") from None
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
) -> list[Row]:
    """Read the rows of a CSV or Parquet file.

    The encoding and the delimiter of a CSV file are detected. Rows that a logger did not finish are
    skipped, and their count is reported. Parquet needs pyarrow.

    Args:
        path: the file. It is Parquet if its name ends in ``.parquet`` or ``.pq``, and else CSV.
        decimal: the file's decimal mark, which is detected by default. With ``","``, ``Row.number``
            reads ``18.334`` as 18334. With either mark, the cells' text stays as it is written.
        header_line: the line of a CSV file that names the columns, from 1. By default it is
            detected.
        trailing_separator: whether empty cells beyond a CSV header's are known to be no sign of
            shifted columns.

    Returns:
        A ``Row`` for each record, in the order of the file.

    Raises:
        TableError: the file is unreadable or ambiguous; the message names the line.

    Example::

        from hetertrain import read_table

        rows = read_table("data/trips.csv")
        litres = [row.number("litres") for row in rows if row["trip"] == "7"]
    """
    check_dialect(decimal, header_line, trailing_separator)
    if is_parquet(path := Path(path)):
        if header_line or trailing_separator:
            raise TableError("header_line and trailing_separator apply only to CSV files")
        return list(_parquet_rows(path, decimal, as_decimals=False))
    file = CsvFile(
        path,
        keeps_numbers=decimal is not None,
        header_line=header_line,
        trailing_separator=trailing_separator,
    )
    return list(_csv_rows(path, file, decimal))


def check_dialect(decimal: object, header_line: object, trailing_separator: object) -> None:
    """Raise ``TableError`` if one of these arguments of ``read_table`` is invalid."""
    if decimal not in (None, ".", ","):
        raise TableError(f'decimal must be "." or ",", not {decimal!r}')
    if header_line is not None and (type(header_line) is not int or not 0 < header_line < 2**31):
        raise TableError(f"header_line is a line's number, from 1, not {header_line!r}")
    if not isinstance(trailing_separator, bool | None):
        raise TableError(f"trailing_separator is True or False, not {trailing_separator!r}")


def iter_data_rows(path: Path) -> Iterator[Row]:
    """Yield a table's data row by row, without rows of units; its error may follow some of them.

    Parquet's narrow floats become their shortest decimals, 3.3 for 3.29999995.
    """
    if is_parquet(path):
        return _parquet_rows(path, None, as_decimals=True)
    file = CsvFile(path)
    return islice(_csv_rows(path, file, None), len(file.rows_of_units), None)


def _parquet_rows(path: Path, decimal: Mark | None, *, as_decimals: bool) -> Iterator[Row]:
    table = read_parquet(path)
    columns = Columns(path, table.column_names, decimal)
    cells = (_decimals(each) if as_decimals else each.to_pylist() for each in table.columns)
    return (Row(columns, line, row) for line, row in enumerate(zip(*cells, strict=True), 1))


def _csv_rows(path: Path, file: CsvFile, decimal: Mark | None) -> Iterator[Row]:
    columns = Columns(path, file.columns, decimal)
    yield from (Row(columns, line, cells) for line, cells in file.rows())
    report(Skipped(str(path), file.rows_skipped))


def _decimals(column: Any) -> Iterable[Any]:
    values: list[Any] = column.to_pylist()
    if str(column.type) not in ("float", "halffloat"):
        return values
    import numpy as np

    narrow = np.dtype(f"float{column.type.bit_width}").type
    return (None if value is None else float(str(narrow(value))) for value in values)


def is_parquet(path: Path) -> bool:
    """Tell by its name whether a table is in Parquet."""
    return path.suffix.lower() in (".parquet", ".pq")


def read_parquet(path: Path) -> Any:
    """Return a file as a ``pyarrow.Table``.

    Raises:
        TableError: it is unreadable, or pyarrow is missing.
    """
    try:
        from pyarrow import ArrowException, parquet
    except ImportError as error:
        raise TableError(f"reading {path} needs pyarrow: pip install pyarrow") from error
    try:
        return parquet.read_table(path)
    except (OSError, ArrowException) as error:
        raise TableError(f"cannot read the table {path}: {error!r}") from error


def _is_pointed(cell: object) -> bool:
    return isinstance(cell, str) and bool(POINTED.fullmatch(cell.strip()))


def _fold(name: str) -> str:
    return "_".join(name.casefold().split())
