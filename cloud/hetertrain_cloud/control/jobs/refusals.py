"""Lists what a job's aggregator has refused, and explains each reason."""

from hetertrain_cloud.control.db.pages import page_of
from hetertrain_cloud.control.db.tables import Job
from hetertrain_cloud.control.stores import Stores
from hetertrain_cloud.schemas.jobs import ReasonShown, RefusalPage, RefusalShown
from hetertrain_cloud.store.history import time_of
from hetertrain_cloud.text.refusal_help import explanation


def refusal_page(
    stores: Stores,
    name: str,
    limit: int,
    cursor: int | None,
    *,
    node: str | None,
    reason: str | None,
) -> RefusalPage:
    """List a job's refusals, newest first, optionally of one node or reason.

    Raises:
        ProblemError: 404.
    """
    stores.database.find(Job, name)
    history = stores.history(name)
    rows = history.refusals(limit + 1, before=cursor, node=node, reason=reason)
    items, next_cursor = page_of(rows, limit, lambda row: int(row["number"]))
    since = history.refusals_since()
    return RefusalPage(
        items=[
            RefusalShown.model_validate(row | {at: time_of(row[at]) for at in ("at", "first_at")})
            for row in items
        ],
        next_cursor=next_cursor,
        by_reason=[_reason(*each) for each in history.refused_by_reason(node, reason).items()],
        since=None if since is None else time_of(since),
    )


def _reason(code: str, count: int) -> ReasonShown:
    means = explanation(code)
    return ReasonShown(reason=code, count=count, explanation=means.text, advice=means.advice)
