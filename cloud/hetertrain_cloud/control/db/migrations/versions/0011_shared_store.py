"""Add what processes share when they share no disk: objects, history and placement."""

from typing import Any

import sqlalchemy as sa
from alembic import op

revision = "0011"
down_revision = "0010"
branch_labels = None
depends_on = None

_NAME, _TOKEN, _TIME = sa.String(64), sa.String(32), sa.DateTime(timezone=True)
_KINDS = {"int": sa.BigInteger, "real": sa.Double, "text": sa.Text}
_HISTORY = {
    "job_versions": (
        "version",
        """version:int at:real elapsed_seconds:real sync:int run_id:text digest:text
        rolled_back_to:int traffic:text num_updates:int num_nodes:int bytes_until:int
        parameters:text package:text contributions:text""",
    ),
    "job_metrics": (
        "version",
        "version:int at:real elapsed_seconds:real traffic:text metrics:text",
    ),
    "job_evaluations": ("source version", "version:int source:text record:text"),
    "job_results": ("version node", "version:int node:text result:text"),
    "job_roster": ("node", "node:text at:real"),
    "job_refusals": (
        "number",
        """number:int at:real first_at:real count:int node:text reason:text outcome:text seq:int
        base_version:int measured:real limit:real detail:text""",
    ),
    "job_notes": ("name", "name:text text:text"),
}


def _create(table: str, keys: str, /, *more: sa.Column[Any], **required: Any) -> None:
    columns = (
        sa.Column(n, kind, nullable=False, autoincrement=False) for n, kind in required.items()
    )
    op.create_table(table, *columns, *more, sa.PrimaryKeyConstraint(*keys.split()))


def upgrade() -> None:
    """Add the tables, all empty."""
    _create("shared_store", "id", id=sa.Integer, installation=_TOKEN, is_complete=sa.Boolean)
    _create(
        "stored_object",
        "key",
        key=sa.String(128),
        sha256=sa.String(64),
        written_at=_TIME,
        is_pending=sa.Boolean,
        is_damaged=sa.Boolean,
    )
    key = sa.Column("key", sa.String(128), sa.ForeignKey("stored_object.key"), nullable=False)
    _create("stored_name", "owner name", key, owner=_NAME, name=sa.Text)
    op.create_index("ix_stored_name_key", "stored_name", ["key"])
    disk = sa.Column("free_share", sa.Double), sa.Column("free_bytes", sa.BigInteger)
    _create("supervisor", "name", *disk, name=_NAME, volume=_TOKEN, seen_at=_TIME)
    _create(
        "job_placement",
        "job",
        sa.Column("move_to", _NAME),
        sa.Column("lost_at", _TIME),
        job=_NAME,
        supervisor=_NAME,
        folder=_TOKEN,
        has_arrived=sa.Boolean,
        epoch=sa.BigInteger,
        claim=_TOKEN,
        version=sa.BigInteger,
        run_id=_NAME,
        is_published=sa.Boolean,
        problem=sa.Text,
        loss=sa.Text,
    )
    _create("retired_folder", "folder", folder=_TOKEN, job=_NAME, supervisor=_NAME)
    for table, (keys, described) in _HISTORY.items():
        pairs = (each.split(":") for each in described.split())
        _create(table, f"job {keys}", *(sa.Column(n, _KINDS[kind]) for n, kind in pairs), job=_NAME)
