"""Store each vehicle's part in each job, so that failures outlive heartbeats."""

import sqlalchemy as sa
from alembic import op

revision = "0026"
down_revision = "0025"
branch_labels = None
depends_on = None


def upgrade() -> None:
    """Add the table and the column. Existing jobs have no tally, so their coverage is unknown."""
    op.add_column("job", sa.Column("tally", sa.JSON(none_as_null=True)))
    op.create_table(
        "participation",
        sa.Column("job", sa.String(64), primary_key=True),
        sa.Column("node", sa.String(64), primary_key=True, index=True),
        sa.Column("part", sa.String(16), nullable=False),
        sa.Column("reason", sa.Text, nullable=False),
        sa.Column("code", sa.Integer, nullable=False),
    )
