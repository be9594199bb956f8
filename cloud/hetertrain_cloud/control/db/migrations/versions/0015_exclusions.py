"""Let a job leave vehicles out, and yield its vehicles to other jobs."""

import sqlalchemy as sa
from alembic import op

revision = "0015"
down_revision = "0014"
branch_labels = None
depends_on = None


def upgrade() -> None:
    """Add the columns; null means none."""
    op.add_column("job", sa.Column("excluded", sa.JSON(none_as_null=True)))
    op.add_column("job", sa.Column("included", sa.JSON(none_as_null=True)))
    op.add_column("job", sa.Column("yields", sa.String(16)))
    op.add_column("job", sa.Column("yields_at", sa.DateTime(timezone=True)))
