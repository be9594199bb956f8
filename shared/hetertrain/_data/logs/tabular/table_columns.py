"""The columns of a table, as numbers or as text."""

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any

import numpy as np
from numpy.typing import NDArray

from hetertrain._data.csv_file.cells import MISSING, Mark
from hetertrain._data.csv_file.column import CodedCells
from hetertrain._data.csv_file.numbers import AmbiguousNumberError, parse_number
from hetertrain._data.logs.log import Samples

_TRUTH = {"true": 1.0, "false": 0.0}

Mask = NDArray[np.bool_]


@dataclass(frozen=True, slots=True)
class NumericColumn:
    """A column of numbers. Empty and invalid cells are NaN; a mask is None if it marks none."""

    values: Samples
    is_empty: Mask | None = None
    is_invalid: Mask | None = None
    unit: str = ""
    """The unit of time that its type implies."""
    lacks_zone: bool = False
    """Whether it has dates without a time zone."""

    def at(self, rows: Any) -> NumericColumn:
        """Return some of the rows."""
        empty, invalid = (None if m is None else m[rows] for m in (self.is_empty, self.is_invalid))
        return replace(self, values=self.values[rows], is_empty=empty, is_invalid=invalid)

    @property
    def num_invalid(self) -> int:
        """The number of cells that are neither empty nor a number."""
        return 0 if self.is_invalid is None else int(self.is_invalid.sum())


Column = NumericColumn | CodedCells


def number_in(cell: str, decimal: Mark | None = None) -> float | None:
    """Return a cell's value: None if it is empty, and infinity if it is no finite number.

    Raises:
        AmbiguousNumberError: as ``parse_number``.
    """
    if (text := cell.strip().lower()) in MISSING:
        return math.nan if text == "nan" else None
    try:
        return _TRUTH[text] if text in _TRUTH else parse_number(text, decimal)
    except AmbiguousNumberError:
        raise
    except ValueError:
        return math.inf


def from_arrow(column: Any, *, may_be_infinite: bool = True) -> Column:
    """Convert a ``pyarrow.ChunkedArray`` of numbers, booleans, times, text or bytes."""
    import pyarrow as pa

    kind, unit = column.type, ""
    if not may_be_infinite and kind == pa.float64() and not column.null_count:
        return NumericColumn(column.to_numpy())
    if pa.types.is_dictionary(kind) and not pa.types.is_string(kind.value_type):
        return from_arrow(column.cast(kind.value_type))
    if pa.types.is_dictionary(kind) or "string" in str(kind):
        coded = column.dictionary_encode().combine_chunks()
        distinct = [*coded.dictionary.to_pylist(), ""]
        codes = coded.indices
        codes = codes.cast("int32").fill_null(len(distinct) - 1) if codes.null_count else codes
        return CodedCells(distinct, codes.to_numpy())
    if "binary" in str(kind) or pa.types.is_nested(kind):
        cells = [f"0x{bytes(each).hex()}" if each else "" for each in column.to_pylist()]
        return from_arrow(pa.chunked_array([cells], pa.string()))
    if pa.types.is_date(kind):
        return from_arrow(column.cast(pa.timestamp("ms")))
    if pa.types.is_temporal(kind):
        column, unit = column.cast(f"int{kind.bit_width}"), kind.unit
    if column.type != pa.float64():
        column = column.cast(pa.float64(), safe=False)
    is_empty = column.is_null().to_numpy() if column.null_count else None
    if may_be_infinite and pa.types.is_floating(kind):
        return _numbers(column.to_numpy(), is_empty)
    return NumericColumn(column.to_numpy(), is_empty, None, unit, getattr(kind, "tz", "") is None)


def numbers_of(values: Sequence[float | None], codes: NDArray[np.integer[Any]]) -> NumericColumn:
    """Return a column from the ``number_in`` each distinct cell, and each row's cell."""
    is_empty = np.array([value is None for value in values], bool)[codes]
    return _numbers(np.array(values, float)[codes], is_empty if is_empty.any() else None)


def as_texts(column: Column) -> CodedCells:
    """Return a column's cells as text, in which whole numbers have no decimals."""
    if isinstance(column, CodedCells):
        return column
    distinct, codes = np.unique(column.values, return_inverse=True)
    cells = ["" if math.isnan(each) else str(each).removesuffix(".0") for each in distinct.tolist()]
    return CodedCells(cells, codes)


def _numbers(values: Samples, is_empty: Mask | None) -> NumericColumn:
    if not (is_invalid := np.isinf(values)).any():
        return NumericColumn(values, is_empty)
    return NumericColumn(np.where(is_invalid, np.nan, values), is_empty, is_invalid)
