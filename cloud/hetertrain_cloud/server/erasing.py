"""Finishes what ``operations.forgetting`` began, at the supervisor and the control plane."""

import time
from collections.abc import Callable
from math import inf
from pathlib import Path

from sqlalchemy import func, select, update

from hetertrain_cloud.control.broker.acl_access import AclAccess
from hetertrain_cloud.control.db.database import Database
from hetertrain_cloud.control.db.tables import ForgottenNode
from hetertrain_cloud.control.operations import forgetting
from hetertrain_cloud.control.plane import ControlPlane
from hetertrain_cloud.store.erasure import compact, erase_history
from hetertrain_core.base.errors import StoreError
from hetertrain_core.base.logging import get_logger
from hetertrain_core.protocol import topics
from hetertrain_core.protocol.link_events import Outgoing
from hetertrain_core.storage.database import own_directory

RETRY_SECONDS = 300.0
"""After a failure: each attempt restarts an aggregator, or keeps the API's writers waiting."""


class JobEraser:
    """Of a supervisor without a shared store; with one, ``cluster.member`` does this."""

    def __init__(self, database: Database, jobs_directory: Path) -> None:
        self._database, self._directory = database, jobs_directory
        self._retry_at: dict[str, float] = {}

    def poll(self, job: str, end_aggregator: Callable[[], None]) -> None:
        """Take forgotten vehicles out of a job's history, while it has no aggregator.

        Raises:
            SQLAlchemyError: the database cannot be reached.
        """
        if time.monotonic() < self._retry_at.get(job, -inf):
            return
        with self._database.read() as transaction:
            nodes = forgetting.due_by_job(transaction).get(job)
        if not nodes:
            return
        end_aggregator()
        try:
            if (directory := self._directory / job).exists():
                with own_directory(directory):
                    erase_history(directory, nodes, lambda: None)
        except StoreError as error:
            self._retry_at[job] = time.monotonic() + RETRY_SECONDS
            get_logger(part="supervisor").error("erasure_failed", job=job, error=str(error))
        else:
            forgetting.note_erased(self._database, job, nodes)


class Eraser:
    """Of one control plane; its upkeep thread owns it."""

    def __init__(
        self, plane: ControlPlane, publish: Callable[[tuple[Outgoing, ...]], None]
    ) -> None:
        self._plane, self._publish = plane, publish
        self._num_known = 0
        self._retry_at = -inf

    def follow(self) -> bool:
        """On every replica: drop what is in memory of forgotten vehicles; True: there are more."""
        with self._plane.database.read() as transaction:
            if transaction.scalar(select(func.count(ForgottenNode.name))) == self._num_known:
                return False
            names = frozenset(transaction.scalars(select(ForgottenNode.name)))
        self._plane.live.forget(names)
        self._num_known = len(names)
        return True

    def lead(self) -> None:
        """After ``follow``: delete retained messages, and end the erasures that wait for that."""
        plane = self._plane
        if plane.live.broker_error:
            return
        stale = plane.live.pop_stale_topics()
        # Other brokers give us no right to nodes' topics, and may disconnect us for trying.
        if stale and (plane.broker_kind == "embedded" or isinstance(plane.access, AclAccess)):
            self._publish(tuple(Outgoing(topic, b"", retain=True) for topic in stale))
        if time.monotonic() < self._retry_at:
            return
        with plane.database.read() as transaction:
            names = [
                each.name
                for each in transaction.scalars(select(ForgottenNode).where(forgetting.IS_PENDING))
                if each.name in plane.live.forgotten
                and forgetting.pending(transaction, each) == [forgetting.CONTROL_PLANE]
            ]
        if names:
            self._finish(names)

    def _finish(self, names: list[str]) -> None:
        plane, database = self._plane, self._plane.database
        self._publish(tuple(Outgoing(topics.jobs(name), b"", retain=True) for name in names))
        for name in names:
            with database.begin() as transaction:  # A release may have quoted a history since.
                forgetting.erase_mentions(transaction, name)
        try:
            if not database.is_shared:
                compact(Path(database.url.database or ""))
        except StoreError as error:
            self._retry_at = time.monotonic() + RETRY_SECONDS
            get_logger(part="control").error("erasure_failed", error=str(error))
            return
        with database.begin() as transaction:
            done = update(ForgottenNode).where(ForgottenNode.name.in_(names))
            transaction.execute(done.values(erased_at=plane.now(), jobs=[]))
