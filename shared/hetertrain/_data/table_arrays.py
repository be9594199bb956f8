"""``hetertrain.read_columns``: the columns of a CSV or Parquet file as arrays, for tasks."""

import math
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, Literal

import numpy as np
from numpy.typing import DTypeLike, NDArray

from hetertrain._data.csv_file.cells import Mark
from hetertrain._data.csv_file.column import CodedCells, CsvColumn, Floats, Positions
from hetertrain._data.csv_file.numbers import TWO_WAYS
from hetertrain._data.csv_file.survey import Choice
from hetertrain._data.logs.split import falls_in_share, standard_key
from hetertrain._data.notations import is_error_code, is_frequent, notation_fault
from hetertrain._data.parquet_file import (
    StoredNumbers,
    TypedColumn,
    python_values,
    shortest_decimals,
)
from hetertrain._data.recent_files import RecentFiles
from hetertrain._data.skipped import Skipped, report
from hetertrain._data.tables import Row, check_options, read_survey
from hetertrain_core.base.errors import TableError

KEPT_BYTES_MAX = 256 << 20
"""The memory for tables that a process has read, and may read again."""
KEYS_MAX = 2_000_000
"""The most distinct keys in a column of ``is_held_out``, which hashes each of them."""
_SPLITS_MAX = 8
"""A table keeps so many masks of ``is_held_out`` between calls."""

Names = str | Iterable[str]
Default = float | Mapping[str, float] | None


def read_columns(
    path: Path | str,
    *,
    decimal: Literal[".", ","] | None = None,
    header_line: int | None = None,
    trailing_separator: bool = False,
    summaries: Literal["skip", "keep"] | None = None,
) -> Table:
    """Read a CSV or Parquet file, to take its columns as arrays.

    The rows, the numbers and the errors are those of ``read_table``. An unchanged file is parsed
    once, because a process keeps up to 256 MiB of the tables that it has used last.

    Args:
        path: the file. It is Parquet if its name ends in ``.parquet`` or ``.pq``, and else CSV.
        decimal: as in ``read_table``.
        header_line: as in ``read_table``.
        trailing_separator: as in ``read_table``.
        summaries: as in ``read_table``.

    Returns:
        A ``Table`` with all rows, in the order of the file.

    Raises:
        TableError: the file is unreadable or ambiguous; the message names the line.
        SettingsError: pyarrow, which the extra ``tables`` installs, is missing.

    Example::

        from hetertrain import read_columns

        table = read_columns("data/trips.csv")
        litres = table[table.texts("trip") == "7"].numbers("litres")
    """
    check_options(path := Path(path), decimal, header_line, trailing_separator, summaries)
    options = (decimal, header_line, trailing_separator, summaries)
    source = _recent.get(path, options, partial(_Source, path, *options))
    report(Skipped(str(path), source.num_skipped))
    return Table(source, source.rows)


def iter_data_columns(path: Path, names: Sequence[str] | None) -> Iterator[tuple[str, Table]]:
    """Yield each name that exactly one column has, with the rows of ``iter_data_rows``.

    This is for a process with little memory, so a column can be read only until the next one is
    yielded. Without ``names``, all columns are. A table without rows yields nothing.

    Raises:
        TableError: as ``read_columns``.
    """
    source = _Source(path, None, None, False, None, is_data_only=True)
    report(Skipped(str(path), source.num_skipped))
    table, wanted = Table(source, source.rows), dict[int, list[str]]()
    for name in (names or table.names) if len(table) else ():
        if len(found := source.columns.find(name)) == 1:
            wanted.setdefault(found[0], []).append(name)
    for index in set(range(len(table.names))) - wanted.keys():
        source.drop(index)
    for index, spellings in wanted.items():
        yield from ((name, table) for name in spellings)
        source.drop(index)


class Table:
    """Rows from ``read_columns``, whose columns come as new NumPy arrays.

    ``len(table)`` counts the rows, and ``name in table`` tests for a column. ``table[rows]``
    selects rows by a mask, a slice or their positions. Names are matched as in ``Row``, and an
    unknown one raises ``ColumnError``.
    """

    def __init__(self, source: _Source, rows: Positions | None) -> None:
        self._source, self._rows = source, rows

    @property
    def names(self) -> tuple[str, ...]:
        """The columns' names, in the order of the file."""
        return tuple(self._source.columns.names)

    def numbers(
        self,
        names: str | Iterable[str],
        default: float | Mapping[str, float] | None = None,
        *,
        dtype: DTypeLike = "float64",
    ) -> NDArray[Any]:
        """Return what ``Row.number`` gives for each cell of some columns.

        Args:
            names: a column's name, or several.
            default: the value for a missing cell or column, or such values by name. Without a
                default, a missing value is an error.
            dtype: a floating-point type. PyTorch's layers take ``"float32"``, whose seven digits
                are too few for a time since 1970.

        Returns:
            The shape ``(rows,)`` for one name, and ``(rows, names)`` for a list of them.

        Raises:
            TableError: as ``Row.number``, for the first row that has an error; or a number is too
                large for ``dtype``.
        """
        if not np.issubdtype(dtype, np.floating):
            raise TableError(f"dtype must be a floating-point type, not {np.dtype(dtype)}")
        wanted = _with_defaults(names, default)
        result, faults = np.empty((len(self), len(wanted)), dtype), []
        for place, (name, value) in enumerate(wanted):
            values, is_bad = self._column(name, value)
            if is_bad.any():
                faults.append((int(is_bad.argmax()), place))
            try:
                with np.errstate(over="raise"):
                    result[:, place] = values
            except FloatingPointError:
                path = self._source.columns.path
                raise TableError(f"{path}: {name!r} is too large for {result.dtype}") from None
        if faults:
            row, place = min(faults)
            self._source.explain(row if self._rows is None else self._rows[row], *wanted[place])
        return result[:, 0] if isinstance(names, str) else result

    def has_numbers(
        self, names: str | Iterable[str], default: float | Mapping[str, float] | None = None
    ) -> NDArray[np.bool_]:
        """Tell for each row whether ``numbers`` accepts its cells, to leave out damaged rows.

        Args:
            names: as in ``numbers``.
            default: as in ``numbers``.

        Returns:
            A mask of the shape ``(rows,)``, which is False for a missing or damaged cell.

        Raises:
            TableError: cells fail because of how their column is written, as ``980 kg``, ``45%``
                or an ambiguous ``1.250`` do. Leaving their rows out would bias the rest.
        """
        is_sound = np.ones(len(self), bool)
        for name, value in _with_defaults(names, default):
            if (is_bad := self._column(name, value)[1]).any():
                self._check_damage(name)
            is_sound &= ~is_bad
        return is_sound

    def _check_damage(self, name: str) -> None:
        """Make sure that the filled cells without a number may be left out."""
        values, cells = numbers_and_failures(self, name)
        rows, path = np.flatnonzero(np.isinf(values)), self._source.columns.path
        fault = notation_fault(failed := Counter(cells), len(self))
        if not fault and len(failed) > 1 and len(cells) > 2 and not np.isfinite(values).any():
            fault = cells[0], "holds text, not numbers: read it with texts"
        # ERR means that a value is missing, but another word may be a value, as the gear N is.
        words = [cell for cell in cells if not is_error_code(cell)]
        if not fault and is_frequent(len(words), len(self)):
            remedy = "replace them by numbers, or first select the rows by its texts"
            fault = words[0], f"has {len(words):,} cells with a word instead of a number: {remedy}"
        if fault:
            line = self._of_rows(np.asarray(self._source.lines))[rows[cells.index(fault[0])]]
            raise TableError(f"{path}, line {line}: {name!r} {fault[1]}")

    def texts(self, name: str) -> NDArray[Any]:
        """Return a column's cells as text.

        Args:
            name: the column's name.

        Returns:
            Strings of the shape ``(rows,)``. In Parquet, a null is ``""``, and a whole number has
            no decimals.
        """
        coded = self._source.coded(self._source.columns.index(name))
        distinct = np.array(coded.distinct, np.dtypes.StringDType())
        return np.asarray(distinct[self._of_rows(coded.codes)])

    def is_held_out(self, name: str, share: float = 0.2) -> NDArray[np.bool_]:
        """Tell for each row whether its trip, day or other group is held out from training.

        A key's value decides, so ``7`` and ``7.0`` have the same side in CSV and in Parquet.

        Args:
            name: the column with the keys for ``hetertrain.is_held_out``.
            share: the approximate fraction of all keys to hold out.

        Returns:
            A mask of the shape ``(rows,)``.

        Raises:
            TableError: the column has more than 2 million distinct keys, or an ambiguous one such
                as ``1.250``, which needs ``decimal``.
        """
        return self._of_rows(self._source.split(self._source.columns.index(name), share)).copy()

    def _column(self, name: str, default: float | None) -> tuple[Floats, NDArray[np.bool_]]:
        """Return a column's numbers, and which of them are errors."""
        columns = self._source.columns
        if default is not None and not columns.find(name):
            columns.check_absent(name, stacklevel=4)
            return np.full(len(self), default, float), np.zeros(len(self), bool)
        values = self._of_rows(self._source.numbers(columns.index(name)))
        is_bad = ~np.isfinite(values)
        if default is None or not is_bad.any():
            return values, is_bad
        return np.where(np.isnan(values), default, values), np.isinf(values)

    def _of_rows(self, values: NDArray[Any]) -> NDArray[Any]:
        return values if self._rows is None else values[self._rows]

    def __getitem__(self, rows: Any) -> Table:
        if not isinstance(rows, slice):
            rows = np.asarray(rows)
            if rows.ndim != 1 or (rows.size and rows.dtype.kind not in "biu"):
                raise TableError(
                    "table[rows] takes a mask, a slice or a list of positions: for a column, call "
                    "table.numbers(name) or table.texts(name)"
                )
            rows = rows if rows.size else rows.astype(int)
        return Table(
            self._source, (np.arange(len(self)) if self._rows is None else self._rows)[rows]
        )

    def __len__(self) -> int:
        return len(self._source.lines if self._rows is None else self._rows)

    def __contains__(self, name: object) -> bool:
        return isinstance(name, str) and bool(self._source.columns.find(name))

    def __repr__(self) -> str:
        return f"<Table of {len(self):,} rows: {self._source.columns}>"


def numbers_and_failures(table: Table, name: str) -> tuple[Floats, list[str]]:
    """Return a column's numbers, and the text of each cell that fails, in the order of the rows.

    A missing number is NaN, and one that fails is infinite.
    """
    values = table._of_rows(table._source.numbers(table._source.columns.index(name)))
    is_failed = np.isinf(values)
    return values, table[is_failed].texts(name).tolist() if is_failed.any() else []


def _with_defaults(names: Names, default: Default) -> list[tuple[str, float | None]]:
    listed = [names] if isinstance(names, str) else names
    return [(n, default.get(n) if isinstance(default, Mapping) else default) for n in listed]


class _Source:
    """A parsed file with its summary rows. All tables from it share it, and change none of it."""

    def __init__(
        self,
        path: Path,
        decimal: Mark | None,
        header_line: int | None,
        trailing_separator: bool,
        summaries: Choice,
        *,
        is_data_only: bool = False,
    ) -> None:
        columns, survey = read_survey(
            path, decimal, header_line, trailing_separator, is_data_only=is_data_only
        )
        self._as_decimals = is_data_only
        self.columns, self.lines, self._cells = columns, survey.lines, survey.columns
        left_out = survey.summary_rows(columns.path, summaries)
        self.rows = np.delete(np.arange(len(self.lines)), list(left_out)) if left_out else None
        """The positions of the data rows, or None for all."""
        self.num_skipped = survey.num_skipped + len(left_out)
        self._numbers: dict[int, Floats] = {}
        self._splits: dict[tuple[int, float], NDArray[np.bool_]] = {}

    def drop(self, index: int) -> None:
        """Free a column's memory. Only a source that is not shared may do so."""
        self._cells[index] = CsvColumn(None)
        self._numbers.pop(index, None)

    def size_bytes(self) -> int:
        """Estimate its memory once each column has been used."""
        return sum(each.size_bytes + 8 * len(each) for each in self._cells) + 16 * len(self.lines)

    def numbers(self, index: int) -> Floats:
        """Return a column's numbers, with NaN for a missing one and infinity for an error."""
        if index not in self._numbers:
            column, rule = self._cells[index], partial(self._number, index)
            if isinstance(column, StoredNumbers) and self._as_decimals:
                self._numbers[index] = shortest_decimals(column.stored)
            elif isinstance(column, TypedColumn) and not isinstance(column, StoredNumbers):
                self._numbers[index] = np.fromiter(map(rule, self._values(index)), float)
            else:
                self._numbers[index] = column.numbers(rule) if len(column) else np.empty(0)
        return self._numbers[index]

    def _number(self, index: int, cell: object) -> float:
        with suppress(ValueError):
            value = self.columns.number(index, cell)
            return math.nan if value is None else value if math.isfinite(value) else math.inf
        return math.inf

    def explain(self, row: int, name: str, default: float | None) -> None:
        """Raise the error of ``Row.number`` for a cell that has one."""
        index = self.columns.index(name)
        cells = [None] * index + self._values(index, row, row + 1)
        Row(self.columns, int(self.lines[row]), cells).number(name, default)
        raise AssertionError("a row and its column follow the same rule")

    def _values(self, index: int, start: int = 0, stop: int | None = None) -> list[Any]:
        if isinstance(column := self._cells[index], TypedColumn):
            path, name = self.columns.path, self.columns.names[index]
            return python_values(path, name, column.stored[start:stop])
        return column.cells(start, stop)

    def coded(self, index: int) -> CodedCells:
        """Return a column's cells as text."""
        if isinstance(column := self._cells[index], StoredNumbers):
            stored = column.stored.combine_chunks()
            if stored.type == "halffloat":  # pyarrow 25 cannot encode these.
                stored = stored.cast("float32")
            coded = stored.dictionary_encode(null_encoding="encode")
            return CodedCells(
                list(map(_text, coded.dictionary.to_pylist())), coded.indices.to_numpy()
            )
        if isinstance(column, TypedColumn):
            return CodedCells.of(list(map(_text, self._values(index))))
        found = column.coded()
        if index in self.columns.rewritten:
            return CodedCells([cell.replace(",", ".") for cell in found.distinct], found.codes)
        return found

    def split(self, index: int, share: float) -> NDArray[np.bool_]:
        """Tell for each row whether its key in a column is held out."""
        if (mask := self._splits.get((index, share))) is None:
            if len((keys := self.coded(index)).distinct) > KEYS_MAX:
                raise TableError(
                    f"{self.columns.path}: {self.columns.names[index]!r} has more than "
                    f"{KEYS_MAX:,} keys: split by a column of trips or days"
                )
            mask = keys.map(lambda cell: falls_in_share(self._key(index, cell), share), bool)
            self._splits = dict([*self._splits.items(), ((index, share), mask)][-_SPLITS_MAX:])
        return mask

    def _key(self, index: int, cell: str) -> str:
        """Return a key's usual spelling. Only its column can tell what ``1.250`` means."""
        if not TWO_WAYS.fullmatch(cell) or isinstance(self._cells[index], TypedColumn):
            return standard_key(cell)
        if math.isinf(value := self._number(index, cell)):
            keys = self.coded(index)
            row = int((keys.codes == keys.distinct.index(cell)).argmax())
            self.explain(row, self.columns.names[index], None)
        return _text(value)


def _text(cell: object) -> str:
    if isinstance(cell, float):
        return str(int(cell)) if cell.is_integer() else str(cell)
    if isinstance(cell, bytes):  # Some writers of Parquet do not mark their text as such.
        with suppress(UnicodeDecodeError):
            return cell.decode()
    return "" if cell is None else str(cell)


_recent = RecentFiles(KEPT_BYTES_MAX, _Source.size_bytes)
