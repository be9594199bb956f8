"""Remember the rollback that a job's aggregator was last told to make."""

import sqlalchemy as sa
from alembic import op

revision = "0035"
down_revision = "0034"
branch_labels = None
depends_on = None


def upgrade() -> None:
    """Add the column; the histories of jobs have their earlier rollbacks."""
    op.add_column("job", sa.Column("last_rollback", sa.JSON(none_as_null=True)))
