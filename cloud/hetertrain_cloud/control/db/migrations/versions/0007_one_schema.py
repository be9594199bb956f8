"""Gives a database of release 9092b99 the schema of release 9600e20."""

from datetime import UTC

import sqlalchemy as sa
from alembic import op

revision = "0007"
down_revision = "0006"
branch_labels = None
depends_on = None

_TIME, _NAME, _RELEASE = sa.DateTime(timezone=True), sa.String(64), sa.String(76)


def upgrade() -> None:
    """Go up. What is dropped had a life of minutes or hours: lock-outs, and repeated answers."""
    if sa.inspect(op.get_bind()).has_table("model_release"):
        return
    op.drop_table("idempotent_answer")
    op.drop_column("user_account", "failed_logins")
    op.drop_column("user_account", "locked_until")
    op.drop_column("login_session", "csrf_token")
    op.create_index("ix_certificate_expires_at", "certificate", ["expires_at"])
    _drop_defaults("certificate", "public_key", "is_barred")
    _number_orders()
    _number_messages()
    _widen_audit_objects()
    _create_tables()


def _drop_defaults(table: str, *columns: str) -> None:
    with op.batch_alter_table(table) as batch:
        for column in columns:
            batch.alter_column(column, server_default=None)


def _number_orders() -> None:
    """Orders were numbered by the time of the change, and nodes take only a greater number."""
    op.add_column(
        "job", sa.Column("order_number", sa.BigInteger, nullable=False, server_default="0")
    )
    job = sa.table(
        "job",
        sa.column("name"),
        sa.column("changed_at", _TIME),
        sa.column("order_number", sa.BigInteger),
    )
    for name, at in op.get_bind().execute(sa.select(job.c.name, job.c.changed_at)).all():
        number = int(at.replace(tzinfo=at.tzinfo or UTC).timestamp() * 1000) + 1
        op.execute(job.update().where(job.c.name == name).values(order_number=number))
    _drop_defaults("job", "order_number", "state_at", "rollback_failure")


def _number_messages() -> None:
    number = sa.Column("message_number", sa.BigInteger, nullable=False, server_default="0")
    op.add_column("node", number)
    # SQLite drops a default by making the table again, and no row may refer to it meanwhile.
    op.execute("CREATE TABLE node_event_aside AS SELECT * FROM node_event")
    op.execute("DELETE FROM node_event")
    _drop_defaults("node", "message_number")
    op.execute("INSERT INTO node_event SELECT * FROM node_event_aside")
    op.drop_table("node_event_aside")


def _widen_audit_objects() -> None:
    connection, triggers = op.get_bind(), []
    if connection.dialect.name == "sqlite":  # It makes the table again, without its triggers.
        query = "SELECT sql FROM sqlite_master WHERE type = 'trigger' AND tbl_name = 'audit_entry'"
        triggers = list(connection.scalars(sa.text(query)))
    with op.batch_alter_table("audit_entry") as batch:
        batch.alter_column("object", type_=_RELEASE)
    for trigger in triggers:
        op.execute(trigger)


def _create_tables() -> None:
    op.create_table(
        "fleet_sample",
        sa.Column("at", _TIME, primary_key=True),
        *(sa.Column(name, sa.Integer, nullable=False) for name in ("online", "training", "alerts")),
    )
    op.create_table(
        "version_groups",
        sa.Column("job", _NAME, primary_key=True),
        sa.Column("version", sa.BigInteger, primary_key=True, autoincrement=False),
        sa.Column("groups", sa.JSON, nullable=False),
    )
    counts = ("number", "stage", "num_vehicles", "reports_min", "vehicles_min", "revision")
    documents = ("labels", "shares", "packed", "origin", "stages")
    op.create_table(
        "model_release",
        sa.Column("name", _RELEASE, primary_key=True),
        sa.Column("job", _NAME, nullable=False, index=True),
        sa.Column("state", sa.String(24), nullable=False),
        sa.Column("created_by", _NAME, nullable=False),
        sa.Column("approved_by", _NAME),
        sa.Column("frame", sa.LargeBinary),
        *(sa.Column(name, sa.Integer, nullable=False) for name in counts),
        *(sa.Column(name, sa.JSON, nullable=False) for name in documents),
        *(sa.Column(name, sa.BigInteger, nullable=False) for name in ("version", "place_max")),
        *(sa.Column(name, sa.Text, nullable=False) for name in ("watch", "reason", "manifest")),
        *(sa.Column(name, _TIME, nullable=False) for name in ("state_at", "created_at")),
    )
