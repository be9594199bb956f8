"""Reads long lists one page at a time."""

from collections.abc import Callable, Sequence
from typing import Any

from sqlalchemy import Select, and_, or_, select

from hetertrain_cloud.control.db.database import Database
from hetertrain_cloud.control.db.query_tables import QueryRow
from hetertrain_cloud.control.db.shared_tables import SupervisorRow
from hetertrain_cloud.control.db.tables import EnrolmentToken, Job, Node, Shard, Table, Token, User
from hetertrain_cloud.schemas.fields import Body
from hetertrain_cloud.schemas.pages import Page


def page_of[T](
    rows: Sequence[T], limit: int, key: Callable[[T], str | int]
) -> tuple[Sequence[T], str | None]:
    """Cut one row more than ``limit`` into a page and the cursor of the next: its last key."""
    if len(rows) <= limit:
        return rows, None
    return rows[:limit], str(key(rows[limit - 1]))


def listed[R: Table, B: Body](
    database: Database, query: Select[R], limit: int, key: str, shown: type[B] | Callable[[R], B]
) -> Page[B]:
    """Read a page of a query's rows; ``key`` is the column that the query orders by.

    ``shown`` is the class of the items, or a function that makes an item of a row.
    """
    with database.read() as transaction:
        rows = transaction.scalars(query.limit(limit + 1)).all()
    page, next_cursor = page_of(rows, limit, lambda row: str(getattr(row, key)))
    show: Callable[..., B] = getattr(shown, "of", shown)
    return Page(items=[show(row) for row in page], next_cursor=next_cursor)


def newest_first(table: type[EnrolmentToken | QueryRow | Token], cursor: str | None) -> Select[Any]:
    """Select a table's rows, newest first, after the row whose primary key is ``cursor``."""
    (key,) = table.__mapper__.primary_key
    query = select(table).order_by(table.created_at.desc(), key.desc())
    if cursor is None:
        return query
    at = select(table.created_at).where(key == cursor).scalar_subquery()
    is_same = and_(table.created_at == at, key < cursor)
    return query.where(or_(table.created_at < at, is_same))


def by_name(
    table: type[Shard | Job | Node | SupervisorRow | User], cursor: str | None
) -> Select[Any]:
    """Select a table's rows by name, after the row whose name is ``cursor``."""
    return select(table).where(table.name > (cursor or "")).order_by(table.name)
