"""Writes a DataFrame as the table of a trial, or refuses what the file would lose."""

from collections import Counter
from datetime import date, time, timedelta
from enum import Enum
from numbers import Number
from pathlib import Path, PurePath
from typing import Any
from uuid import UUID

import numpy as np
import pandas as pd

from hetertrain_core.base.errors import SettingsError
from hetertrain_lab.sim.learning.dealing import numbers_rows

_WHOLE_AS_TEXT = (
    *(str, Number, np.bool_, np.datetime64, date, time, timedelta, Enum, PurePath, UUID),
    *(pd.Period, pd.Interval, type(None), type(pd.NA)),
)


def as_frame(data: Any) -> pd.DataFrame:
    """Convert a table of Polars, Arrow or a similar library to pandas.

    Raises:
        SettingsError: the data is no table.
    """
    frame = data
    if not isinstance(data, pd.DataFrame) and hasattr(data, "to_pandas"):
        table = data.to_arrow() if type(data).__module__.startswith("polars") else data
        # Integers with nulls would become floats, in which large ones lose digits.
        is_arrow = type(table).__module__.startswith("pyarrow")
        frame = table.to_pandas(integer_object_nulls=True) if is_arrow else data.to_pandas()
    if not isinstance(frame, pd.DataFrame):
        raise SettingsError(f"data must be a path or a DataFrame, not {type(data).__name__}")
    return frame


def write_frame(frame: pd.DataFrame, path: Path) -> None:
    """Write a frame as CSV or Parquet, with the levels of its index as the first columns.

    Raises:
        SettingsError: the file cannot hold the frame's columns or values.
    """
    _check_names(frame.columns, is_csv=path.suffix == ".csv")
    frame = _with_index_as_columns(frame.set_axis(frame.columns.get_level_values(0), axis=1))
    try:
        if path.suffix == ".csv":
            for name, column in frame.items():
                _check_cells(name, column)
            # With this line ending, a cell that contains either character is quoted.
            frame.to_csv(path, index=False, lineterminator="\r\n")
        else:
            _write_parquet(frame, path)
    except (ValueError, TypeError, NotImplementedError) as error:
        raise SettingsError(f"the DataFrame cannot be saved as {path.name}: {error}") from error


def _check_names(names: pd.Index, *, is_csv: bool) -> None:
    if names.nlevels > 1:
        raise SettingsError(
            f"the DataFrame has {names.nlevels} levels of columns, such as "
            f"{names[-1] if len(names) else ()}, and a vehicle's table has one. Join them: "
            'frame.columns = ["_".join(map(str, each)).strip("_") for each in frame.columns]'
        )
    written = (str(each).strip() if is_csv else str(each) for each in names)
    for name, count in Counter(written).items():
        if count > 1:
            raise SettingsError(
                f"the DataFrame has {count} columns named {name!r}: rename or drop all but one"
            )


def _with_index_as_columns(frame: pd.DataFrame) -> pd.DataFrame:
    index, frame = frame.index, frame.reset_index(drop=True)
    kept: dict[object, pd.Series] = {}
    for number, name in enumerate(index.names):
        level = pd.Series(index.get_level_values(number))
        if name is None and _numbers_rows(level, is_alone=index.nlevels == 1):
            continue
        twins = (column for each, column in frame.items() if name in (None, each))
        if any(map(level.equals, twins)):
            continue
        free = name if name is not None else "index" if index.nlevels == 1 else f"level_{number}"
        while str(free) in map(str, (*frame.columns, *kept)):
            free = f"{free}_index"
        kept[free] = level
    return pd.concat([pd.DataFrame(kept), frame], axis=1) if kept else frame


def _numbers_rows(level: pd.Series, *, is_alone: bool) -> bool:
    if not pd.api.types.is_integer_dtype(level) or level.hasnans:
        return False
    return numbers_rows(level.to_numpy(), is_alone=is_alone)


def _check_cells(name: object, column: pd.Series) -> None:
    if column.dtype.kind in "biufcmM":
        return
    for kind in dict.fromkeys(map(type, column)):
        if not issubclass(kind, _WHOLE_AS_TEXT):
            raise SettingsError(
                f"column {name!r} of the DataFrame has cells of type {kind.__name__}, which CSV "
                'cannot hold: pass file_name="data.parquet" and read that file in the task, give '
                "each value its own column, or drop the column"
            )


def _write_parquet(frame: pd.DataFrame, path: Path) -> None:
    frame = frame.copy(deep=False)
    for name, column in frame.items():
        is_integer = column.dtype == object and pd.api.types.infer_dtype(column) == "integer"
        if is_integer and 2**63 <= column.dropna().max() < 2**64:  # Arrow would try signed ones.
            frame[name] = column.astype("UInt64")
    try:
        frame.to_parquet(path, index=False)
    except ValueError, TypeError, NotImplementedError, OverflowError:
        for name, column in frame.items():  # Not every error of Arrow names its column.
            try:
                column.to_frame("column").to_parquet(index=False)
            except (ValueError, TypeError, NotImplementedError, OverflowError) as error:
                raise SettingsError(
                    f"column {name!r} of the DataFrame cannot be saved as Parquet "
                    f"({error.args[0]}): give all its cells one type, such as numbers, text or "
                    "lists of them, or drop the column"
                ) from error
        raise
