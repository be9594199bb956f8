"""Keep a data centre's cells, and the list of them."""

import sqlalchemy as sa
from alembic import op

revision = "0010"
down_revision = "0009"
branch_labels = None
depends_on = None


def upgrade() -> None:
    """Add both, and the hosts that a claim allows a cell."""
    op.add_column("claim", sa.Column("cell_hosts", sa.JSON(none_as_null=True)))
    op.create_table(
        "cell",
        sa.Column("name", sa.String(64), sa.ForeignKey("node.name"), primary_key=True),
        sa.Column("host", sa.String(253), nullable=False, unique=True),
        sa.Column("port", sa.Integer, nullable=False),
        sa.Column("state", sa.String(16), nullable=False),
        sa.Column("is_to_drain", sa.Boolean, nullable=False),
        sa.Column("is_listed", sa.Boolean, nullable=False),
        sa.Column("boot", sa.String(64), nullable=False),
        sa.Column("epoch", sa.BigInteger, nullable=False),
        sa.Column("jobs", sa.JSON, nullable=False),
        sa.Column("gateways", sa.JSON, nullable=False),
        sa.Column("seen_at", sa.DateTime(timezone=True), nullable=False),
    )
    op.create_table(
        "cell_list",
        sa.Column("id", sa.Integer, primary_key=True, autoincrement=False),
        sa.Column("number", sa.BigInteger, nullable=False),
        sa.Column("cells", sa.JSON, nullable=False),
        sa.Column("spread_seconds", sa.Double, nullable=False),
    )
