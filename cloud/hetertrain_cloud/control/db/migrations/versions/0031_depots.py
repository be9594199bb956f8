"""Store which shards are depots."""

import sqlalchemy as sa
from alembic import op

revision = "0031"
down_revision = "0030"
branch_labels = None
depends_on = None


def upgrade() -> None:
    """Add the column. Existing shards are in a data centre."""
    column = sa.Column("is_depot", sa.Boolean, nullable=False, server_default=sa.false())
    op.add_column("cell", column)
