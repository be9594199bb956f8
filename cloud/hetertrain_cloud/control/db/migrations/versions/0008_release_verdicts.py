"""Keep what each vehicle has found of a release."""

import sqlalchemy as sa
from alembic import op

revision = "0008"
down_revision = "0007"
branch_labels = None
depends_on = None


def upgrade() -> None:
    """Add the verdicts, and the counts that remain of them when a release is retired."""
    op.add_column("model_release", sa.Column("tally", sa.JSON(none_as_null=True)))
    op.create_table(
        "release_verdict",
        sa.Column("release", sa.String(76), sa.ForeignKey("model_release.name"), primary_key=True),
        sa.Column("node", sa.String(64), primary_key=True),
        sa.Column("state", sa.String(64), nullable=False),
        sa.Column("why", sa.Text, nullable=False),
        sa.Column("is_good", sa.Boolean),
        sa.Column("reports", sa.BigInteger, nullable=False),
        sa.Column("metrics", sa.JSON, nullable=False),
        sa.Column("heard_at", sa.DateTime(timezone=True), nullable=False),
        sa.Column("progress_at", sa.DateTime(timezone=True), nullable=False),
    )
    op.create_index("ix_release_verdict_node", "release_verdict", ["node"])
