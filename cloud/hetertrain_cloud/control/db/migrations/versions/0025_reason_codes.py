"""Store vehicles' reason codes, so that no query has to match their sentences."""

import sqlalchemy as sa
from alembic import op

from hetertrain_core.releases.phrases import codes_of

revision = "0025"
down_revision = "0024"
branch_labels = None
depends_on = None


def upgrade() -> None:
    """Add the column, and translate the stored sentences."""
    column = sa.Column("codes", sa.Integer, nullable=False, server_default="0")
    op.add_column("release_verdict", column)
    table = sa.table("release_verdict", *map(sa.column, ("release", "node", "why", "codes")))
    rows = [
        {"of": row.release, "by": row.node, "codes": int(codes)}
        for row in op.get_bind().execute(sa.select(table))
        if (codes := codes_of(row.why))
    ]
    if rows:
        key = table.c.release == sa.bindparam("of"), table.c.node == sa.bindparam("by")
        op.get_bind().execute(sa.update(table).where(*key), rows)
