"""Data that arrives trip by trip: what a simulated vehicle holds when a share of it is there.

Tables are revealed row by row, or any files one by one, in a folder of the simulation. A task that
brings its own data reads the labels ``arrived`` and ``drift``.
"""

import math
import re
from collections import Counter, defaultdict
from dataclasses import replace
from pathlib import Path

from hetertrain._task import Node
from hetertrain_core.base.errors import SettingsError, TaskError, TrainError
from hetertrain_lab.sim.learning.dealing import read_rows
from hetertrain_lab.sim.learning.fleet_task import FleetTask, attributed_to
from hetertrain_lab.sim.learning.folders import files_in, is_hidden, link_files

TABLE_BYTES_MAX = 8 << 20
"""A larger table is not copied in order to arrive row by row."""
RELOAD_FACTOR = 1.25
"""Data that has grown by this factor is worth loading again."""


def with_share(node: Node, share: float, drift: float) -> Node:
    """Return a node whose labels say how much of its data has arrived."""
    return replace(node, labels={**node.labels, "arrived": repr(share), "drift": repr(drift)})


def is_one_table(folder: Path) -> bool:
    """Tell whether a folder has just one small table, which can arrive row by row."""
    file, *others = folder.glob("[!.]*")
    if others or file.suffix.lower() not in (".csv", ".parquet") or not file.is_file():
        return False
    return file.stat().st_size <= TABLE_BYTES_MAX


def series_in(folder: Path) -> list[list[Path]]:
    """Group a folder's files into series, each in its order of arrival: 9.log before 10.log.

    A series is the files of one suffix in one subfolder, so that all classes of images grow alike
    and a lone DBC file is there from the start. Lone files of sibling folders, as with a folder
    for each trip, form a series too.
    """
    files = sorted(files_in(folder), key=lambda file: re.sub(r"\d+", _padded, str(file)))
    counts = Counter((file.parent, file.suffix) for file in files)
    series = defaultdict[object, list[Path]](list)
    for file in files:
        place = file.parent
        if counts[place, file.suffix] == 1:
            place = place.parent
        series[file if is_hidden(file) else (place, len(file.parts), file.suffix)].append(file)
    return list(series.values())


def _padded(digits: re.Match[str]) -> str:
    return digits[0].zfill(20)


class GrowingFolder:
    """A copy of one vehicle's data folder, with the part that has arrived."""

    def __init__(self, fleet: FleetTask, node: Node, folder: Path, *, whole_files: bool) -> None:
        """Read the vehicle's tables, or list its files.

        Raises:
            SettingsError, TableError: its folder is empty, or rows are to arrive from a file that
                is no table.
        """
        assert node.data_directory is not None, "only a folder has files"
        self._source, self._folder = node.data_directory, folder
        files = sorted(self._source.glob("[!.]*"))
        if not files:
            raise SettingsError(f"data cannot arrive: {self._source} has no table")
        folder.mkdir(parents=True)
        self._tables = {} if whole_files else {folder / f.name: read_rows(f) for f in files}
        self._series = series_in(self._source) if whole_files else []
        self._fleet, self._node = fleet, replace(node, data_directory=folder)
        self._share = self._renamed_at = 0.0

    def reveal(self, share: float) -> Node:
        """Write a share of the data. The first is doubled until the task can train on it, as a
        real vehicle joins only once it can.
        """
        if share > self._share:
            is_first = not self._share
            self._write(share)
            while is_first and self._share < 1 and not self._can_train():
                self._write(min(2 * self._share, 1.0))
        return self._node

    def _write(self, share: float) -> None:
        for path, rows in self._tables.items():
            rows.write(path, list(range(math.ceil(share * len(rows.owners)))))
        for files in self._series:
            start, end = (math.ceil(each * len(files)) for each in (self._share, share))
            link_files(self._source, files[start:end], self._folder)
        self._share = share
        if share >= min(RELOAD_FACTOR * self._renamed_at, 1.0):
            # A restart empties a vehicle's ``functools.cache``. Here, that takes a new path.
            alias, self._renamed_at = self._folder.with_name(f"{self._folder.name}-{share}"), share
            alias.symlink_to(".")
            self._node = replace(self._node, data_directory=alias / self._folder.name)

    def _can_train(self) -> bool:
        try:
            trainer = self._fleet.trainer(self._node)
            with attributed_to(self._node.id):
                trainer.ready()
                trainer.step()
        except TaskError, TrainError:
            return False
        return True
