"""Store what is installed on each vehicle, and what each job's package requires."""

import sqlalchemy as sa
from alembic import op

revision = "0027"
down_revision = "0026"
branch_labels = None
depends_on = None


def upgrade() -> None:
    """Add the columns. Existing vehicles are unknown, and existing jobs require nothing."""
    op.add_column("node", sa.Column("inventory_digest", sa.BigInteger))
    op.add_column("node", sa.Column("inventory", sa.LargeBinary))
    op.add_column("job", sa.Column("libraries", sa.JSON(none_as_null=True)))
