"""Let several control planes share a database."""

import sqlalchemy as sa
from alembic import op

revision = "0009"
down_revision = "0008"
branch_labels = None
depends_on = None


def upgrade() -> None:
    """Add the replicas, their term and authority, their requests, and their rate limits."""
    op.create_table(
        "installation",
        sa.Column("id", sa.Integer, primary_key=True, autoincrement=False),
        sa.Column("authority_key", sa.String(64), nullable=False),
        sa.Column("term", sa.BigInteger, nullable=False),
    )
    op.create_table(
        "control_replica",
        sa.Column("name", sa.String(64), primary_key=True),
        sa.Column("version", sa.String(64), nullable=False),
        sa.Column("started_at", sa.DateTime(timezone=True), nullable=False),
        sa.Column("expires_at", sa.DateTime(timezone=True), nullable=False),
        sa.Column("term", sa.BigInteger),
        sa.Column("hears_broker", sa.Boolean, nullable=False),
        sa.Column("access_error", sa.Text, nullable=False),
    )
    op.create_table(
        "leader_request",
        sa.Column("key", sa.String(96), primary_key=True),
        sa.Column("kind", sa.String(16), nullable=False),
        sa.Column("node", sa.String(64), nullable=False),
        sa.Column("text", sa.Text, nullable=False),
        sa.Column("at", sa.DateTime(timezone=True), nullable=False),
        sa.Column("answer", sa.Text),
    )
    op.create_table(
        "rate_limit",
        sa.Column("kind", sa.String(96), primary_key=True),
        sa.Column("caller", sa.Text, primary_key=True),
        sa.Column("empty_at", sa.Double, nullable=False),
        sa.Column("step_seconds", sa.Double, nullable=False),
    )
    op.create_index("ix_rate_limit_empty_at", "rate_limit", ["empty_at"])
