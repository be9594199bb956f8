"""Reads the fleet's access rights from the database, and turns them into a broker's files.

The digests depend on the database and the date alone, so every process that shares the database
agrees on them: the supervisor, and each replica of the control plane.
"""

from __future__ import annotations

import json
import threading
import time
from collections.abc import Callable, Collection
from datetime import datetime
from functools import cache
from math import inf

from sqlalchemy import Text, cast, select
from sqlalchemy.orm import Session as Transaction

from hetertrain.core.messages import GATEWAY_ROLE
from hetertrain.identity.acl_folder import AclFiles
from hetertrain_cloud.control.broker import leases
from hetertrain_cloud.control.broker.acl import (
    FleetRights,
    Jobs,
    cell_acl,
    cloud_acl,
    reload_seconds,
)
from hetertrain_cloud.control.db.database import Database
from hetertrain_cloud.control.db.tables import AuditHead, Certificate, Job, Node
from hetertrain_cloud.control.nodes import enrolment
from hetertrain_cloud.control.pki.authority import Authority

LOOK_SECONDS = 0.2
"""The database is asked for changes at most this often, however many brokers wait for one."""
READ_SHARE = 0.02
"""While nodes enrol, reading the whole fleet takes at most this share of a core."""


class AclSource:
    """The newest rights; any thread may use it. Its methods raise ``SQLAlchemyError``."""

    def __init__(
        self, database: Database, authority: Authority, now: Callable[[], datetime]
    ) -> None:
        self._database, self._authority, self._now = database, authority, now
        self._lock = threading.Lock()
        self._rights = FleetRights()
        self._revoked: list[tuple[str, datetime]] = []
        self._change: object = None
        """The newest audit entry and lease when they were read: each change renews one."""
        self._urgent: object = None
        self._look_at = self._read_at = -inf

    def rights(self, *, is_exact: bool = False) -> FleetRights:
        """Return the rights; unless ``is_exact``, those of a moment ago will do."""
        with self._lock:
            self._refresh(is_exact=is_exact)
            return self._rights

    def files(self, known: str = "", gateways: Collection[str] = ()) -> AclFiles | None:
        """Return the files of the cloud's broker, or of the cell's broker of these gateways; None:
        ``known`` is their ``digest`` or their ``urgent_digest``.
        """
        with self._lock:
            # Twice: another replica may have told the broker of something newer.
            for is_exact in (False, True):
                self._refresh(is_exact=is_exact)
                if known in (self._rights.digest, self._rights.urgent_digest):
                    return None
            rights, revoked = self._rights, self._revoked
        acl = cell_acl(rights, gateways) if gateways else cloud_acl(rights)
        return AclFiles(
            acl=acl,
            revocations=self._authority.revocations(revoked, self._now()),
            digest=rights.digest,
            urgent_digest=rights.urgent_digest,
            reload_seconds=reload_seconds(acl),
        )

    def is_newcomer(self, node: Node) -> bool:
        """Tell whether a node is a vehicle that no broker can have locked out."""
        if node.role == GATEWAY_ROLE or node.state not in enrolment.ENROLLED:
            return False
        with self._database.read() as transaction:
            return not enrolment.was_locked_out(transaction, node.name)

    def _refresh(self, *, is_exact: bool) -> None:
        began = time.monotonic()
        if began < self._look_at and not is_exact:
            return
        with self._database.read() as transaction:
            # Before the rest, so that a change in between is read again.
            change = transaction.scalar(select(AuditHead.number)), leases.revision(transaction)
            urgent = (self._now().date(), *enrolment.newest_revocation(transaction))
            is_due = change != self._change and (is_exact or began >= self._read_at)
            if is_due or urgent != self._urgent:
                worked = time.thread_time()
                self._read(transaction)
                self._change, self._urgent = change, urgent
                self._read_at = began + (time.thread_time() - worked) / READ_SHARE
        self._look_at = began + LOOK_SECONDS

    def _read(self, transaction: Transaction) -> None:
        jobs = sorted(transaction.scalars(select(Job)), key=lambda job: job.name)
        open_jobs = tuple(job.name for job in jobs if not job.missing({}))
        labelled = [job for job in jobs if job.missing({})]

        @cache
        def jobs_of(labels: str) -> Jobs:
            given = json.loads(labels)
            return tuple(job.name for job in labelled if not job.missing(given))

        nodes = select(Node.name, Node.role, cast(Node.labels, Text)).where(Node.state == "active")
        members, gateways = {}, {}
        connection = transaction.connection()
        for name, role, labels in connection.execute(
            nodes if labelled else nodes.where(Node.role == GATEWAY_ROLE)
        ):
            if role == GATEWAY_ROLE:
                gateways[name] = tuple(sorted(open_jobs + jobs_of(labels)))
            elif of := jobs_of(labels):
                members[name] = of
        certificates = select(Certificate.serial, Certificate.revoked_at)
        revoked = connection.execute(certificates.where(Certificate.revoked_at.is_not(None)))
        self._revoked = sorted((serial, at) for serial, at in revoked if at is not None)
        self._rights = FleetRights(
            open_jobs=open_jobs,
            labelled_jobs=tuple(job.name for job in labelled),
            members=members,
            gateways=gateways,
            leased=leases.leased(transaction),
            locked_out=frozenset(enrolment.locked_out(transaction)),
            # With the date: the list expires, so it is signed again each day.
            revoked=(self._now().date().isoformat(), *(serial for serial, _ in self._revoked)),
        )
