"""Calls a job's key holder beside the aggregator's thread, and again while it is unavailable."""

from collections.abc import Callable
from math import inf

from hetertrain_cloud.key_holder.interface import KeyHolderPort
from hetertrain_core.base.errors import KeyHolderError, PrivacyError, StoreError
from hetertrain_core.base.logging import Logger
from hetertrain_core.base.retry import RetryDelay
from hetertrain_core.storage.writer import DiskJob, Done, Writer


class BatchOpener:
    """One request at a time; the aggregator's thread owns it."""

    def __init__(
        self,
        port: KeyHolderPort,
        caller: Writer | None,
        on_ended: Callable[[float], None],
        log: Logger,
    ) -> None:
        """``caller`` makes the calls; None: ``tick`` does. ``on_ended`` hears that the key holder
        has ended the plan.
        """
        self._port, self._caller, self._on_ended, self._log = port, caller, on_ended, log
        self._request: tuple[Callable[[], object], Callable[[float], None]] | None = None
        self._job: DiskJob | None = None
        self._delay = RetryDelay()
        self.wakes_at = inf
        self.failure = ""
        """Why the last attempt failed; empty: it did not."""

    @property
    def is_busy(self) -> bool:
        """Whether a request has no result yet."""
        return self._request is not None

    def ask[T](self, call: Callable[[KeyHolderPort], T], then: Callable[[T, float], None]) -> None:
        """Make a call, which must be safe to repeat, and give ``then`` its result."""
        assert self._request is None, "one request at a time"
        results: list[T] = []
        self._request = lambda: results.append(call(self._port)), lambda now: then(results[0], now)
        self.wakes_at = 0.0

    def tick(self, now: float) -> None:
        """Make the attempt that is due. Without a caller, this raises as ``take`` does."""
        if self._request is None or now < self.wakes_at:
            return
        job = self._job = DiskJob("file", *self._request, now)
        self.wakes_at = inf
        if self._caller is None:
            self.take(job.perform(), now)
        else:
            self._caller.run(job)

    def take(self, done: Done, now: float) -> bool:
        """Take the end of an attempt; False: it is another's job.

        Raises:
            PrivacyError: the key holder refuses the request, and would again.
        """
        if done.job is not self._job:
            return False
        self._job, error = None, done.error
        if isinstance(error, KeyHolderError | StoreError):
            self.failure, self.wakes_at = str(error), now + self._delay.failed()
            self._log.error("key_holder_unavailable", error=self.failure)
            return True
        self._request, self.failure, self._delay = None, "", RetryDelay()
        if error is None:
            done.job.tell(now)
        elif isinstance(error, PrivacyError) and error.problem == "plan_ended":
            self._on_ended(now)
        else:
            raise error
        return True
