"""Finds a split that holds out rows that a vehicle has trained on while it had less data."""

import tempfile
from collections.abc import Iterator
from contextlib import suppress
from itertools import islice
from pathlib import Path

from hetertrain._task import Node
from hetertrain._task.device import forked_rng
from hetertrain_core.base.acceptance import Finding, suspicion
from hetertrain_lab.sim.learning.arrival import GrowingFolder, with_share
from hetertrain_lab.trial.checks.probe import Probe
from hetertrain_vehicle.dry_run.inspection.rows import count_moved, read_split
from hetertrain_vehicle.dry_run.inspection.split import BY_KEY

SHARES = (0.5, 1.0)
VEHICLES_MAX = 3
"""A vehicle with few trips may keep a random split by chance, so several are examined."""


def growth_warnings(probe: Probe) -> list[Finding]:
    """Compare vehicles' splits of half their data and of all of it. This never raises.

    A difference is only a warning, because the real vehicles' data may not grow.
    """
    largest = sorted(probe.nodes, key=lambda node: -probe.examples[node.id])
    with forked_rng(None), tempfile.TemporaryDirectory(prefix="hetertrain-growth-") as folder:
        for node in islice(largest, VEHICLES_MAX):
            with suppress(Exception):  # The simulation reports a task that fails on less data.
                fleet = probe.new_task()
                stages = _stages(probe, node, Path(folder))
                earlier, later = (read_split(fleet.trainer(each)) for each in stages)
                if count := count_moved(earlier, later)[0]:
                    text = (
                        f"growing data moves rows across the split: {count} of the "
                        f"{len(later.held_out)} held-out rows of {fleet.name(node)} were training "
                        "rows when it had half of its data, so the metrics are too good. A fixed "
                        "seed does not prevent that"
                    )
                    return [suspicion("split_grows", text, BY_KEY)]
    return []


def _stages(probe: Probe, node: Node, folder: Path) -> Iterator[Node]:
    """Yield the vehicle with each share of its data, which replaces the share before."""
    if node.data_directory is None:
        yield from (with_share(node, share, 0.0) for share in SHARES)
    else:
        whole_files = probe.learning.whole_files
        growing = GrowingFolder(probe.new_task(), node, folder / node.id, whole_files=whole_files)
        yield from map(growing.reveal, SHARES)
