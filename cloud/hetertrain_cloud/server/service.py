"""The control plane as a process: the API's server, the connection to the broker, and upkeep.

The main thread serves the API. One thread takes what comes from the broker. Another keeps things up
to date: the broker's rules, our own certificates, and what is saved about nodes.
"""

from __future__ import annotations

import datetime
import secrets
import ssl
import threading
import time
from dataclasses import replace
from pathlib import Path

import uvicorn
from fastapi import FastAPI
from sqlalchemy import select
from sqlalchemy.exc import SQLAlchemyError

from hetertrain.core.frames import pack, unpack
from hetertrain.core.messages import Assignment, JobOrder, NodeState, WantedJob
from hetertrain.errors import FrameError, HetertrainError, TransportError
from hetertrain.identity.security import Signer, write_private
from hetertrain.logging import get_logger
from hetertrain.service import Mailbox, Stop
from hetertrain.transport import mqtt
from hetertrain.wire import topics
from hetertrain.wire.events import Outgoing
from hetertrain.wire.reports import AggregatorStatus, CellMembers, LogLines, LogRequest
from hetertrain.wire.signing import signed
from hetertrain_cloud.console import mount_console
from hetertrain_cloud.control import history
from hetertrain_cloud.control.api.app import build_app
from hetertrain_cloud.control.authority import Authority, write_server
from hetertrain_cloud.control.broker.access import CONTROL, WATCHED
from hetertrain_cloud.control.broker.dynamic_security import RESPONSE_TOPIC, DynamicSecurity
from hetertrain_cloud.control.broker.own_role import complete_role
from hetertrain_cloud.control.fleet import members_known
from hetertrain_cloud.control.jobs import order_to_nodes, wanted_jobs
from hetertrain_cloud.control.live import LiveFleet
from hetertrain_cloud.control.node_logs import FRAME_BYTES_MAX, NodeLogs
from hetertrain_cloud.control.ota.release_files import export_next
from hetertrain_cloud.control.ota.rollouts import Rollouts
from hetertrain_cloud.control.own_certificates import (
    OwnCertificates,
    broker_watches,
    certificate_files,
)
from hetertrain_cloud.control.plane import BATCH, Advertised, ControlPlane
from hetertrain_cloud.control.retention import Retention
from hetertrain_cloud.control.settings import CloudSettings, split_hosts
from hetertrain_cloud.control.tables import Job, Node, User, number_messages

LOOK_SECONDS = 1.0
"""Orders of operators reach nodes within this time."""
UPKEEP_SECONDS = 30.0
"""The broker's rules are compared at least this often."""
EVENTS_SECONDS = 5.0
"""What happened to nodes is written down this often."""
SHUTDOWN_SECONDS = 3
SOCKET_BYTES_MAX = 1 << 20
"""Of one message from a browser."""
BOOTSTRAP_FILE = "bootstrap-token"


def now() -> datetime.datetime:
    """Return the time."""
    return datetime.datetime.now(datetime.UTC)


class ControlService:
    """The control plane at work."""

    def __init__(self, settings: CloudSettings) -> None:
        self._settings = settings
        self._log = get_logger(part="control")
        self._stopping = threading.Event()
        self._exit_code = 0
        self._mailbox: Mailbox[mqtt.Event] = Mailbox()
        self._live = LiveFleet()
        self._database = settings.open_database()
        self._authority = Authority(settings.authority, now(), settings.authority_passphrase_file)
        is_mosquitto = settings.broker != "embedded"
        # New each time, so that no earlier session or process of this name is in the way.
        own = settings.model_copy(update=settings.credential(CONTROL))
        endpoint = own.endpoint(f"{CONTROL}-{secrets.token_hex(4)}")
        credentials = settings.directory / "credentials"
        self._sign = Signer(credentials / f"{CONTROL}.key", credentials / f"{CONTROL}.crt").sign
        self._announced: dict[str, JobOrder] = {}
        self._assigned: dict[str, tuple[tuple[WantedJob, ...], tuple[bytes, ...], str]] = {}
        """What each vehicle was told last: its jobs, its releases, and through which gateway."""
        self._numbers: tuple[dict[str, int], dict[str, str]] | None = None
        """Of jobs and releases when that was, and nodes' gateways; None: not all have been told."""
        answers = (RESPONSE_TOPIC,) if is_mosquitto else ()
        self._connection = mqtt.Connection(endpoint, (*WATCHED, *answers), self._hear)
        self._access = DynamicSecurity(self._connection.publish) if is_mosquitto else None
        self._logs = NodeLogs(self._ask_for_log)
        self.plane = ControlPlane(
            database=self._database,
            authority=self._authority,
            live=self._live,
            advertised=Advertised(
                host=settings.advertised_host or settings.broker_host,
                port=settings.advertised_port or settings.broker_port,
                is_tls=is_mosquitto,
                websocket_path=settings.advertised_websocket_path,
            ),
            jobs_directory=settings.jobs_directory,
            files_directory=settings.files_directory,
            bootstrap_file=settings.directory / BOOTSTRAP_FILE,
            now=now,
            access=self._access,
            broker_lost_at=now(),
            certificates=certificate_files(settings),
            broker_watches=broker_watches(settings, endpoint),
            retired_broker_hosts=split_hosts(settings.retired_broker_hosts),
            settings=settings.shown(),
            needs_second_approval=settings.require_second_approval,
            allow_older_landlock=settings.allow_older_landlock,
            logs=self._logs,
        )
        self._certificates = OwnCertificates(settings, self.plane)
        self._returned: set[str] = set()
        """Gateways that were away, and may have missed orders for their cells."""
        self._rollouts = Rollouts(self.plane)

    def run(self) -> int:
        """Serve until stopped; return the exit code."""
        self._database.migrate()
        self._offer_bootstrap()
        server = self._server()
        threads = [
            threading.Thread(target=self._watch, args=(server,), name="watch", daemon=True),
            threading.Thread(target=self._keep_up, args=(server,), name="upkeep", daemon=True),
            threading.Thread(target=self._export, name="export", daemon=True),
        ]
        self._connection.start()
        for thread in (*threads, *self.plane.broker_watches.values()):
            thread.start()
        try:
            server.run()
        finally:
            self._stopping.set()
            self.plane.access_changed.set()
            self._mailbox.close()
            self._mailbox.stop()
            self._connection.stop()
            for watch in self.plane.broker_watches.values():
                watch.stop()
            for thread in threads:
                thread.join(SHUTDOWN_SECONDS)
            self._database.close()
        return self._exit_code

    def _server(self) -> uvicorn.Server:
        settings = self._settings
        directory, name = settings.directory / "credentials", "api"
        if settings.tls_directory is not None:
            directory, name = settings.tls_directory, "tls"
        else:
            write_server(self._authority, directory, name, settings.host_names, now())
        app = build_app(self.plane)
        mount_console(app)
        return uvicorn.Server(configure_server(app, settings, directory / name))

    def _offer_bootstrap(self) -> None:
        """Write the one-time token for the first admin, if there is no user yet."""
        with self._database.read() as transaction:
            has_user = transaction.query(User.name).first() is not None
        if has_user:
            return
        path = self.plane.bootstrap_file
        if not path.exists():
            write_private(path, secrets.token_urlsafe(32).encode())
        self._log.warning("no_admin_yet", bootstrap_file=str(path))

    def _hear(self, event: mqtt.Event) -> None:
        """Pass an event on; the answer to a revocation does not queue behind heartbeats."""
        if self._access is None or not self._access.hear(event):
            self._mailbox.put(event)

    def _watch(self, server: uvicorn.Server) -> None:
        """Take what comes from the broker. If that fails for good, end the process, so that its
        supervisor starts another one.
        """
        try:
            self._take_all()
        except Exception as error:  # whatever it was, a control plane needs its broker
            self._log.error("broker_lost", error=repr(error))
            self._exit_code = TransportError.exit_code
            server.should_exit = True

    def _take_all(self) -> None:
        while True:
            match event := self._mailbox.take(time.monotonic() + UPKEEP_SECONDS):
                case Stop():
                    return
                case mqtt.Received(topic, frame):
                    self._take(topic, frame)
                case mqtt.Connected():
                    self._live.broker_error, self.plane.broker_lost_at = "", None
                    self._announced.clear()
                    self._assigned, self._numbers = {}, None
                    self.plane.access_changed.set()
                    self._log.info("broker_connected")
                case mqtt.Disconnected(reason, is_final):
                    self._live.broker_error = reason
                    self.plane.broker_lost_at = self.plane.broker_lost_at or now()
                    self._log.warning("broker_disconnected", **event.logged())
                    if is_final:
                        raise TransportError(reason)
                case mqtt.Denied(what, reason):
                    self._log.error("access_denied", what=what, reason=reason)
                    self._connection.publish(complete_role(what) if self._access else ())
                case _:
                    pass  # Deliveries, and the passing of time.

    def _take(self, topic: str, frame: bytes) -> None:
        try:
            message = unpack(frame)
        except FrameError as error:
            report = self._log.warning if frame else self._log.debug  # A probe is empty.
            report("frame_refused", topic=topic[:128], reason=error.reason, detail=str(error))
            return
        match message:
            case NodeState() if topic == topics.state(message.node, message.job, message.cell):
                self._live.see(message)
            case AggregatorStatus() if topic == topics.status(message.job, message.cell):
                self._live.hear(message)
            case CellMembers() if topic == topics.members(message.job, message.cell):
                self._hear_members(message)
            case LogLines() if topic == topics.log(message.node):
                if len(frame) > FRAME_BYTES_MAX or not self._logs.take(message):
                    self._log.warning("frame_refused", topic=topic[:128], reason="unasked")
            case _:
                self._log.warning("frame_refused", topic=topic[:128], reason="misplaced")

    def _ask_for_log(self, node: str, number: int) -> None:
        request = LogRequest(node=node, number=number)
        request = signed(request, "", "", self._sign)
        self._connection.publish((Outgoing(topics.inbox(node), pack(request)),))

    def _hear_members(self, report: CellMembers) -> None:
        """Take a gateway's report on its cell, as far as its nodes are enrolled."""
        if not self._live.expects(report):
            return
        names = [member.node for member in report.members if topics.is_name(member.node)]
        try:
            with self._database.read() as transaction:
                known = members_known(transaction, report.cell, names)
        except SQLAlchemyError as error:  # The next report may find the database again.
            self._log.warning("members_not_taken", cell=report.cell, error=str(error))
            return
        if not self._live.has_own_broker(report.cell):
            self._returned.add(report.cell)
        self._live.hear_members(report, known)

    def _keep_up(self, server: uvicorn.Server) -> None:
        """Keep things up to date; whatever fails is tried again."""
        retention = Retention(self.plane, self._settings)
        due_at = events_due_at = renewal_due_at = 0.0
        while not self._stopping.is_set():
            is_changed = self.plane.wait_for_change(LOOK_SECONDS)
            try:
                if time.monotonic() >= renewal_due_at:  # First: no other failure may hold it up.
                    renewal_due_at = time.monotonic() + UPKEEP_SECONDS
                    self._renew(server.config.ssl)
                if time.monotonic() >= events_due_at:
                    events_due_at = time.monotonic() + EVENTS_SECONDS
                    self.plane.save_events()
                    self._rollouts.advance()
                self._announce()
                if is_changed or time.monotonic() >= due_at:
                    due_at = time.monotonic() + UPKEEP_SECONDS
                    self._reconcile()
                    self.plane.save_seen()
                    self.plane.forget_expired()
                    self.plane.forget_files()
                    history.record(self.plane)
                self._assign()
                retention.tick()
            except Exception as error:  # the thread must outlive a database that comes and goes
                self._log.error("upkeep_failed", error=repr(error))
        try:
            self.plane.save_events(is_last=True)
            self._rollouts.hear()
        except (SQLAlchemyError, OSError) as error:
            self._log.error("events_not_saved", error=str(error))

    def _announce(self) -> None:
        """Tell the nodes of each job whether they are to train, if that has changed."""
        if self._live.broker_error:
            return
        with self._database.read() as transaction:
            jobs = list(transaction.scalars(select(Job)))
        for job in jobs:
            order = order_to_nodes(job)
            before = self._announced.get(job.name)
            if before is not None and _is_same(before, order):
                continue
            order = signed(order, job.name, topics.CLOUD_CELL, self._sign)
            frame = pack(order)
            self._connection.publish((Outgoing(topics.order(job.name), frame, retain=True),))
            self._announced[job.name] = order

    def _export(self) -> None:
        """Export releases, which takes too long for upkeep."""
        while not self._stopping.wait(LOOK_SECONDS):
            try:
                export_next(self.plane)
            except Exception as error:  # the thread must outlive a database that comes and goes
                self._log.error("export_failed", error=repr(error))

    def _assign(self) -> None:
        """Tell each vehicle for which jobs it is wanted, and which models it is to use, if that has
        changed. It needs its rights at the broker before.
        """
        self._rollouts.hear()
        assigned, is_relabelled = self._assigned, self.plane.take_relabelled()
        gateways = self._live.members()
        vehicles = select(Node.name, Node.labels).where(Node.state == "active")
        with self._database.read() as transaction:
            jobs = list(transaction.scalars(select(Job)))
            numbers = {job.name: job.order_number for job in jobs}
            numbers["all releases"] = self._rollouts.revision
            is_same = self._numbers == (numbers, gateways) and not is_relabelled
            if is_same or self._live.broker_error:
                return
            found = transaction.execute(vehicles.where(Node.role == "vehicle")).all()
        self._numbers = None  # If this fails, it is done again.
        newest = [job.name for job in sorted(jobs, key=lambda job: job.created_at, reverse=True)]
        wanted = {
            name: (
                wanted_jobs(labels, jobs),
                self._rollouts.frames(name, labels, newest),
                gateways.get(name, ""),
            )
            for name, labels in found
        }
        changed = [name for name, each in wanted.items() if assigned.get(name) != each]
        for start in range(0, len(changed), BATCH):
            names = changed[start : start + BATCH]
            with self._database.begin() as transaction:
                numbered = number_messages(transaction, names, now())
            for name, number in numbered:
                jobs_of, releases_of, gateway = wanted[name]
                order = Assignment(node=name, number=number, jobs=jobs_of, releases=releases_of)
                frame = pack(signed(order, "", "", self._sign))
                sent = [Outgoing(topics.jobs(name), frame, retain=True)]
                if gateway:  # The node may hear no other broker than its cell's.
                    sent.append(Outgoing(topics.inbox(gateway), frame))
                self._connection.publish(tuple(sent))
                assigned[name] = wanted[name]
        self._numbers = numbers, gateways

    def _reconcile(self) -> None:
        if self._access is None or self._live.broker_error:
            return
        try:
            changed = self._access.reconcile(self.plane.rights)
        except TransportError as error:
            self.plane.access_error = str(error)
            self.plane.access_failed_at = self.plane.access_failed_at or now()
            self._log.error("access_not_reconciled", error=str(error))
            return
        self.plane.access_error, self.plane.access_failed_at = "", None
        if changed:
            self._log.info("access_reconciled", changed=changed)

    def _renew(self, context: ssl.SSLContext | None) -> None:
        """Renew our certificates, and have orders sent again that would expire where they are."""
        self._certificates.renew(context)
        if self._certificates.outdate_orders():
            self._announced.clear()
            self._assigned, self._numbers = {}, None
        if returned := {self._returned.pop() for _ in range(len(self._returned))}:
            for node, gateway in self._live.members().items():
                if gateway in returned:
                    self._assigned.pop(node, None)
            self._numbers = None


def configure_server(app: FastAPI, settings: CloudSettings, credential: Path) -> uvicorn.Config:
    """Return how the API is served, with the certificate and key beside ``credential``."""
    configuration = uvicorn.Config(
        app,
        host=settings.listen_host,
        port=settings.listen_port,
        ssl_certfile=f"{credential}.crt",
        ssl_keyfile=f"{credential}.key",
        log_config=None,
        access_log=False,
        server_header=False,
        # Anybody can send such headers: they count only from a proxy that we know.
        proxy_headers=bool(settings.trusted_proxies),
        forwarded_allow_ips=settings.trusted_proxies,
        ws_max_size=SOCKET_BYTES_MAX,
        timeout_graceful_shutdown=SHUTDOWN_SECONDS,
    )
    # Upkeep begins before the server, and may renew its TLS context.
    configuration.load()
    return configuration


def _is_same(before: JobOrder, order: JobOrder) -> bool:
    """Tell whether an order says nothing new."""
    return replace(before, number=order.number, signature=b"", certificate=b"") == order


def run_control(settings: CloudSettings) -> None:
    """Be the control plane."""
    try:
        exit_code = ControlService(settings).run()
    except HetertrainError as error:
        get_logger(part="control").error("control_failed", code=error.code, error=str(error))
        raise SystemExit(error.exit_code) from error
    if exit_code:
        raise SystemExit(exit_code)
