"""The control plane's periodic work: orders, rollouts, rights at the broker, events, samples,
retention, exports of releases, and its own certificates.

Every replica renews its own certificates. The rest is the leader's, which begins each term with
no memory of an earlier one.
"""

import ssl
import time
from functools import partial

from sqlalchemy.exc import SQLAlchemyError

from hetertrain_cloud.control.broker.acl_access import AclAccess
from hetertrain_cloud.control.db.room import Priority
from hetertrain_cloud.control.jobs.discarded import audit_own_rollbacks
from hetertrain_cloud.control.plane import ControlPlane
from hetertrain_cloud.control.replicas.leadership import NotLeaderError
from hetertrain_cloud.control.settings import CloudSettings
from hetertrain_cloud.control.upkeep import history
from hetertrain_cloud.control.upkeep.ledger import ParticipationLedger
from hetertrain_cloud.control.upkeep.own_certificates import OwnCertificates
from hetertrain_cloud.control.upkeep.release_files import export_next, withdraw_attempts
from hetertrain_cloud.control.upkeep.retention import Retention
from hetertrain_cloud.control.upkeep.rollouts import Rollouts
from hetertrain_cloud.control.upkeep.yielding import Yielding
from hetertrain_cloud.server import bootstrap
from hetertrain_cloud.server.erasing import Eraser
from hetertrain_cloud.server.leader.follower import Follower, RequestDesk
from hetertrain_cloud.server.leader.inventories import Inventories
from hetertrain_cloud.server.leader.leader_link import LeaderLink
from hetertrain_cloud.server.leader.listener import Listener
from hetertrain_cloud.server.leader.orders import Orders
from hetertrain_core.base.errors import TransportError
from hetertrain_core.base.logging import get_logger
from hetertrain_core.identity.security import Signer
from hetertrain_core.protocol import topics
from hetertrain_core.protocol.exchanges.cell_status import StatusTaken
from hetertrain_core.protocol.frames import pack
from hetertrain_core.protocol.link_events import Outgoing

LOOK_SECONDS = 1.0
"""Orders of operators reach nodes within this time."""
UPKEEP_SECONDS = 30.0
"""The broker's rules are compared at least this often."""
EVENTS_SECONDS = 5.0
"""What happened to nodes is written down this often."""


class Reconciler:
    """One thread calls ``run``, another ``export``, and a third ``desk.run``."""

    def __init__(
        self,
        settings: CloudSettings,
        plane: ControlPlane,
        connection: LeaderLink,
        signer: Signer,
        listener: Listener,
    ) -> None:
        self._plane, self._live = plane, plane.live
        self._listener = listener
        self._log = get_logger(part="control")
        self._stopping = plane.stopping
        self._certificates = OwnCertificates(settings, plane)
        self._connection, self._signer = connection, signer
        self._follower = Follower(plane)
        self.desk = RequestDesk(plane, self._stopping)
        self._term: int | None = None
        self._due_at = self._events_due_at = self._renewal_due_at = 0.0
        self._retention = Retention(plane, settings)
        self._eraser = Eraser(plane, connection.publish)
        self._rollouts = Rollouts(plane)
        self.orders = Orders(plane, connection, signer, self._rollouts)
        self._yielding = Yielding(plane)
        self._ledger, self._inventories = ParticipationLedger(plane), Inventories(plane)
        self._num_losses = 0
        self.has_reconciled = False

    def stop(self) -> None:
        """End ``run`` and ``export``, and the API's long polls and streams."""
        self._stopping.set()
        self._plane.access_changed.set()

    def run(self, context: ssl.SSLContext | None) -> None:
        """Work until ``stop``; whatever fails is tried again. ``context`` is the API's."""
        leadership = self._plane.leadership
        try:
            while not self._stopping.is_set():
                leadership.note_progress()
                is_changed = self._plane.wait_for_change(LOOK_SECONDS)
                if self._stopping.is_set():
                    break
                try:
                    self.tick(context, is_changed=is_changed)
                except NotLeaderError as error:
                    self._log.warning("upkeep_interrupted", reason=str(error))
                except Exception as error:  # the thread must outlive a database that comes and goes
                    self._log.error("upkeep_failed", error=repr(error))
            self._finish()
        finally:
            leadership.stop()

    def tick(self, context: ssl.SSLContext | None, *, is_changed: bool) -> None:
        """Do what is due; ``is_changed``: rights at the broker may be outdated."""
        plane, term = self._plane, self._plane.leadership.term
        if term != self._term:
            self._change_term(term)
        if time.monotonic() >= self._renewal_due_at:  # First: no other failure may hold it up.
            self._renewal_due_at = time.monotonic() + UPKEEP_SECONDS
            self.renew(context)
        if self._eraser.follow():
            self._rollouts.reload()
        if term is None:
            self._follower.tick(is_changed=is_changed)
        else:
            with plane.leadership.fenced(term):
                self._lead(is_changed=is_changed)
        bootstrap.withdraw(plane.bootstrap_file, plane.database)

    def _change_term(self, term: int | None) -> None:
        if self._term is not None:
            self._follower.note_deposed()
        self._term = term
        if term is not None:
            self._plane.access_error, self._plane.access_failed_at = "", None
            self._rollouts = Rollouts(self._plane)
            self.orders = Orders(self._plane, self._connection, self._signer, self._rollouts)
            self._due_at = self._events_due_at = self._renewal_due_at = 0.0
            self._yielding = Yielding(self._plane)
            self._ledger, self._inventories = (
                ParticipationLedger(self._plane),
                Inventories(self._plane),
            )
            self._follower.begin_term(term)

    def _lead(self, *, is_changed: bool) -> None:
        """Do the leader's work. On a full disk, no step keeps the assignments from being sent."""
        plane, attempt = self._plane, self._plane.database.room.attempt
        if time.monotonic() >= self._events_due_at:
            self._events_due_at = time.monotonic() + EVENTS_SECONDS
            attempt(plane.save_events, Priority.BOOKKEEPING)
            attempt(self._rollouts.advance)
            attempt(self._yielding.review, Priority.BOOKKEEPING)
            attempt(lambda: audit_own_rollbacks(plane.stores), Priority.BOOKKEEPING)
            attempt(self._review_depots)
            attempt(self._review_inventories, Priority.BOOKKEEPING)
        attempt(self._forget_missed)
        self._follow_acl()
        attempt(self.orders.announce)
        if is_changed or time.monotonic() >= self._due_at:
            self._due_at = time.monotonic() + UPKEEP_SECONDS
            self._reconcile()
            attempt(plane.save_seen)
            attempt(plane.forget_expired)
            plane.forget_files()
            attempt(partial(history.record, plane), Priority.BOOKKEEPING)
        # Gateways' reports are acknowledged once the next two calls have stored their content.
        reports = self._live.pop_reports() if self._ledger.is_due else {}
        is_stored = self.orders.assign(self._reconcile)
        if attempt(self._ledger.review, Priority.BOOKKEEPING) and is_stored:
            for gateway, number in reports.items():
                frame = pack(StatusTaken(number=number, allows_quiet=True))
                self._connection.publish((Outgoing(topics.inbox(gateway), frame),))
        attempt(self._retention.tick)
        attempt(self._eraser.lead)
        if answers := self._listener.renewals.answer():
            self._connection.publish(answers)

    def _review_depots(self) -> None:
        self._plane.guests.review(self._plane.now())
        if calls := self.orders.depots.review():
            self._connection.publish(calls)

    def _review_inventories(self) -> None:
        if requests := self._inventories.review(self._listener.take_inventories()):
            self._connection.publish(requests)

    def _finish(self) -> None:
        """Save what the next leader cannot know. It compares all rights once we have left."""
        self._withdraw_attempts()
        try:
            if self._term != self._plane.leadership.term:
                self._change_term(None)
            if self._term is None:
                self._follower.tick(is_changed=False, is_last=True)
                return
            with self._plane.leadership.fenced(self._term):
                self._plane.save_events(is_last=True)
                self._rollouts.hear()
                self._ledger.review(is_last=True)
        except (SQLAlchemyError, OSError, NotLeaderError) as error:
            self._log.error("events_not_saved", error=str(error))

    def export(self) -> None:
        """Export releases, which takes too long for upkeep."""
        while not self._stopping.wait(LOOK_SECONDS):
            if (term := self._plane.leadership.term) is None:
                continue
            try:
                with self._plane.leadership.fenced(term):
                    export_next(self._plane)
            except Exception as error:  # the thread must outlive a database that comes and goes
                self._log.error("export_failed", error=repr(error))
                self._withdraw_attempts()

    def _withdraw_attempts(self) -> None:
        try:
            withdraw_attempts(self._plane)
        except SQLAlchemyError as error:
            self._log.error("export_attempt_not_withdrawn", error=type(error).__name__)

    def renew(self, context: ssl.SSLContext | None) -> None:
        """Renew our certificates, and have orders sent again that would expire where they are."""
        self._certificates.renew(context)
        if self._plane.leadership.term is not None and self._certificates.outdate_orders():
            self.orders.forget()

    def _forget_missed(self) -> None:
        """Have sent again what a broker or a gateway may have lost, or a former leader spoilt."""
        num_losses = self._listener.num_connections + self.desk.num_resends
        if num_losses != self._num_losses:
            self._num_losses = num_losses
            self.orders.forget()
        self.orders.forget_cells(self._listener.take_returned())
        for held in self._listener.take_held():
            self.orders.depots.on_list(held)
        self.orders.repeats.note_refused(self._listener.take_refused())
        nodes, jobs = self._listener.returned_orders.catch_up()
        self.orders.forget_nodes(nodes)
        self.orders.forget_jobs(jobs)

    def _follow_acl(self) -> None:
        """Notice that the broker has loaded new rights, which it does in its own time."""
        if isinstance(access := self._plane.access, AclAccess):
            self._reconcile()
            self.orders.forget_jobs(access.take_widened())
            if access.take_opened():
                self.orders.forget()

    def _reconcile(self) -> None:
        if self._plane.access is None or self._live.broker_error:
            return
        try:
            changed = self._plane.access.reconcile(self._plane.rights)
        except NotLeaderError:
            raise
        except TransportError as error:
            if str(error) != self._plane.access_error:
                self._log.error("access_not_reconciled", error=str(error))
            self._plane.access_error = str(error)
            self._plane.access_failed_at = self._plane.access_failed_at or self._plane.now()
            return
        self._plane.access_error, self._plane.access_failed_at = "", None
        if changed or not self.has_reconciled:  # Whoever upgrades the cloud waits for this line.
            self.has_reconciled = True
            self._log.info("access_reconciled", changed=changed)
