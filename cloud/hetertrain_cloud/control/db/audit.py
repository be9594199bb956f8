"""The audit trail: every change, by whom, from what to what; a hash chain shows what was altered.

An entry is written in the transaction of its change, so that neither exists without the other. The
digest of an entry covers the one before it. To alter or drop an entry, all later ones must be
rewritten, and then the newest digest is no longer the one that an auditor noted down.
"""

import hashlib
import json
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from datetime import UTC, datetime

from sqlalchemy import Select, inspect, select
from sqlalchemy.orm import Session as Transaction

from hetertrain_cloud.control.db.database import find
from hetertrain_cloud.control.db.tables import (
    FIRST_DIGEST,
    AuditEntry,
    AuditHead,
    Job,
    Json,
    Node,
    Release,
    Table,
    User,
)

BATCH = 1000
PRUNING_KIND = "audit"
"""Of the entry that names the last one that retention has deleted."""


@dataclass(frozen=True, slots=True)
class Change:
    """One change: its transaction, who makes it, and when. All rules that change something take
    one, and note in it what they did. Nothing secret is noted.
    """

    transaction: Transaction
    actor: str
    now: datetime

    def find[Row: Table](self, table: type[Row], key: str) -> Row:
        """Return a row, locked until the end of the change.

        Raises:
            ProblemError: 404.
        """
        return find(self.transaction, table, key, is_locked=True)

    def add(self, row: Table, action: str) -> None:
        """Add a row, and note it."""
        self.transaction.add(row)
        self.transaction.flush()
        self.note(action, row, after=row.audited())

    @contextmanager
    def to(self, row: Job | Node | Release | User, action: str, **also: str) -> Iterator[None]:
        """Note how a row differs after a ``with`` block, which makes a new revision of it."""
        before = row.audited()
        yield
        row.revision += 1
        self.transaction.flush()
        self.note(action, row, before=before, after=row.audited() | also)

    def note(
        self, action: str, row: Table, *, before: Json | None = None, after: Json | None = None
    ) -> None:
        """Write down what was done to a row."""
        (key,) = inspect(type(row)).primary_key_from_instance(row)
        self.record(action, row.noun(), key, before=before, after=after)

    def record(
        self,
        action: str,
        kind: str,
        key: str,
        *,
        before: Json | None = None,
        after: Json | None = None,
    ) -> None:
        """Write down what was done to something, which need not be a row."""
        head = self.transaction.scalars(select(AuditHead).with_for_update()).one()
        entry = AuditEntry(
            number=head.number + 1,
            at=self.now,
            actor=self.actor,
            action=action,
            kind=kind,
            object=key,
            before=before,
            after=after,
            previous=head.digest,
        )
        entry.digest = digest(entry)
        self.transaction.add(entry)
        head.number, head.digest = entry.number, entry.digest


def digest(entry: AuditEntry) -> str:
    """Return the SHA-256 of an entry and what it follows."""
    fields = [
        entry.number,
        entry.at.astimezone(UTC).isoformat(),
        *(entry.actor, entry.action, entry.kind, entry.object),
        *(entry.before, entry.after, entry.previous),
    ]
    text = json.dumps(fields, sort_keys=True, separators=(",", ":"))
    return hashlib.sha256(text.encode()).hexdigest()


@dataclass(frozen=True, slots=True)
class ChainVerification:
    """What a walk along the chain found."""

    entries: int
    head: str
    """Digest of the newest entry: note it down elsewhere, to notice an exchanged chain."""
    broken_at: int | None
    """The first entry that is not what was written; None: the chain is whole."""


def verify(transaction: Transaction) -> ChainVerification:
    """Walk along all of the chain that is kept."""
    if transaction.get_bind().dialect.name == "postgresql" and not transaction.in_transaction():
        # Else an entry that is added or pruned between two queries looks like a break.
        transaction.connection(execution_options={"isolation_level": "REPEATABLE READ"})
    head, start = transaction.scalars(select(AuditHead)).one(), beginning(transaction)
    query = select(AuditEntry).order_by(AuditEntry.number).execution_options(yield_per=BATCH)
    found = follow(start, transaction.scalars(query))
    number = start[0] + found.entries
    is_end = (number, found.head) == (head.number, head.digest)
    return found if is_end else replace(found, broken_at=number + 1)


def beginning(transaction: Transaction) -> tuple[int, str]:
    """Return number and digest of what the oldest entry that is kept follows."""
    prunings = select(AuditEntry.after).where(AuditEntry.kind == PRUNING_KIND)
    match transaction.scalar(prunings.order_by(AuditEntry.number.desc()).limit(1)):
        case {"number": int(number), "digest": str(last)}:
            return number, last
    return 0, FIRST_DIGEST


def follow(start: tuple[int, str], entries: Iterable[AuditEntry]) -> ChainVerification:
    """Check that entries follow a ``beginning``, and each other."""
    number, previous = start
    for entry in entries:
        is_next = entry.number == number + 1 and entry.previous == previous
        if not is_next or entry.digest != digest(entry):
            return ChainVerification(number - start[0], previous, number + 1)
        previous, number = entry.digest, entry.number
    return ChainVerification(number - start[0], previous, None)


def entries_query(
    cursor: int | None,
    *,
    kind: str | None,
    key: str | None,
    actor: str | None,
    since: datetime | None,
    until: datetime | None,
) -> Select[AuditEntry]:
    """Select the entries before number ``cursor`` that match each given filter, newest first."""
    query = select(AuditEntry).order_by(AuditEntry.number.desc())
    columns = {AuditEntry.kind: kind, AuditEntry.object: key, AuditEntry.actor: actor}
    query = query.where(*(column == asked for column, asked in columns.items() if asked))
    if cursor is not None:
        query = query.where(AuditEntry.number < cursor)
    if since is not None:
        query = query.where(AuditEntry.at >= since)
    if until is not None:
        query = query.where(AuditEntry.at < until)
    return query
