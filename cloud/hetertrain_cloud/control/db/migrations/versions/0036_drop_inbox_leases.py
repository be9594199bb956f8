"""Drop the table of the gateways' leases, which revision 0033 has emptied."""

from alembic import op

revision = "0036"
down_revision = "0035"
branch_labels = None
depends_on = None


def upgrade() -> None:
    """Drop the table. Replicas of 0.10.0 do not use it, so they keep running meanwhile."""
    op.drop_table("inbox_lease")
