"""The newest assignment that a vehicle has verified, on its disk.

Its number guards all that an assignment carries: jobs, releases and recording plans.
``hetertrain_core.link.held_orders`` explains the rules.
"""

import operator
from collections.abc import Callable
from dataclasses import replace
from functools import partial

from hetertrain_core.base.errors import CredentialError, StoreError
from hetertrain_core.base.logging import Logger
from hetertrain_core.link.held_orders import is_authentic
from hetertrain_core.protocol.frames import carries
from hetertrain_core.protocol.messages import Assignment
from hetertrain_core.releases.messages import Publishers
from hetertrain_core.storage.records import FrameFile
from hetertrain_vehicle.releases.trust import keep_publishers
from hetertrain_vehicle.settings import VehicleSettings

FILE = "jobs.frame"


class StoredAssignment:
    """One vehicle's newest assignment; the agent's thread owns it."""

    def __init__(self, settings: VehicleSettings, log: Logger) -> None:
        self._settings, self._log = settings, log
        self._file = FrameFile[Assignment](FILE, Assignment(node=settings.node, number=0))
        self._is_saved = True
        self.order = self._file.load(settings.directory, log, "jobs_not_read")

    @property
    def is_held(self) -> bool:
        """Whether ``order`` has come from this fleet's control plane, and not from an earlier one.

        Raises:
            CredentialError: the authority's certificate cannot be read.
        """
        return self.order.number > 0 and is_authentic(self.order, self._settings.verifier())

    def take(
        self, order: Assignment, run_on_disk: Callable[[Callable[[], None]], None] = operator.call
    ) -> bool:
        """Return whether to follow a verified order: it is the newest, or that one again.
        ``run_on_disk`` has it saved.
        """
        held = self.order
        is_same = replace(order, signature=held.signature, certificate=held.certificate) == held
        is_old = order.number <= held.number and not is_same
        if is_old and is_authentic(held, self._settings.verifier()):
            return False
        for frame in order.releases:
            if self._settings.fleet_key is not None and carries(frame, Publishers):
                run_on_disk(partial(self._keep_publishers, frame))
        if order != held or not self._is_saved:
            self.order, self._is_saved = order, True
            run_on_disk(partial(self._save, order))
        return True

    def _keep_publishers(self, frame: bytes) -> None:
        try:
            keep_publishers(frame, self._settings)
        except (CredentialError, StoreError) as error:
            self._log.error("publishers_not_kept", error=str(error))

    def _save(self, order: Assignment) -> None:
        try:
            self._file.write(self._settings.directory, order)
        except StoreError as error:
            self._is_saved = False
            self._log.error("jobs_not_kept", error=str(error))
