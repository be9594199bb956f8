"""Names the schema of release 9092b99. It is older than 0001, which release 9600e20 used again."""

revision = "0006"
down_revision = "0001"
branch_labels = None
depends_on = None


def upgrade() -> None:
    """Change nothing: revision 0007 tells the two schemas apart."""
