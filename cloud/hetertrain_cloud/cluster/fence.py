"""An aggregator's lease at work: three threads beside the main one, which waits for none of them.

One confirms the lease and sends (``fenced_link``), one publishes history, and one models. So
training goes on while the bucket is slow or away, and stops while the database is.
"""

import threading
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

from sqlalchemy.exc import SQLAlchemyError

from hetertrain_cloud.aggregator.fence import Newest
from hetertrain_cloud.cluster import outbox
from hetertrain_cloud.cluster.fenced_link import FencedLink
from hetertrain_cloud.cluster.lease import Lease, LeaseError, take_lease
from hetertrain_cloud.cluster.publisher import Publisher, reason_of
from hetertrain_cloud.control.bucket.objects import Objects
from hetertrain_cloud.control.bucket.opening import open_objects
from hetertrain_cloud.control.settings import CloudSettings
from hetertrain_core.base.errors import StoreError
from hetertrain_core.base.logging import get_logger
from hetertrain_core.base.retry import RetryDelay
from hetertrain_core.link.upstream import Link
from hetertrain_core.storage.store import Store

HISTORY_SECONDS, MODELS_SECONDS = 0.5, 1.0
SLOW_SECONDS = 10
"""An attempt that takes longer is shown in the job's status."""
RETRY_SECONDS_MAX = 10.0
CLOSE_SECONDS = 8.0
"""What is not published by then, the supervisor publishes."""


def open_fence(settings: CloudSettings, directory: Path) -> LeaseFence:
    """Take the lease of the job whose folder the caller owns.

    Raises:
        LeaseError: the job is not placed in this folder.
        StoreError: the database or the disk fails.
    """
    objects = open_objects(settings, settings.open_database())
    assert objects is not None, "only a shared store has leases"
    try:
        return LeaseFence(
            take_lease(objects.database, directory.name, directory), objects, directory
        )
    except SQLAlchemyError as error:
        raise StoreError(f"cannot take the job's lease: {reason_of(error)}") from error


class LeaseFence:
    """The ``Fence`` of an aggregator that has taken its job's lease."""

    def __init__(self, lease: Lease, objects: Objects, directory: Path) -> None:
        self._lease, self._publisher = lease, Publisher(lease, objects, directory)
        self._publisher.mark_kept()
        self._log = get_logger(job=lease.job, epoch=lease.epoch)
        self._link: FencedLink | None = None
        self._store: Store | None = None
        self._newest: Newest | None = None
        self._trimmed = 0
        self._closing = threading.Event()
        self._threads: list[threading.Thread] = []
        self._failures: dict[str, str] = {}
        self._began_at: dict[str, float] = {}
        """Of the attempts under way, by what they publish."""
        self._has_published: set[str] = set()
        """What was published whole after ``close`` began."""

    @property
    def epoch(self) -> int:
        """The lease's."""
        return self._lease.epoch

    def guard(self, link: Link) -> Link:
        """Return the fenced link, and begin to renew the lease."""
        self._link = FencedLink(link, self._confirm)
        self._start("lease", self._link.run)
        return self._link

    def attach(self, store: Store, newest: Newest) -> None:
        """Publish from this store from now on."""
        is_first = self._store is None
        self._store, self._newest, self._trimmed = store, newest, 0
        self._publisher.reopened()
        store.write(outbox.install)
        if is_first:
            for what, publish, seconds in (
                ("history", self._publish_history, HISTORY_SECONDS),
                ("models", self._publisher.publish_models, MODELS_SECONDS),
            ):
                self._start(what, partial(self._keep_publishing, what, publish, seconds))

    def look(self) -> str:
        """Trim the outbox, and return why nothing goes out."""
        assert self._link is not None, "guard comes first"
        if self._store is not None and (last := self._publisher.published) > self._trimmed:
            self._trimmed = last
            self._store.write(partial(outbox.trim, last=last), can_wait=True)
        return self._link.look()

    def close(self) -> None:
        """Send and publish what is left; note it if that was all."""
        ends_at = time.monotonic() + CLOSE_SECONDS
        self._closing.set()
        if self._link is not None:
            self._link.close()
        for thread in self._threads:
            thread.join(max(0.0, ends_at - time.monotonic()))

    def _start(self, name: str, run: Callable[[], None]) -> None:
        self._threads.append(threading.Thread(target=run, name=name, daemon=True))
        self._threads[-1].start()

    def _confirm(self) -> None:
        noted: dict[str, object] = {"problem": self._problem()}
        if self._newest is not None:
            noted["run_id"], noted["version"] = self._newest()
        self._lease.confirm(**noted)

    def _problem(self) -> str:
        now, problems = time.monotonic(), dict(self._failures)
        for what, began_at in dict(self._began_at).items():
            if now - began_at > SLOW_SECONDS:
                problems.setdefault(what, f"an attempt has taken more than {SLOW_SECONDS} s")
        return "; ".join(f"cannot publish {what}: {why}" for what, why in sorted(problems.items()))

    def _publish_history(self) -> None:
        self._publisher.publish_history()
        self._publisher.mark_kept()

    def _keep_publishing(self, what: str, publish: Callable[[], None], seconds: float) -> None:
        delay, wait_seconds, is_last = RetryDelay(seconds_max=RETRY_SECONDS_MAX), seconds, False
        while not is_last:
            is_last = self._closing.wait(wait_seconds)
            self._began_at[what], wait_seconds = time.monotonic(), seconds
            try:
                publish()
                if is_last:
                    self._note_published(what)
            except LeaseError:
                return  # The link's thread finds the same, and ends the process.
            except Exception as error:  # the thread must outlive servers that come and go
                self._failures[what] = reason_of(error)
                self._log.error("publishing_failed", what=what, error=self._failures[what])
                wait_seconds = delay.failed()
            else:
                delay.reset()
                self._failures.pop(what, None)
            finally:
                del self._began_at[what]

    def _note_published(self, what: str) -> None:
        self._has_published.add(what)
        if self._has_published == {"history", "models"}:
            self._lease.confirm(is_published=True, problem="")
