"""Remember under which settings the identity provider sent, or omitted, a user's groups."""

import sqlalchemy as sa
from alembic import op

revision = "0022"
down_revision = "0021"
branch_labels = None
depends_on = None


def upgrade() -> None:
    """Add the columns; each user's next recheck fills them."""
    op.add_column("user_account", sa.Column("groups_sent_for", sa.String(64)))
    op.add_column("user_account", sa.Column("groups_omitted_for", sa.String(64)))
