"""Is each version what its updates make of the one before? Repeats a job's journal from the oldest
checkpoint that is kept, and compares every version with the history.

With ``keep_journal`` that is the whole job; else the last few synchronisations. It reads only, and
one moment's journal, so it may run beside the aggregator.
"""

import sqlite3
from collections import Counter
from collections.abc import Iterator
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path

from hetertrain_cloud.aggregator.journal import repeat, restored
from hetertrain_cloud.store.checkpoints import CheckpointStore, Stored
from hetertrain_cloud.store.history import LADDER, select
from hetertrain_cloud.store.new_version import NewVersion
from hetertrain_core.base.errors import FrameError, StoreError
from hetertrain_core.learning.layout import ParameterLayout
from hetertrain_core.storage.database import read_database, store_errors
from hetertrain_core.storage.inbox import records_since
from hetertrain_core.storage.store import FILE
from hetertrain_core.storage.upgrade.formats import OLD_INBOX, check_folder


@dataclass(frozen=True, slots=True)
class JournalReplay:
    """What repeating a journal showed."""

    first_version: int
    """Where it began."""
    last_version: int
    updates: int
    """How many updates went into the versions between."""
    different: tuple[int, ...]
    """Versions whose model is not what the journal gives."""
    repeated: tuple[tuple[str, int], ...]
    """Updates, by node and number, that went into more than one version of the history."""
    damaged: int
    """Records of the journal that cannot be read."""

    @property
    def is_clean(self) -> bool:
        """Whether each version is what its updates make of it, each counted once."""
        return not self.different and not self.repeated and not self.damaged


def replay(directory: Path, layout: ParameterLayout) -> JournalReplay:
    """Repeat the journal of the job whose state is in ``directory``.

    Raises:
        StoreError: there is no journal, or no checkpoint to begin from.
    """
    check_folder(directory)
    if (directory / OLD_INBOX).exists():
        raise StoreError(
            f"{directory} has a journal of an earlier software version: start the job once first"
        )
    # The journal first: what a checkpoint that is gone by then led on from is still in it.
    path = directory / FILE
    with closing(read_database(path, LADDER)) as journal, store_errors(f"read {path}"):
        store = CheckpointStore(directory / "checkpoints", layout)
        stored = store.load(is_oldest=True)
        if stored is None:
            raise StoreError(
                f"{directory} has no checkpoint of this task: there is nothing to replay from"
            )
        if "privacy" in stored.snapshot:
            raise StoreError(f"{directory} has a private job, whose journal has no updates")
        digests = dict(journal.execute("SELECT version, digest FROM versions"))
        first = last = stored.checkpoint.version
        updates, different = 0, []
        damaged: list[FrameError] = []
        for new_version in _repeat_runs(journal, store, stored, damaged):
            last = new_version.model.version
            updates += len(new_version.contributions)
            digest = new_version.model.checkpoint.digest()
            if digests.get(last, digest) != digest:
                different.append(last)
        counts = Counter(
            (node, seq, base)  # A reflashed node uses its numbers again, on newer versions.
            for row in select(journal, "SELECT contributions FROM versions")
            for node, seq, base, *_ in row["contributions"]
        )
    repeated = tuple(sorted(key[:2] for key, count in counts.items() if count > 1))
    return JournalReplay(first, last, updates, tuple(different), repeated, len(damaged))


def _repeat_runs(
    journal: sqlite3.Connection, store: CheckpointStore, oldest: Stored, damaged: list[FrameError]
) -> Iterator[NewVersion]:
    """Yield each cut. A rollback is not in the journal: what follows it begins at a checkpoint."""
    first = oldest.checkpoint.version
    query = "SELECT version FROM versions WHERE rolled_back_to IS NOT NULL AND version > ?"
    rollbacks = sorted(version for (version,) in journal.execute(query, (first,)))
    for start, end in zip([first, *rollbacks], [*rollbacks, None], strict=True):
        stored = oldest if start == first else store.first_between(start, end)
        if stored is not None:
            records = records_since(journal.execute, stored.checkpoint.version, end)
            yield from repeat(restored(stored, store.layout), records, damaged.append)
