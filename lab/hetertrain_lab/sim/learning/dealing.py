"""Deals the rows of one table to simulated vehicles, each of which gets a data folder."""

import csv
import io
import json
import tarfile
import zipfile
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from hetertrain._data.csv_file import COMPRESSIONS, CsvFile
from hetertrain._data.csv_file.cells import POINT_NUMBER
from hetertrain._data.csv_file.content import read_content
from hetertrain._data.csv_file.survey import without
from hetertrain._data.parquet_file import is_parquet, read_parquet, survey_parquet
from hetertrain._data.tables import Columns
from hetertrain_core.base.errors import SettingsError, StoreError, TableError
from hetertrain_core.storage.outputs import replacing
from hetertrain_lab.page import is_page

ROW_NUMBER_MAX = 10**8
"""Larger integers in an index are times or identifiers."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Dealt:
    """Where the rows of a table went."""

    rows_dealt: int
    rows_dropped: int
    """Rows that have values, but name no vehicle."""
    vehicles: dict[str, tuple[str, ...]]
    """By simulated vehicle (``vehicle-000``): the table's vehicles whose rows it got."""
    converted: tuple[str, ...] = ()
    """What the table has and the vehicles' plain CSV files do not, such as semicolons."""
    rows_skipped: int = 0
    """Rows that are incomplete or damaged."""

    @property
    def summary(self) -> str:
        """The counts and, if the table was converted, what that means for real vehicles."""
        counts = (
            f"distributed {self.rows_dealt:,} rows of {sum(map(len, self.vehicles.values())):,} "
            f"vehicles to {len(self.vehicles):,} simulated vehicles; "
            f"dropped {self.rows_dropped:,} without a vehicle"
        )
        if not self.converted:
            return counts
        return (
            f"{counts}\nthe table has {', '.join(self.converted)}; the vehicles got plain CSV. "
            "On a real vehicle, read such a file with hetertrain.read_table"
        )


def deal_table(table: Path, by: str, num_vehicles: int, directory: Path) -> Dealt:
    """Write each vehicle's rows into a folder of its own, as a file with the table's name. Where
    column ``by`` has more than ``num_vehicles`` values, a vehicle gets the rows of several.

    Raises:
        TableError: the table is unreadable or ambiguous, or has no such column.
        SettingsError: a folder is the user's.
        StoreError: the folders cannot be written.
    """
    source = read_rows(table, by)
    names = sorted(set(source.owners) - {""})
    if all(map(POINT_NUMBER.fullmatch, names)):
        names.sort(key=float)
    count = min(num_vehicles, len(names))
    if count < 2:
        raise TableError(f"column {by!r} of {table} has {count} values: a fleet needs two or more")
    vehicles = {f"vehicle-{index:03d}": tuple(names[index::count]) for index in range(count)}
    vehicle_of = {name: vehicle for vehicle, own in vehicles.items() for name in own}
    indices: dict[str, list[int]] = {vehicle: [] for vehicle in vehicles}
    for index, owner in enumerate(source.owners):
        if owner:
            indices[vehicle_of[owner]].append(index)
    try:
        with _new_folders(directory, list(vehicles), table):
            for vehicle, own in indices.items():
                source.write(directory / vehicle / table.name, own)
    except OSError as error:
        raise StoreError(f"cannot write {directory}: {error}") from error
    dropped = source.owners.count("")
    return Dealt(
        rows_dealt=len(source.owners) - dropped,
        rows_dropped=dropped,
        vehicles=vehicles,
        converted=source.converted,
        rows_skipped=source.rows_skipped,
    )


def read_rows(table: Path, by: str | None = None) -> _CsvRows | _ParquetRows:
    """Read a table in order to write some of its rows; without ``by``, owners mean nothing."""
    return _ParquetRows(table, by) if is_parquet(table) else _CsvRows(table, by)


class _CsvRows:
    """Rows as lines of plain CSV; ``owners`` has each row's vehicle, or an empty name."""

    def __init__(self, table: Path, by: str | None) -> None:
        file = CsvFile(read_content(table))
        column = _vehicle_column(table, file.columns, by)
        self.owners: list[str] = []
        # Without the units, a vehicle's miles would pass as kilometres.
        above, below = file.units_above_header(), [cells for _, cells in file.rows_of_units]
        survey = file.survey(None, len(below))
        self.converted = file.features(survey)
        summaries = survey.summary_rows(table, None)
        # Between commas, a number that is ambiguous here would pass as a decimal.
        line = partial(_csv_line, separator=file.separator if None in survey.marks else ",")
        self._header = b"".join(map(line, filter(None, (above, file.columns, *below))))
        self._lines: list[bytes] = []
        for _, cells in without(survey.rows(), summaries):
            self.owners.append(cells[column].strip())
            self._lines.append(line(cells))
        self.rows_skipped = survey.num_skipped + len(summaries)

    def write(self, path: Path, indices: list[int]) -> None:
        content = self._header + b"".join(self._lines[index] for index in indices)
        suffix = path.suffix.lower()
        if ".tar" in path.suffixes[-2:]:
            packed, entry = io.BytesIO(), tarfile.TarInfo(path.name.rpartition(".tar")[0])
            entry.size = len(content)
            with tarfile.open(fileobj=packed, mode="w") as bundle:
                bundle.addfile(entry, io.BytesIO(content))
            content = packed.getvalue()
        if suffix == ".zip":
            with zipfile.ZipFile(path, "w") as archive:
                archive.writestr(path.stem, content)
        elif suffix in COMPRESSIONS:
            path.write_bytes(import_module(COMPRESSIONS[suffix]).compress(content))
        else:
            path.write_bytes(content)


class _ParquetRows:
    """Rows in Arrow, which keeps their types; ``owners`` as for CSV."""

    converted = ()

    def __init__(self, table: Path, by: str | None) -> None:
        # Otherwise each take() would join the chunks again.
        self._rows = _with_portable_index(read_parquet(table)).combine_chunks()
        summaries = survey_parquet(self._rows, None).summary_rows(table, None)
        if summaries:
            self._rows = self._rows.take(list(without(range(len(self._rows)), summaries)))
        self.rows_skipped = len(summaries)
        column = self._rows.column(_vehicle_column(table, self._rows.column_names, by))
        cells = zip(column.to_pylist(), column.is_null(nan_is_null=True).to_pylist(), strict=True)
        self.owners = ["" if is_missing else str(cell).strip() for cell, is_missing in cells]

    def write(self, path: Path, indices: list[int]) -> None:
        from pyarrow import parquet

        parquet.write_table(self._rows.take(indices), path)


def numbers_rows(level: NDArray[np.integer], *, is_alone: bool) -> bool:
    """Tell whether an unnamed level of a pandas index only numbers rows, in any order.

    Joined frames repeat their numbers. Beside other levels, a repeated number names a group.
    """
    is_small = bool(((level >= 0) & (level < ROW_NUMBER_MAX)).all())
    return is_small and (is_alone or len(np.unique(level)) == len(level))


def _with_portable_index(rows: Any) -> Any:
    """Drop a pandas index that numbers the whole table's rows, and keep any other."""
    pandas = rows.schema.pandas_metadata or {}
    levels = pandas.get("index_columns", [])
    if len(levels) == 1 and isinstance(span := levels[0], dict):  # Only its ends are stored.
        values, name = np.arange(span["start"], span["stop"], span["step"]), span["name"]
        is_free = name is not None and str(name) not in rows.column_names
        if len(values) == len(rows):
            levels[0] = field = str(name) if is_free else "__index_level_0__"
            types = {"pandas_type": "int64", "numpy_type": "int64", "metadata": None}
            pandas["columns"].append({"name": name, "field_name": field, **types})
            metadata = rows.schema.metadata | {b"pandas": json.dumps(pandas)}
            rows = rows.append_column(field, [values]).replace_schema_metadata(metadata)
    named = {each.get("field_name") for each in pandas.get("columns", ()) if each["name"]}
    for field in rows.column_names:
        if field.startswith("__index_level_") and field not in named:
            values = rows.column(field).to_numpy()
            if values.dtype.kind in "iu" and numbers_rows(values, is_alone=len(levels) < 2):
                rows = rows.drop_columns(field)
    return rows


def _vehicle_column(table: Path, names: Sequence[str], by: str | None) -> int:
    if by is None:
        return 0
    columns = Columns(table, names)
    if not by:
        raise TableError(
            f"use --by to name the column that identifies the vehicle; {table} has {columns}"
        )
    return columns.index(by)


def _csv_line(cells: Iterable[str], separator: str) -> bytes:
    line = io.StringIO()
    # The default line ending makes it quote both CR and LF.
    csv.writer(line, delimiter=separator).writerow(cells)
    return line.getvalue().removesuffix("\r\n").encode() + b"\n"


@contextmanager
def _new_folders(directory: Path, vehicles: list[str], table: Path) -> Iterator[None]:
    """Replace the folders of an earlier fleet, which may have been larger, by empty ones."""
    earlier = (path.name for path in directory.glob("vehicle-[0-9][0-9][0-9]*"))
    names = sorted({*vehicles, *(name for name in earlier if name.partition("-")[2].isdigit())})
    root = directory.resolve()
    if any(parent.parent == root and parent.name in names for parent in table.resolve().parents):
        raise SettingsError(f"{table} is in a folder that this run replaces: use another --output")
    has_report = is_page(directory.parent / "report.html")

    def looks_dealt(folder: Path) -> bool:
        return has_report or [path.name for path in folder.glob("*")] == [table.name]

    with replacing(directory, names, looks_dealt):
        for vehicle in vehicles:
            (directory / vehicle).mkdir()
        yield
