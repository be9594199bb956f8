"""Store who may speak for each vehicle, and which gateways may write to its inbox."""

import sqlalchemy as sa
from alembic import op

revision = "0029"
down_revision = "0028"
branch_labels = None
depends_on = None


def upgrade() -> None:
    """Add the columns and the table, which the next heartbeats fill."""
    relayed_by = sa.Column("relayed_by", sa.String(64), nullable=False, server_default="")
    op.add_column("release_verdict", relayed_by)
    op.add_column("node", sa.Column("route", sa.String(64)))
    for name in ("contested_at", "signed_at", "ignored_at"):
        op.add_column("node", sa.Column(name, sa.DateTime(timezone=True)))
    op.create_table(
        "inbox_lease",
        sa.Column("gateway", sa.String(64), primary_key=True),
        sa.Column("node", sa.String(64), primary_key=True),
        sa.Column("granted_at", sa.DateTime(timezone=True), nullable=False),
        sa.Column("expires_at", sa.DateTime(timezone=True), nullable=False),
    )
