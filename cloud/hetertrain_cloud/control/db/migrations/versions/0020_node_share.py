"""Remember to which job each vehicle is assigned."""

import sqlalchemy as sa
from alembic import op

revision = "0020"
down_revision = "0019"
branch_labels = None
depends_on = None


def upgrade() -> None:
    """Add the column; the next leader fills it."""
    op.add_column("node", sa.Column("share", sa.JSON(none_as_null=True)))
