"""The stored records of ``rollout.rollout``: what each vehicle has found of each release."""

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import fields
from datetime import UTC, datetime
from operator import itemgetter
from typing import Any

from sqlalchemy import ColumnElement, delete, func, insert, select
from sqlalchemy.orm import Session as Transaction

from hetertrain_cloud.control.db.database import once
from hetertrain_cloud.control.db.tables import Json, Release, ReleaseVerdict
from hetertrain_core.releases.record import ReleaseRecord
from hetertrain_core.releases.standing import GONE, ReasonCode

TIMES = ("heard_at", "progress_at", "recent_at")
_COLUMNS = tuple(str(each.name) for each in ReleaseVerdict.__table__.columns)
_FIELDS = tuple(each.name for each in fields(ReleaseRecord))


def read(
    transaction: Transaction, *which: ColumnElement[bool]
) -> Iterator[tuple[str, str, ReleaseRecord]]:
    """Yield records, each after the names of its release and its vehicle."""
    yield from map(parse, transaction.execute(select(ReleaseVerdict.__table__).where(*which)))


def of_release(transaction: Transaction, release: Release) -> Mapping[str, ReleaseRecord]:
    """Return a release's records by vehicle, in the order of their names."""

    def query() -> dict[str, ReleaseRecord]:
        rows = read(transaction, ReleaseVerdict.release == release.name)
        return {node: record for _, node, record in sorted(rows, key=itemgetter(1))}

    return once(transaction, ("verdicts", release.name), query)


def parse(row: Sequence[Any]) -> tuple[str, str, ReleaseRecord]:
    """Return the release, the vehicle and the record in a row of the table."""
    plain = dict(zip(_COLUMNS, row, strict=True))
    for name in TIMES:
        plain[name] = plain[name] and plain[name].timestamp()
    plain["codes"] = ReasonCode(plain["codes"])
    return plain.pop("release"), plain.pop("node"), ReleaseRecord(**plain)


def has_code(codes: ReasonCode) -> ColumnElement[bool]:
    """Return the condition that a record has one of some reason codes."""
    return ReleaseVerdict.codes.bitwise_and(int(codes)) != 0


IS_UNFIT = has_code(ReasonCode.UNFIT) & ReleaseVerdict.state.not_in(GONE)
"""The condition of ``ReleaseRecord.awaits_application``."""


def write(
    transaction: Transaction, records: Mapping[tuple[str, str], ReleaseRecord | None]
) -> None:
    """Replace records, by release and vehicle; None deletes one."""
    connection = transaction.connection()  # It spares the ORM's work on each row.
    for name in sorted({release for release, _ in records}):
        is_named = ReleaseVerdict.node.in_([node for release, node in records if release == name])
        connection.execute(delete(ReleaseVerdict).where(ReleaseVerdict.release == name, is_named))
    rows = [
        {name: getattr(record, name) for name in _FIELDS}
        | {name: _moment(getattr(record, name)) for name in TIMES}
        | {"release": release, "node": node, "codes": int(record.codes)}
        | {"why": record.why.replace("\0", " ")}  # PostgreSQL would refuse the whole batch.
        for (release, node), record in records.items()
        if record is not None
    ]
    if rows:
        connection.execute(insert(ReleaseVerdict), rows)


def _moment(seconds: float | None) -> datetime | None:
    return None if seconds is None else datetime.fromtimestamp(seconds, UTC)


def tally(transaction: Transaction, release: Release) -> Json:
    """Count a release's vehicles by state, and those that keep it (``good``) and have failed it.

    The ``unchecked`` vehicles are among those that keep it.
    """
    if release.tally is not None:
        return {"unchecked": 0 if release.watch else release.tally["good"]} | release.tally
    kinds = ReleaseVerdict.state, ReleaseVerdict.is_good, ReleaseVerdict.is_unchecked
    query = select(*kinds, func.count()).where(ReleaseVerdict.release == release.name)
    states, found, unchecked = Counter[str](), Counter[bool | None](), 0
    for state, is_good, is_unchecked, num in transaction.execute(query.group_by(*kinds)):
        states[state] += num
        found[is_good] += num
        unchecked += num if is_good and is_unchecked else 0
    counts = {"good": found[True], "worse": found[False], "unchecked": unchecked}
    return {"vehicles": dict(sorted(states.items()))} | counts
