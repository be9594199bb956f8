"""Data that arrives trip by trip: what a simulated vehicle holds when a share of it is there.

Tables are revealed row by row, in a folder of the simulation. A task that brings its own data reads
the labels ``arrived`` and ``drift``.
"""

from __future__ import annotations

import math
from dataclasses import replace
from pathlib import Path

from hetertrain.errors import SettingsError, TaskError, TrainError
from hetertrain.task import Node
from hetertrain_lab.sim.dealing import read_rows
from hetertrain_lab.sim.fleet_task import FleetTask, attributed_to


def with_share(node: Node, share: float, drift: float) -> Node:
    """Return a node whose labels say how much of its data has arrived."""
    return replace(node, labels={**node.labels, "arrived": repr(share), "drift": repr(drift)})


class GrowingTables:
    """A copy of one vehicle's data folder, with the first rows of each table."""

    def __init__(self, fleet: FleetTask, node: Node, folder: Path) -> None:
        """Read the vehicle's tables.

        Raises:
            SettingsError, TableError: its folder has no table, or a file that is none.
        """
        assert node.data_directory is not None, "only a folder has tables"
        files = sorted(node.data_directory.glob("[!.]*"))
        if not files:
            raise SettingsError(f"data cannot arrive: {node.data_directory} has no table")
        folder.mkdir(parents=True)
        self._tables = {folder / file.name: read_rows(file) for file in files}
        self._fleet, self._node = fleet, replace(node, data_directory=folder)
        self._share = 0.0

    def reveal(self, share: float) -> Node:
        """Write a share of the rows. The first is doubled until the task can train on it, as a
        real vehicle joins only once it can.
        """
        if share > self._share:
            is_first = not self._share
            self._write(share)
            while is_first and self._share < 1 and not self._can_train():
                self._write(min(2 * self._share, 1.0))
        return self._node

    def _write(self, share: float) -> None:
        self._share = share
        for path, rows in self._tables.items():
            rows.write(path, list(range(math.ceil(share * len(rows.owners)))))

    def _can_train(self) -> bool:
        try:
            trainer = self._fleet.trainer(self._node)
            with attributed_to(self._node.id):
                trainer.ready()
                trainer.step()
        except (TaskError, TrainError):
            return False
        return True
