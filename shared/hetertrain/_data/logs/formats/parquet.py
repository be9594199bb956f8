"""Parquet, with a column for each signal or with rows of time, name and value."""

import math
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
from pyarrow import parquet

from hetertrain._data.csv_file.body import SAMPLE_ROWS
from hetertrain._data.logs.log import Log, SignalSelection, check_size
from hetertrain._data.logs.tabular.table_columns import Column, NumericColumn, as_texts, from_arrow
from hetertrain._data.logs.tabular.table_head import Head
from hetertrain._data.logs.tabular.table_options import PER_SECOND
from hetertrain._data.logs.tabular.tabular import Layout
from hetertrain_core.base.errors import LogError


def read(path: Path, selection: SignalSelection) -> Log:
    """Read the selected columns. A field's metadata may state its ``unit``."""
    try:
        file = parquet.ParquetFile(path)
    except pa.ArrowInvalid as error:
        raise LogError(
            "it has no Parquet footer: its writer has not closed it, and it cannot be read without"
        ) from error
    with file:
        return _read(path, file, selection)


def _read(path: Path, file: parquet.ParquetFile, selection: SignalSelection) -> Log:
    metadata, fields = file.metadata, list(file.schema_arrow)
    names, kinds = [field.name for field in fields], [field.type for field in fields]
    floats = {index for index, kind in enumerate(kinds) if pa.types.is_floating(kind)}
    contents = {n: "number" if n in floats else _content(kind) for n, kind in enumerate(kinds)}
    # Bytes may be images, so they are sampled only under the name of a frame's payload.
    unsampled = floats | {index for index, each in contents.items() if each == "bytes"}
    units = [(each.metadata or {}).get(b"unit", b"").decode(errors="replace") for each in fields]
    head = Head(names, units, lambda n: _sample(file, names[n]) if contents[n] else [], unsampled)
    if selection.table.header_line or selection.table.trailing_separator:
        head.assume("header_line and trailing_separator are not applied: it is not a CSV file.")
    layout = Layout(head, selection)
    if contents[layout.time] not in ("number", "text", "time"):
        raise LogError(f"its column {names[layout.time]!r} has no times of day: pass time_column")
    labels = {index for index in layout.labels() if contents[index]}
    special = labels | {layout.time}
    needed = [n for n in layout.needed() if n in special or contents[n] in ("number", "text")]
    check_size(num_samples=metadata.num_rows * max(1, len(needed) - len(special)))
    if coded := [names[index] for index in labels if contents[index] == "text"]:
        with parquet.ParquetFile(path, metadata=metadata, read_dictionary=coded) as again:
            table = again.read([names[index] for index in needed])
    else:
        table = file.read([names[index] for index in needed])
    # Statistics are numbered by leaf, so only a flat table's belong to the field of that number.
    is_flat = metadata.num_columns == len(fields)
    is_finite = is_flat and _are_finite(metadata, [index for index in needed if index in floats])
    columns = {n: _column(table.column(names[n]), n in labels, is_finite) for n in needed}
    return layout.log(columns, {index for index, each in contents.items() if each == "number"})


def _column(column: Any, is_label: bool, is_finite: bool) -> Column:
    found = from_arrow(column, may_be_infinite=not is_finite)
    is_number = is_label and pa.types.is_integer(column.type)
    if is_number and isinstance(found, NumericColumn) and (np.abs(found.values) >= 2**53).any():
        return from_arrow(column.cast(pa.string()))  # As floats, long identifiers would merge.
    return found


def _content(kind: pa.DataType) -> str:
    """Return what a column of this type holds, or an empty text if it cannot be read."""
    inner = getattr(kind, "value_type", kind)
    if pa.types.is_nested(kind):
        return "bytes" if inner == pa.uint8() else ""
    if _is_numeric(inner):
        return "number"
    if pa.types.is_temporal(inner):
        return "date" if pa.types.is_date(inner) else "time"
    return "text" if "string" in str(inner) else "bytes" * ("binary" in str(inner))


def _sample(file: parquet.ParquetFile, name: str) -> list[str]:
    """Return the first cells of a column as a CSV file would have them."""
    if (batch := next(file.iter_batches(SAMPLE_ROWS, columns=[name]), None)) is None:
        return []
    cells = pa.chunked_array([batch.column(0)])
    column = from_arrow(cells.cast(pa.string()) if pa.types.is_boolean(cells.type) else cells)
    if isinstance(column, NumericColumn) and column.unit:
        seconds = column.values[np.isfinite(column.values)] / PER_SECOND[column.unit]
        texts = np.datetime_as_string((seconds * 1e3).astype("datetime64[ms]")).tolist()
        if pa.types.is_timestamp(cells.type):
            return list(texts)
        return [each.split("T")[not pa.types.is_date(cells.type)] for each in texts]
    labels = as_texts(column)
    return [labels.distinct[code].strip() for code in labels.codes]


def _are_finite(metadata: parquet.FileMetaData, columns: list[int]) -> bool:
    """Tell whether the statistics rule out infinity in these columns, which saves a pass."""
    groups = map(metadata.row_group, range(metadata.num_row_groups))
    return all(
        (known := group.column(index).statistics) is not None
        and known.has_min_max
        and isinstance(known.max, float)
        and math.isfinite(known.max - known.min)
        for group in groups
        for index in columns
    )


def _is_numeric(kind: pa.DataType) -> bool:
    tests = (pa.types.is_integer, pa.types.is_floating, pa.types.is_decimal, pa.types.is_boolean)
    return any(test(kind) for test in tests)
