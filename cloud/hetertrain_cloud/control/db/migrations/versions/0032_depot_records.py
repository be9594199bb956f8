"""Store each depot's problems, and how far it has heard the cloud's orders."""

import sqlalchemy as sa
from alembic import op

revision = "0032"
down_revision = "0031"
branch_labels = None
depends_on = None


def upgrade() -> None:
    """Add the columns. An existing depot was sent the orders from before its last check-in."""
    for name in ("checked_in_at", "counted_at"):
        op.add_column("cell", sa.Column(name, sa.DateTime(timezone=True)))
    for name in ("dated_at", "rights_heard", "assignments_heard"):
        op.add_column("cell", sa.Column(name, sa.BigInteger, nullable=False, server_default="0"))
    op.add_column("cell", sa.Column("problems", sa.JSON, nullable=False, server_default="{}"))
    op.add_column("cell", sa.Column("refusal", sa.Text, nullable=False, server_default=""))
    op.execute(
        "UPDATE cell SET checked_in_at = seen_at, counted_at = seen_at, rights_heard = "
        "(SELECT coalesce(max(number), 0) FROM audit_entry WHERE audit_entry.at <= cell.seen_at)"
    )
    op.execute("UPDATE cell SET assignments_heard = rights_heard")
