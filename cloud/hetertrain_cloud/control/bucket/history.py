"""A job's history as the shared database has it."""

from string import Template
from typing import Any

from sqlalchemy import text

from hetertrain_cloud.control.db.database import Database
from hetertrain_cloud.control.db.shared_tables import HISTORY, columns_of
from hetertrain_cloud.store.history import JobHistory, decoded

_SOURCES = {
    name: f"(SELECT {columns_of(table)} FROM {table.name} WHERE job = :job) AS {name}"  # noqa: S608  # our own names
    for name, table in HISTORY.items()
}
"""What ``$table`` stands for in a query: one job's rows, with the columns of its own store."""


class SharedHistory(JobHistory):
    """Answers the queries of ``JobHistory`` from the shared tables, which lag a fraction of a
    second behind the aggregator.

    Raises:
        SQLAlchemyError: from every method; the database cannot be reached.
    """

    def __init__(self, database: Database, job: str) -> None:
        self._database, self._job = database, job

    def _read(self, query: str, **values: object) -> list[dict[str, Any]]:
        statement = text(Template(query).substitute(_SOURCES))
        with self._database.read() as transaction:
            rows = transaction.execute(statement, values | {"job": self._job}).mappings()
            return list(decoded(map(dict, rows)))
