"""Let stored jobs suspend faulty vehicles, unless an operator has chosen ``outliers = "alert"``.

A job stores all its options, also those that nobody has set. Up to 0.9.0, ``alert`` was the
default, and 0.10.0 stored it in place of ``suspend`` while a job's nodes did not evaluate. Only the
audit trail can therefore show that an operator has asked for it.
"""

from typing import Any

import sqlalchemy as sa
from alembic import op

revision = "0034"
down_revision = "0033"
branch_labels = None
depends_on = None

NEW_SCOPE = "releases:rollback"
"""It came with 0.10.0, so a token with it shows that the default was ``suspend`` by then."""


def upgrade() -> None:
    """Replace each ``alert`` that is not known to be a choice."""
    job = sa.table("job", sa.column("name"), sa.column("specification", sa.JSON))
    chosen = _jobs_that_chose_alert()
    for name, options in op.get_bind().execute(sa.select(job)).all():
        if options.get("outliers") == "alert" and name not in chosen:
            changed = sa.update(job).where(job.c.name == name)
            op.get_bind().execute(changed.values(specification=options | {"outliers": "suspend"}))


def _jobs_that_chose_alert() -> set[str]:
    """Name the jobs that got ``alert`` in place of another value, or when it was no default."""
    audit = sa.table(
        "audit_entry",
        *map(sa.column, ("number", "action", "object")),
        *(sa.column(name, sa.JSON) for name in ("before", "after")),
    )
    actions = audit.c.action.in_(("token_created", "job_created", "job_changed"))
    chosen, has_new_default = set[str](), False
    for entry in op.get_bind().execute(sa.select(audit).where(actions).order_by(audit.c.number)):
        if entry.action == "token_created":
            has_new_default |= NEW_SCOPE in (entry.after or {}).get("scopes", ())
            continue
        before, after = _setting(entry.before), _setting(entry.after)
        if entry.action == "job_changed" and before == after:
            continue
        if after == "alert" and (before is not None or has_new_default):
            chosen.add(entry.object)
        else:
            chosen.discard(entry.object)
    return chosen


def _setting(job: dict[str, Any] | None) -> str | None:
    """Return an audited job's ``outliers``, or None if its nodes do not evaluate."""
    options: dict[str, Any] = (job or {}).get("specification", {})
    return options.get("outliers") if options.get("evaluate_on_nodes") else None
