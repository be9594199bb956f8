"""A private job's journal: masked reports until their batch is opened, and then only its noisy sum.

Repeating it adds stored sums, and never asks the key holder: no batch gets other noise. A damaged
record is left out, and a chosen batch that lacks a report is dropped.
"""

import sqlite3
from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import closing
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import numpy as np

from hetertrain_cloud.aggregator.replay import JournalReplay
from hetertrain_cloud.store.checkpoints import CheckpointStore
from hetertrain_cloud.store.history import LADDER, JobHistory, select
from hetertrain_cloud.store.records.privacy_record import plan_of
from hetertrain_core.base.errors import FrameError, StoreError
from hetertrain_core.learning.layout import ParameterLayout
from hetertrain_core.privacy.learning import PrivateStep
from hetertrain_core.privacy.plan import Terms, read_plan
from hetertrain_core.protocol.frames import Message, Payload, message, unpack
from hetertrain_core.protocol.messages import Count, Name
from hetertrain_core.protocol.model import Checkpoint
from hetertrain_core.protocol.private import MaskedReport
from hetertrain_core.storage.database import read_database, store_errors
from hetertrain_core.storage.store import FILE


@message(86)
class ChosenBatch(Message):
    """Durable before the key holder is asked: the same reports get the same answer again."""

    keys: tuple[tuple[Name, Count], ...]


@message(87)
class ClosedBatch(Message):
    """Which numbers a batch has used up; kept for the job's life."""

    number: Count
    """The key holder's; 0: it has opened nothing."""
    members: tuple[tuple[Name, Count, bytes], ...]
    """Vehicle, number and tag."""
    refused: tuple[tuple[Name, Count, bytes], ...]


@message(88)
class OpenedSum(Message):
    """What makes ``version`` of the one before; the payload is the noisy sum, as float64."""

    version: Count
    number: Count
    """Of the batch."""
    count: Count
    """What the sum is divided by."""
    server_rate: float
    untrained: tuple[tuple[Count, Count], ...] | None = None
    """``ParameterLayout.untrained_ranges()``, which a job's parameters may change. None: release
    2f97f46 wrote the record, and added 0.0 to buffers and the sum to all else."""
    payload: Payload = b""


@dataclass(slots=True)
class Journal:
    """The records of a job's store, with their ids."""

    reports: dict[int, MaskedReport] = field(default_factory=dict)
    chosen: dict[int, ChosenBatch] = field(default_factory=dict)
    closed: list[ClosedBatch] = field(default_factory=list)
    sums: dict[int, OpenedSum] = field(default_factory=dict)
    damaged: list[int] = field(default_factory=list)


def read_journal(rows: Iterable[tuple[int, bytes]]) -> Journal:
    """Sort records by their kind."""
    journal = Journal()
    for record, content in rows:
        try:
            found: Message | None = unpack(content)
        except FrameError, TypeError:  # Damage may have changed the column's type.
            found = None
        match found:
            case MaskedReport():
                journal.reports[record] = found
            case ChosenBatch():
                journal.chosen[record] = found
            case ClosedBatch():
                journal.closed.append(found)
            case OpenedSum():
                journal.sums[record] = found
            case _:
                journal.damaged.append(record)
    return journal


def add_sum(
    before: Checkpoint, opened: OpenedSum, terms: Terms, layout: ParameterLayout
) -> Checkpoint:
    """Return the version that an accepted sum makes."""
    assert terms.batches is not None, "a job's plan has a number of batches"
    step = PrivateStep(
        terms=terms,
        versions=terms.batches,
        server_rate=opened.server_rate,
        untrained=layout.untrained(opened.untrained or ()),
    )
    total = np.frombuffer(opened.payload, "<f8")
    if opened.untrained is None:
        total = np.where(layout.buffers(), 0.0, total)
    vector = step.advance(before.vector, total, opened.count, opened.number)
    return Checkpoint(opened.version, vector, before.integers)


def repeat(
    checkpoint: Checkpoint, sums: Iterable[OpenedSum], terms: Terms, layout: ParameterLayout
) -> Iterator[Checkpoint]:
    """Yield the versions that follow a checkpoint, until a sum is missing."""
    by_version = {each.version: each for each in sums}
    while (opened := by_version.get(checkpoint.version + 1)) is not None:
        yield (checkpoint := add_sum(checkpoint, opened, terms, layout))


def replay_private(directory: Path, layout: ParameterLayout) -> JournalReplay:
    """As ``replay``: is each version what the stored sum makes of the one before?

    Raises:
        StoreError: there is no journal, or no checkpoint to begin from.
    """
    path, store = directory / FILE, CheckpointStore(directory / "checkpoints", layout)
    with closing(read_database(path, LADDER)) as database, store_errors(f"read {path}"):
        journal = read_journal(database.execute("SELECT id, content FROM records ORDER BY id"))
        rows = _versions(database)
    oldest = store.load(is_oldest=True)
    if oldest is None:
        raise StoreError(
            f"{directory} has no checkpoint of this task: there is nothing to replay from"
        )
    first = oldest.checkpoint.version
    starts = [
        first,
        *(v for v, row in rows.items() if row["rolled_back_to"] is not None and v > first),
    ]
    made: list[Checkpoint] = []
    if plan := plan_of(JobHistory(directory)):
        terms = read_plan(plan).terms
        for start, end in zip(starts, [*starts[1:], None], strict=True):
            if (stored := store.first_between(start, end)) is not None:
                made += repeat(stored.checkpoint, journal.sums.values(), terms, layout)
    known = [each for each in made if each.version in rows]
    counts = Counter((node, seq) for row in rows.values() for node, seq, *_ in row["contributions"])
    return JournalReplay(
        first_version=first,
        last_version=made[-1].version if made else first,
        updates=sum(len(rows[each.version]["contributions"]) for each in known),
        different=tuple(e.version for e in known if rows[e.version]["digest"] != e.digest()),
        repeated=tuple(sorted(key for key, count in counts.items() if count > 1)),
        damaged=len(journal.damaged),
    )


def _versions(database: sqlite3.Connection) -> dict[int, dict[str, Any]]:
    query = "SELECT version, digest, rolled_back_to, contributions FROM versions ORDER BY version"
    return {row["version"]: row for row in select(database, query)}
