"""Give releases a model name, a shadow and sealed facts, and mark unchecked vehicles."""

import sqlalchemy as sa
from alembic import op

revision = "0023"
down_revision = "0022"
branch_labels = None
depends_on = None


def upgrade() -> None:
    """Add the columns. Each release so far has its job's name."""
    op.add_column("job", sa.Column("parent", sa.JSON(none_as_null=True)))
    op.add_column(
        "model_release", sa.Column("model", sa.String(64), nullable=False, server_default="")
    )
    op.add_column("model_release", sa.Column("shadow_frame", sa.LargeBinary()))
    op.add_column("model_release", sa.Column("facts", sa.JSON(none_as_null=True)))
    op.add_column("release_verdict", sa.Column("paired", sa.LargeBinary()))
    op.add_column(
        "release_verdict",
        sa.Column("is_unchecked", sa.Boolean(), nullable=False, server_default=sa.false()),
    )
    op.execute("UPDATE model_release SET model = job")
    op.execute(
        """UPDATE release_verdict SET is_unchecked = TRUE
        WHERE why LIKE '%nothing to compare it with%' OR "release" IN (
            SELECT name FROM model_release
            WHERE watch = '' OR (number = 1 AND watch LIKE '%current%for%')
        )"""
    )
