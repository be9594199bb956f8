"""Raises the numbers of orders above those that nodes hold, which a restored database may not know.

A node that refuses an order as old returns the one that it holds (``link.held_orders``). Only the
control plane's own signature counts, so neither a node nor a broker can choose a number.
"""

import threading

from sqlalchemy import select, update
from sqlalchemy.exc import SQLAlchemyError

from hetertrain_cloud.control.db.database import Database
from hetertrain_cloud.control.db.tables import Job, Node, ShardList
from hetertrain_core.base.logging import get_logger
from hetertrain_core.identity.signing import Check
from hetertrain_core.link.held_orders import Numbered, is_authentic
from hetertrain_core.protocol.exchanges.shards import CellList
from hetertrain_core.protocol.messages import JobOrder

NUMBER_MAX = 1 << 48
"""No clock shows so many milliseconds. A stolen key must not use up the numbers for good."""
_COLUMNS = {
    "node": (Node.name, Node.message_number),
    "job": (Job.name, Job.order_number),
    "cells": (ShardList.id, ShardList.number),
}


class ReturnedOrders:
    """The listener's thread calls ``hear``, and the leader's upkeep thread ``catch_up``."""

    def __init__(self, database: Database, check: Check) -> None:
        self._database, self._check = database, check
        self._log, self._lock = get_logger(part="control"), threading.Lock()
        self._numbers: dict[tuple[str, str | int], int] = {}
        """The greatest verified number, by the kind and key of its row."""

    def hear(self, order: Numbered) -> None:
        """Note the number of an order that a node has returned, if the signature is ours."""
        try:
            row = self._verified_row(order) if order.number < NUMBER_MAX else None
        except SQLAlchemyError as error:  # The node returns it again when it next connects.
            self._log.warning("returned_order_not_taken", error=type(error).__name__)
            return
        if row is not None:
            with self._lock:
                self._numbers[row] = max(order.number, self._numbers.get(row, 0))

    def catch_up(self) -> tuple[set[str], set[str]]:
        """Raise the numbers that are behind; return the nodes and the jobs to tell again."""
        with self._lock:
            numbers = dict(self._numbers)
        raised: dict[str, set[str]] = {kind: set() for kind in _COLUMNS}
        if numbers:
            with self._database.begin() as transaction:
                for (kind, name), number in sorted(numbers.items()):
                    key, column = _COLUMNS[kind]
                    behind = update(column.class_).where(key == name, column < number)
                    changed = transaction.connection().execute(behind.values({column: number + 1}))
                    if changed.rowcount:
                        self._log.info("orders_renumbered", kind=kind, name=name, number=number + 1)
                        raised[kind].add(str(name))
            with self._lock:  # Only now, so that a failed transaction is repeated.
                self._numbers = dict(self._numbers.items() - numbers.items())
        return raised["node"], raised["job"]

    def _verified_row(self, order: Numbered) -> tuple[str, str | int] | None:
        if isinstance(order, JobOrder):  # Only its signature names the job.
            with self._database.read() as transaction:
                behind = select(Job.name).where(Job.order_number < order.number)
                jobs = transaction.scalars(behind).all()
            return next((("job", j) for j in jobs if is_authentic(order, self._check, j)), None)
        if not is_authentic(order, self._check):
            return None
        return ("cells", 1) if isinstance(order, CellList) else ("node", order.node)
