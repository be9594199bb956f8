"""Let a question evaluate a version of a job."""

import sqlalchemy as sa
from alembic import op

revision = "0013"
down_revision = "0012"
branch_labels = None
depends_on = None


def upgrade() -> None:
    """Add what ties a question to its job."""
    op.add_column("question", sa.Column("job", sa.String(64)))
    op.add_column("question", sa.Column("model_digest", sa.String(64)))
    op.add_column("question", sa.Column("is_reserved", sa.Boolean))
