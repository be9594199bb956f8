"""The control plane's periodic work: orders, rollouts, rights at the broker, events, samples,
retention, exports of releases, and its own certificates.
"""

from __future__ import annotations

import ssl
import threading
import time

from sqlalchemy.exc import SQLAlchemyError

from hetertrain.errors import TransportError
from hetertrain.identity.security import Signer
from hetertrain.logging import get_logger
from hetertrain.transport import mqtt
from hetertrain_cloud.control import history
from hetertrain_cloud.control.ota.release_files import export_next
from hetertrain_cloud.control.ota.rollouts import Rollouts
from hetertrain_cloud.control.own_certificates import OwnCertificates
from hetertrain_cloud.control.plane import ControlPlane
from hetertrain_cloud.control.retention import Retention
from hetertrain_cloud.control.settings import CloudSettings
from hetertrain_cloud.server.listener import Listener
from hetertrain_cloud.server.orders import Orders

LOOK_SECONDS = 1.0
"""Orders of operators reach nodes within this time."""
UPKEEP_SECONDS = 30.0
"""The broker's rules are compared at least this often."""
EVENTS_SECONDS = 5.0
"""What happened to nodes is written down this often."""


class Upkeep:
    """One thread calls ``run``, and another ``export``."""

    def __init__(
        self,
        settings: CloudSettings,
        plane: ControlPlane,
        connection: mqtt.Connection,
        signer: Signer,
        listener: Listener,
    ) -> None:
        self._settings, self._plane, self._live = settings, plane, plane.live
        self._listener = listener
        self._log = get_logger(part="control")
        self._stopping = threading.Event()
        self._certificates = OwnCertificates(settings, plane)
        self._rollouts = Rollouts(plane)
        self.orders = Orders(plane, connection, signer, self._rollouts)
        self._num_connections = 0

    def stop(self) -> None:
        """End ``run`` and ``export``."""
        self._stopping.set()
        self._plane.access_changed.set()

    def run(self, context: ssl.SSLContext | None) -> None:
        """Work until ``stop``; whatever fails is tried again. ``context`` is the API's."""
        retention = Retention(self._plane, self._settings)
        due_at = events_due_at = renewal_due_at = 0.0
        while not self._stopping.is_set():
            is_changed = self._plane.wait_for_change(LOOK_SECONDS)
            try:
                if time.monotonic() >= renewal_due_at:  # First: no other failure may hold it up.
                    renewal_due_at = time.monotonic() + UPKEEP_SECONDS
                    self.renew(context)
                if time.monotonic() >= events_due_at:
                    events_due_at = time.monotonic() + EVENTS_SECONDS
                    self._plane.save_events()
                    self._rollouts.advance()
                self._forget_missed()
                self.orders.announce()
                if is_changed or time.monotonic() >= due_at:
                    due_at = time.monotonic() + UPKEEP_SECONDS
                    self._reconcile()
                    self._plane.save_seen()
                    self._plane.forget_expired()
                    self._plane.forget_files()
                    history.record(self._plane)
                self.orders.assign()
                retention.tick()
            except Exception as error:  # the thread must outlive a database that comes and goes
                self._log.error("upkeep_failed", error=repr(error))
        try:
            self._plane.save_events(is_last=True)
            self._rollouts.hear()
        except (SQLAlchemyError, OSError) as error:
            self._log.error("events_not_saved", error=str(error))

    def export(self) -> None:
        """Export releases, which takes too long for upkeep."""
        while not self._stopping.wait(LOOK_SECONDS):
            try:
                export_next(self._plane)
            except Exception as error:  # the thread must outlive a database that comes and goes
                self._log.error("export_failed", error=repr(error))

    def renew(self, context: ssl.SSLContext | None) -> None:
        """Renew our certificates, and have orders sent again that would expire where they are."""
        self._certificates.renew(context)
        if self._certificates.outdate_orders():
            self.orders.forget()

    def _forget_missed(self) -> None:
        """Have sent again what a broker or a gateway may have lost while it was away."""
        if (num_connections := self._listener.num_connections) != self._num_connections:
            self._num_connections = num_connections
            self.orders.forget()
        self.orders.forget_cells(self._listener.take_returned())

    def _reconcile(self) -> None:
        if self._plane.access is None or self._live.broker_error:
            return
        try:
            changed = self._plane.access.reconcile(self._plane.rights)
        except TransportError as error:
            self._plane.access_error = str(error)
            self._plane.access_failed_at = self._plane.access_failed_at or self._plane.now()
            self._log.error("access_not_reconciled", error=str(error))
            return
        self._plane.access_error, self._plane.access_failed_at = "", None
        if changed:
            self._log.info("access_reconciled", changed=changed)
