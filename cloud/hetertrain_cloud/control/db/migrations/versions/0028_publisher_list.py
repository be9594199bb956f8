"""Store the list of publishers that assignments carry."""

import sqlalchemy as sa
from alembic import op

revision = "0028"
down_revision = "0027"
branch_labels = None
depends_on = None


def upgrade() -> None:
    """Add the table, which is empty until a list is announced."""
    op.create_table(
        "publisher_list",
        sa.Column("id", sa.Integer, primary_key=True, autoincrement=False),
        sa.Column("frame", sa.LargeBinary, nullable=False),
    )
