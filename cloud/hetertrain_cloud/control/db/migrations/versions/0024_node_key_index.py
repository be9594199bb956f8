"""Find nodes by their key, which each enrolment compares with all others."""

from alembic import op

revision = "0024"
down_revision = "0023"
branch_labels = None
depends_on = None


def upgrade() -> None:
    """Add the index. It is not unique, because a shard's gateways and cloned cars share keys."""
    op.create_index("ix_node_public_key", "node", ["public_key"])
