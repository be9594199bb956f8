"""Let a job's code be replaced."""

import sqlalchemy as sa
from alembic import op

revision = "0014"
down_revision = "0013"
branch_labels = None
depends_on = None


def upgrade() -> None:
    """Add the codes that a job has had, and how far a change has come."""
    op.add_column("job", sa.Column("earlier_code", sa.JSON, nullable=False, server_default="[]"))
    op.add_column("job", sa.Column("assigned_code", sa.Integer, nullable=False, server_default="0"))
    op.add_column("job", sa.Column("code_failure", sa.Text, nullable=False, server_default=""))
