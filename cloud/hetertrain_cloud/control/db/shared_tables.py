"""The tables of an installation with a ``store_url``. On one machine they stay empty."""

from collections.abc import Mapping, Sequence
from datetime import datetime
from typing import Any

import sqlalchemy as sa
from sqlalchemy import BigInteger, Column, Double, ForeignKey, String, Text
from sqlalchemy.dialects import postgresql, sqlite
from sqlalchemy.orm import Mapped, mapped_column
from sqlalchemy.orm import Session as Transaction

from hetertrain_cloud.control.db.tables import NAME_CHARACTERS_MAX, Table, UtcTime

_NAME, _TOKEN = String(NAME_CHARACTERS_MAX), String(32)


class SharedStore(Table):
    """Says that the installation's files are in a bucket; one row at most."""

    __tablename__ = "shared_store"

    id: Mapped[int] = mapped_column(primary_key=True, autoincrement=False)
    installation: Mapped[str] = mapped_column(_TOKEN)
    """Random; the bucket has an object of this name."""
    is_complete: Mapped[bool] = mapped_column()
    """False: ``hetertrain migrate`` has not finished."""


class StoredObject(Table):
    """An object that we wrote, or are about to write. Without a name it is garbage."""

    __tablename__ = "stored_object"

    key: Mapped[str] = mapped_column(String(128), primary_key=True)
    sha256: Mapped[str] = mapped_column(String(64))
    written_at: Mapped[datetime] = mapped_column(UtcTime)
    is_pending: Mapped[bool] = mapped_column()
    """Its writer may still give it a name."""
    is_damaged: Mapped[bool] = mapped_column(default=False)
    """The last reader found it missing or altered."""


class StoredName(Table):
    """A name of an object; a renamed or linked file is not uploaded again."""

    __tablename__ = "stored_name"

    owner: Mapped[str] = mapped_column(_NAME, primary_key=True)
    """A job; empty: the control plane."""
    name: Mapped[str] = mapped_column(Text, primary_key=True)
    key: Mapped[str] = mapped_column(ForeignKey("stored_object.key"), index=True)


class SupervisorRow(Table):
    """A process that runs aggregators, and has a volume for their journals."""

    __tablename__ = "supervisor"
    NOUN = "supervisor"

    name: Mapped[str] = mapped_column(_NAME, primary_key=True)
    volume: Mapped[str] = mapped_column(_TOKEN)
    """Random, and kept on the volume: it tells two supervisors of one name apart."""
    seen_at: Mapped[datetime] = mapped_column(UtcTime)
    free_share: Mapped[float | None] = mapped_column(Double)
    free_bytes: Mapped[int | None] = mapped_column(BigInteger)
    """Of its volume; None: not known."""


class JobPlacement(Table):
    """Where a job's journal is, and the lease of the one process that may publish for the job."""

    __tablename__ = "job_placement"
    NOUN = "placement"

    job: Mapped[str] = mapped_column(_NAME, primary_key=True)
    supervisor: Mapped[str] = mapped_column(_NAME)
    folder: Mapped[str] = mapped_column(_TOKEN)
    """Random, and new at each move; the job's folder on that supervisor is marked with it."""
    has_arrived: Mapped[bool] = mapped_column(default=False)
    """That folder exists. Until then, all that is left of the job is in the store."""
    move_to: Mapped[str | None] = mapped_column(_NAME)
    epoch: Mapped[int] = mapped_column(BigInteger, default=0)
    """Rises whenever the lease is taken or revoked."""
    claim: Mapped[str] = mapped_column(_TOKEN)
    """Random, and new with each epoch; only the folder that has it may take the next."""
    version: Mapped[int] = mapped_column(BigInteger, default=0)
    """No later version has been broadcast, and no later run than ``run_id``."""
    run_id: Mapped[str] = mapped_column(_NAME, default="")
    is_published: Mapped[bool] = mapped_column(default=True)
    """Store and database have all of the folder's models and history."""
    problem: Mapped[str] = mapped_column(Text, default="")
    """Why they lag behind; empty: they do not."""
    loss: Mapped[str] = mapped_column(Text, default="")
    """What the last forced move has lost."""
    lost_at: Mapped[datetime | None] = mapped_column(UtcTime)


class RetiredFolder(Table):
    """The folder of a job that was deleted or moved, until its supervisor has deleted it."""

    __tablename__ = "retired_folder"

    folder: Mapped[str] = mapped_column(_TOKEN, primary_key=True)
    job: Mapped[str] = mapped_column(_NAME)
    supervisor: Mapped[str] = mapped_column(_NAME)


def _history(name: str, keys: str, /, **columns: type[sa.types.TypeEngine[Any]]) -> sa.Table:
    return sa.Table(
        f"job_{name}",
        Table.metadata,
        Column("job", _NAME),
        *(Column(column, kind) for column, kind in columns.items()),
        sa.PrimaryKeyConstraint("job", *keys.split()),
    )


HISTORY = {
    table.name.removeprefix("job_"): table
    for table in (
        _history(
            "versions",
            "version",
            version=BigInteger,
            at=Double,
            elapsed_seconds=Double,
            sync=BigInteger,
            run_id=Text,
            digest=Text,
            rolled_back_to=BigInteger,
            traffic=Text,
            num_updates=BigInteger,
            num_nodes=BigInteger,
            bytes_until=BigInteger,
            parameters=Text,
            package=Text,
            contributions=Text,
        ),
        _history(
            "metrics",
            "version",
            version=BigInteger,
            at=Double,
            elapsed_seconds=Double,
            traffic=Text,
            metrics=Text,
        ),
        _history("evaluations", "source version", version=BigInteger, source=Text, record=Text),
        _history("results", "version node", version=BigInteger, node=Text, result=Text),
        _history("roster", "node", node=Text, at=Double),
        _history(
            "refusals",
            "number",
            number=BigInteger,
            at=Double,
            first_at=Double,
            count=BigInteger,
            node=Text,
            reason=Text,
            outcome=Text,
            seq=BigInteger,
            base_version=BigInteger,
            measured=Double,
            limit=Double,
            detail=Text,
        ),
        _history("notes", "name", name=Text, text=Text),
    )
}
"""The copies of the tables in a job's own store (``store.history``), by their names there."""


def columns_of(table: sa.Table) -> str:
    """Return the columns that a table of history has in a job's own store, for a query."""
    return ", ".join(f'"{column.name}"' for column in table.columns if column.name != "job")


def upsert(
    transaction: Transaction,
    table: sa.Table | type[Table],
    rows: Sequence[Mapping[str, Any]],
    *,
    replaces: bool = True,
) -> None:
    """Insert rows. One whose key exists replaces the earlier one, or else is left out."""
    if not rows:
        return
    if not isinstance(table, sa.Table):
        table = Table.metadata.tables[table.__tablename__]
    connection = transaction.connection()
    dialect: Any = sqlite if connection.dialect.name == "sqlite" else postgresql
    insert, keys = dialect.insert(table), [column.name for column in table.primary_key]
    others = {name: insert.excluded[name] for name in rows[0] if name not in keys}
    if replaces:
        connection.execute(insert.on_conflict_do_update(index_elements=keys, set_=others), rows)
    else:
        connection.execute(insert.on_conflict_do_nothing(), rows)
