"""A job's history as the shared database has it."""

from __future__ import annotations

import re
from itertools import count
from typing import Any

from sqlalchemy import text

from hetertrain_cloud.control.database import Database
from hetertrain_cloud.control.shared.tables import HISTORY, columns_of
from hetertrain_cloud.store.history import JobHistory, decoded

_RECURSIVE = "WITH RECURSIVE"
_VIEWS = ", ".join(
    f"{name} AS NOT MATERIALIZED (SELECT {columns_of(table)} FROM {table.name} WHERE job = :job)"  # noqa: S608  # our own names
    for name, table in HISTORY.items()
)
"""One job's rows, under the names of the tables in its own store."""


class SharedHistory(JobHistory):
    """Answers the queries of ``JobHistory`` from the shared tables, which lag a fraction of a
    second behind the aggregator.

    Raises:
        SQLAlchemyError: from every method; the database cannot be reached.
    """

    def __init__(self, database: Database, job: str) -> None:
        self._database, self._job = database, job

    def _read(self, query: str, *values: object) -> list[dict[str, Any]]:
        places = count(1)
        query = re.sub(r"\?(\d*)", lambda mark: f":v{mark[1] or next(places)}", query.strip())
        if query.startswith(_RECURSIVE):
            query = f"{_RECURSIVE} {_VIEWS}, {query.removeprefix(_RECURSIVE)}"
        else:
            query = f"WITH {_VIEWS} {query}"
        named = {f"v{place}": value for place, value in enumerate(values, 1)}
        with self._database.read() as transaction:
            rows = transaction.execute(text(query), named | {"job": self._job}).mappings()
            return list(decoded(map(dict, rows)))
