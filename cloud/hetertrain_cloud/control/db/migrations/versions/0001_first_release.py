"""Where databases begin: a new one is created with the schema of its release, see ``tables``."""

revision = "0001"
down_revision = None
branch_labels = None
depends_on = None


def upgrade() -> None:
    """Change nothing: there is no earlier schema."""
