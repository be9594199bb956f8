"""Keep the questions of fleet statistics."""

import sqlalchemy as sa
from alembic import op

revision = "0012"
down_revision = "0011"
branch_labels = None
depends_on = None


def upgrade() -> None:
    """Add questions, and the vehicles that each is for."""
    counts = ("eligible", "sampled", "enough", "answered", "refused")
    op.create_table(
        "question",
        sa.Column("name", sa.String(64), primary_key=True),
        sa.Column("instance", sa.String(32), nullable=False),
        sa.Column("asked", sa.JSON, nullable=False),
        sa.Column("epsilon", sa.Double, nullable=False),
        sa.Column("terms", sa.LargeBinary, nullable=False),
        sa.Column("plan", sa.LargeBinary),
        sa.Column("key_holder", sa.String(64), nullable=False),
        sa.Column("key_holder_label", sa.Text, nullable=False),
        sa.Column("has_key", sa.Boolean, nullable=False),
        sa.Column("labels", sa.JSON, nullable=False),
        *(sa.Column(name, sa.Integer, nullable=False) for name in counts),
        sa.Column("refusals", sa.JSON, nullable=False),
        sa.Column("state", sa.String(16), nullable=False),
        sa.Column("problem", sa.Text, nullable=False),
        sa.Column("result", sa.JSON(none_as_null=True)),
        sa.Column("created_by", sa.String(64), nullable=False),
        sa.Column("created_at", sa.DateTime(timezone=True), nullable=False),
        sa.Column("closes_at", sa.DateTime(timezone=True), nullable=False),
    )
    op.create_table(
        "question_addressee",
        sa.Column("question", sa.String(64), sa.ForeignKey("question.name"), primary_key=True),
        sa.Column("node", sa.String(64), primary_key=True),
        sa.Column("report", sa.LargeBinary),
    )
