"""What a gateway has on its disk, and whether that can be written.

If the store fails, for example because the disk is full, nothing of that batch was acknowledged,
and memory is ahead of the disk. So everything is opened again once the disk takes writes, and the
gateway goes on from there as after a restart.
"""

import math
from collections.abc import Callable
from pathlib import Path

from hetertrain_core.base.errors import StoreError
from hetertrain_core.base.logging import Logger
from hetertrain_core.base.retry import RetryDelay
from hetertrain_core.link.service import report_damage
from hetertrain_core.link.uplink.uplink import Uplink
from hetertrain_core.link.uplink.version_floor import SavedVersionFloor
from hetertrain_core.storage.files import takes_writes
from hetertrain_core.storage.store import FILE, Store
from hetertrain_core.storage.writer import Then, nothing
from hetertrain_edge.updates.backlog import PAGE_BYTES, Backlog
from hetertrain_edge.updates.forwarding import Forwarding, PartialForm
from hetertrain_edge.updates.saved_config import SavedConfig

RETRY_SECONDS_MIN = 2.0
"""Longer after each failure in a row: all of a store is read each time."""


class GatewayStores:
    """The store of one gateway and what is in it; the thread that owns its driver owns them."""

    def __init__(
        self,
        directory: Path,
        first_seq: int,
        form: PartialForm,
        inbox_bytes_max: int,
        uplink: Uplink,
        log: Logger,
    ) -> None:
        """Open them; in a new store partials count from ``first_seq``.

        Raises:
            StoreError: the directory is not usable.
        """
        self.directory, self.first_seq = directory, first_seq
        self._form, self._inbox_bytes_max = form, inbox_bytes_max
        self._uplink, self._log = uplink, log
        self.failure = ""
        """Why nothing can be made durable; empty: all is well."""
        self.retry_at = math.inf
        """When to call ``reopen``."""
        self._reopened_at = -math.inf
        self._delay = RetryDelay(RETRY_SECONDS_MIN)
        self._open()

    def _open(self) -> None:
        directory, log = self.directory, self._log
        self.store = Store(directory / FILE, page_bytes=PAGE_BYTES)
        report_damage(self.store, log)
        node = self._uplink.state.node
        self.forwarding = Forwarding(self._form, node, directory, self.store.write, log)
        self.backlog = Backlog(self.store, self.first_seq, log, self._inbox_bytes_max)
        self.config = SavedConfig(self.store)
        self.newest = SavedVersionFloor(self.store, self._uplink)

    def write_file(self, do: Callable[[], object], now: float, then: Then = nothing) -> None:
        """Do as ``Store.write_file`` in the store that is open, or at once while none is."""
        if self.failure:
            do()
            then(now)
        else:
            self.store.write_file(do, now, then)

    def fail(self, error: StoreError, now: float) -> None:
        """Write nothing more until they are open again."""
        self.store.abandon()
        self._log.error("store_failed", error=str(error))
        self.failure = str(error)
        self.retry_at = now + self._delay.failed(now - self._reopened_at)

    def reopen(self, now: float) -> bool:
        """Open them again if it is time and the disk takes anything; return whether it did.

        Raises:
            StoreError: they cannot be opened yet.
        """
        self.retry_at = now + self._delay.seconds
        if not takes_writes(self.directory):
            return False
        self._reopened_at = now
        self._open()
        self.failure, self.retry_at = "", math.inf
        return True

    def close(self, now: float) -> None:
        """Write what is left, and close them."""
        self.newest.write()
        try:
            self.store.close(now)
        except StoreError as error:
            self._log.error("store_failed", error=str(error))
