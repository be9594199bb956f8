"""Let a user be an identity at an OpenID Connect provider."""

import sqlalchemy as sa
from alembic import op

revision = "0021"
down_revision = "0020"
branch_labels = None
depends_on = None


def upgrade() -> None:
    """Add the columns. They stay empty for existing users, who are all local."""
    op.add_column("user_account", sa.Column("issuer", sa.String(255)))
    op.add_column("user_account", sa.Column("subject", sa.String(255)))
    op.add_column("user_account", sa.Column("sso_grant", sa.Text))
    op.add_column("user_account", sa.Column("confirmed_at", sa.DateTime(timezone=True)))
    op.add_column("user_account", sa.Column("rechecked_at", sa.DateTime(timezone=True)))
    op.add_column("user_account", sa.Column("recheck_error", sa.Text))
    op.create_index("ix_user_account_identity", "user_account", ["issuer", "subject"], unique=True)
    op.add_column("login_session", sa.Column("authenticated_at", sa.DateTime(timezone=True)))
