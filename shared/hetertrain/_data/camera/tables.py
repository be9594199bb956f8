"""Finds the images that tables name, and gives each its row and that row's time.

A path in a cell is often that of another machine, or only a name. So a column's images are taken
from the folder that has such names and fits the path and the table's own place best.
"""

import os
import re
from collections import defaultdict
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from hetertrain._data.logs.cache import Decoded, LogCache
from hetertrain._data.logs.files import decode_log
from hetertrain._data.logs.folders import common_length
from hetertrain._data.logs.log import Signal, SignalSelection
from hetertrain._data.logs.name_times import STEP_SECONDS_MIN
from hetertrain._data.logs.split import DATED_SECONDS
from hetertrain._data.logs.tabular.table_images import is_image, split_path
from hetertrain._data.logs.tabular.table_options import NO_OPTIONS, TableOptions, is_table
from hetertrain._data.logs.trips import Trips, logs_of
from hetertrain_core.base.errors import SettingsError, SignalError, TableError


class FolderFit(NamedTuple):
    """How well a folder fits a column of images. Larger is better."""

    is_near: bool
    """Whether the folder is where the table suggests, rather than only having the same names."""
    is_exact: bool
    common_depth: int
    common_end: int
    """The number of folders at the end of the cells' path that are the same."""
    common_words: int
    """The words and numbers that its path shares with the column, the table and its folder."""
    shallowness: int


@dataclass(slots=True)
class Listed:
    """The images of one folder that a column of a table names."""

    table: Path
    has_labels: bool
    """Whether the table is one of the trips' logs."""
    is_dense: bool
    """Whether most of its rows name an image."""
    fit: FolderFit
    rows: dict[str, tuple[float, int]]
    """Each image's time and row. The time is NaN if rows contradict each other about it."""
    num_missing: int
    """The number of names that none of the column's folders has."""
    image_rows: NDArray[np.int64]
    """The table's rows that name an image, of any camera."""

    @property
    def rank(self) -> tuple[int, ...]:
        """Of the tables that name an image, the one with the largest rank gives its time."""
        fit = self.fit
        return self.has_labels, fit.is_exact, fit.common_depth, fit.common_end, fit.common_words


class ImageTables:
    """What the tables among some files and among the trips' logs say about images."""

    def __init__(
        self,
        paths: list[Path],
        trips: Trips | None,
        folders: Mapping[Path, set[str]],
        *,
        is_of_node: bool,
    ) -> None:
        """``folders`` has the names of the images in each absolute folder."""
        self.errors: list[str] = []
        self._folders, self._listed = folders, defaultdict[Path, list[Listed]](list)
        self._below = defaultdict[Path, list[Path]](list)
        for folder in folders:
            for parent in (folder, *folder.parents):
                self._below[parent].append(folder)
        logs = logs_of(trips)
        usual = next(iter(logs.values()), NO_OPTIONS)
        options = {p: o for p, o in (dict.fromkeys(paths, usual) | logs).items() if is_table(p)}
        caches = {
            each: LogCache(("images", repr(each)), list(options), is_of_node=is_of_node)
            for each in set(options.values())
        }
        for path, own in options.items():
            try:
                facts, flat = caches[own].get(path, partial(_decode, own))
            except (OSError, TableError, SettingsError) as error:
                self.errors.append(str(error))
                continue
            pairs = ((time, int(row)) for time, row in flat.view("f8").reshape(-1, 2).tolist())
            image_rows = flat.view("f8")[1::2].astype(np.int64)
            for column, is_dense, written, names in facts["groups"]:
                rows = dict(zip(names, pairs, strict=False))
                found = self._best_folders(path, column, written, rows)
                missing = len(set(rows).difference(*(folders[each] for _, each in found)))
                for fit, folder in found:
                    present = {name: row for name, row in rows.items() if name in folders[folder]}
                    listed = Listed(path, path in logs, is_dense, fit, present, missing, image_rows)
                    self._listed[folder].append(listed)

    def of(self, folder: Path) -> list[Listed]:
        """Return the columns that name a folder's images, with each image in only one of them."""
        found = self._listed.pop(folder, [])
        found = [each for each in found if each.fit.is_near] or found
        owners: dict[str, Listed] = {}
        for listed in sorted(found, key=lambda each: each.rank, reverse=True):
            for name in list(listed.rows):
                if (owner := owners.setdefault(name, listed)) is not listed:
                    time, _ = listed.rows.pop(name)
                    is_rival = owner.rank == listed.rank and owner.table != listed.table
                    # Undated drives can have the very same times, and so can a table's export.
                    is_other = time < DATED_SECONDS and owner.table.stem != listed.table.stem
                    is_other |= abs(time - owner.rows[name][0]) > STEP_SECONDS_MIN
                    if is_rival and is_other:
                        owner.rows[name] = np.nan, 0
        return [each for each in found if each.rows]

    def _best_folders(
        self, table: Path, column: str, written: str, names: Mapping[str, object]
    ) -> list[tuple[FolderFit, Path]]:
        stated = Path(os.path.normpath(table.parent / written))
        fit = partial(_fit, table.parent.parts, stated.parts, tuple(written.split("/")))
        hints = column, table.name.partition(".")[0]
        for folders in (self._folders.keys() & {stated}, self._below[table.parent], self._folders):
            own = (each for each in folders if not self._folders[each].isdisjoint(names))
            if found := sorted((fit(hints, each.parts), each) for each in own):
                return [each for each in found if each[0] == found[-1][0]]
        return []


Parts = tuple[str, ...]


def _fit(home: Parts, stated: Parts, written: Parts, hints: Parts, folder: Parts) -> FolderFit:
    depth = common_length(home, folder)
    end = common_length(written[::-1], folder[::-1])
    words = len(_words(*hints, *home[depth:]) & _words(*folder[depth:]))
    is_named = not {*hints, *home[depth:]}.isdisjoint(folder[depth:])
    is_beside = depth >= len(home) - 1 and len(folder) - depth <= max(end, 1)
    is_near = folder == stated or depth == len(home) or is_beside or is_named
    return FolderFit(is_near, folder == stated, depth, end, words, -len(folder))


def _words(*names: str) -> set[str]:
    found = re.findall(r"\d+|[^\W\d_]+", " ".join(names).lower())
    return {each.removesuffix("s") for each in found}


def _decode(options: TableOptions, path: Path) -> Decoded:
    """Return the names by column and written folder, and the time and row of each."""
    try:
        columns = decode_log(path, SignalSelection(table=options, wants_images=True)).signals
    except SignalError:
        columns = []
    except TableError:
        if options == NO_OPTIONS:
            raise
        return _decode(NO_OPTIONS, path)  # The trips' options may be meant for other tables.
    groups, pairs = [], list[tuple[float, int]]()
    for column in columns:
        folders = defaultdict[tuple[int, str], dict[str, tuple[float, int]]](dict)
        for cell, time, row in _first_rows(column):
            # A cell may name one image of each camera.
            paths = map(split_path, filter(is_image, cell.split(";")))
            for place, (written, name) in enumerate(paths):
                if folders[place, written].setdefault(name, (time, row))[0] != time:
                    folders[place, written][name] = np.nan, 0  # A counter has restarted.
        is_dense = 2 * np.count_nonzero(np.isnan(column.values)) < len(column.values)
        for (_, written), rows in folders.items():
            groups.append((column.name, bool(is_dense), written, list(rows)))
            pairs += rows.values()
    return {"groups": groups}, np.array(pairs, np.float64).reshape(-1).view(np.float32)


def _first_rows(column: Signal) -> Iterator[tuple[str, float, int]]:
    """Yield each cell with its time and row. A logger faster than the camera repeats the cell."""
    rows = np.flatnonzero(~np.isnan(column.values))
    for row in rows[np.diff(column.values[rows], prepend=-1) != 0].tolist():
        yield column.choices[int(column.values[row])], float(column.times[row]), row
