"""End the gateways' leases on vehicles' general inboxes."""

from alembic import op

revision = "0033"
down_revision = "0032"
branch_labels = None
depends_on = None


def upgrade() -> None:
    """Empty the table. It held only temporary rights, which followed from heartbeats."""
    op.execute("DELETE FROM inbox_lease")
