"""Keep each release's error in the field: by vehicle, for the fleet, and over time."""

import sqlalchemy as sa
from alembic import op

revision = "0019"
down_revision = "0018"
branch_labels = None
depends_on = None


def upgrade() -> None:
    """Add the columns and the history; null means that nothing was reported yet."""
    op.add_column("release_verdict", sa.Column("recent", sa.LargeBinary))
    op.add_column("release_verdict", sa.Column("recent_at", sa.DateTime(timezone=True)))
    op.add_column("model_release", sa.Column("field", sa.JSON(none_as_null=True)))
    op.create_table(
        "field_sample",
        sa.Column("release", sa.String(76), sa.ForeignKey("model_release.name"), primary_key=True),
        sa.Column("at", sa.DateTime(timezone=True), primary_key=True),
        sa.Column("fleet", sa.JSON, nullable=False),
        sa.Column("groups", sa.JSON, nullable=False),
    )
