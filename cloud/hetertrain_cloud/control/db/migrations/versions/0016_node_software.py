"""Keep each node's software version."""

import sqlalchemy as sa
from alembic import op

revision = "0016"
down_revision = "0015"
branch_labels = None
depends_on = None


def upgrade() -> None:
    """Add the column; null means not known."""
    op.add_column("node", sa.Column("software", sa.String(64)))
