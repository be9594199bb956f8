"""Let a job keep the input that its task declares."""

import sqlalchemy as sa
from alembic import op

revision = "0018"
down_revision = "0017"
branch_labels = None
depends_on = None


def upgrade() -> None:
    """Add the column; null means that the task declares none."""
    op.add_column("job", sa.Column("declaration", sa.JSON(none_as_null=True)))
