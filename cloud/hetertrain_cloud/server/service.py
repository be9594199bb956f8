"""The control plane as a process: the API's server, the connection to the broker, and upkeep.

The main thread serves the API. One thread takes what comes from the broker (``listener``). Two
others keep things up to date (``upkeep``), which includes the ``orders`` to nodes. A fourth asks
them for statistics (``asker``). Of several replicas, only the one that wins the ``election`` does
the last two. With single sign-on, a further thread of each replica runs the ``rechecks`` of users.
"""

import datetime
import secrets
import signal
import socket
import threading
import time
from collections.abc import Callable
from ipaddress import ip_address
from pathlib import Path

import uvicorn
from fastapi import FastAPI

from hetertrain._sandbox.sandbox import kernel_refusal
from hetertrain_cloud.console import mount_console
from hetertrain_cloud.control.access.pki.authority import CERTIFICATE_FILE, write_server
from hetertrain_cloud.control.access.pki.shared_authority import open_authority
from hetertrain_cloud.control.access.sso import rechecks
from hetertrain_cloud.control.access.sso.relying_party import RelyingParty
from hetertrain_cloud.control.api.app import build_app
from hetertrain_cloud.control.broker.access import CONTROL, WATCHED
from hetertrain_cloud.control.broker.acl_access import AclAccess
from hetertrain_cloud.control.broker.dynamic_security import RESPONSE_TOPIC, DynamicSecurity
from hetertrain_cloud.control.bucket.opening import open_objects
from hetertrain_cloud.control.nodes.live import LiveFleet
from hetertrain_cloud.control.nodes.node_logs import NodeLogs
from hetertrain_cloud.control.plane import ControlPlane
from hetertrain_cloud.control.replicas.shared_limits import SharedLimiter
from hetertrain_cloud.control.settings import CloudSettings, split_hosts
from hetertrain_cloud.control.upkeep.own_certificates import (
    broker_watches,
    certificate_files,
)
from hetertrain_cloud.http_server import BOUNDED
from hetertrain_cloud.schemas.enrolment_tokens import BrokerShown
from hetertrain_cloud.server import bootstrap
from hetertrain_cloud.server.leader.asker import Asker
from hetertrain_cloud.server.leader.election import Election
from hetertrain_cloud.server.leader.leader_link import LeaderLink
from hetertrain_cloud.server.leader.listener import Listener
from hetertrain_cloud.server.leader.returned_orders import ReturnedOrders
from hetertrain_cloud.server.leader.upkeep import Reconciler
from hetertrain_cloud.store.work_folders import remove_abandoned
from hetertrain_core.base.errors import HetertrainError, TransportError
from hetertrain_core.base.logging import get_logger
from hetertrain_core.identity.security import Signer, Verifier
from hetertrain_core.identity.signing import signed
from hetertrain_core.protocol import topics
from hetertrain_core.protocol.exchanges.reports import LogRequest
from hetertrain_core.protocol.frames import pack
from hetertrain_core.protocol.link_events import Outgoing
from hetertrain_core.transport import mqtt
from hetertrain_core.transport.brokers.mosquitto import local_host

SHUTDOWN_SECONDS = 3
LOOK_SECONDS, BROKER_PATIENCE_SECONDS = 0.2, 10.0
SOCKET_BYTES_MAX = 1 << 20
"""Of one message from a browser."""
BOOTSTRAP_FILE = bootstrap.BOOTSTRAP_FILE
WRITE_IDLE_SECONDS = 15.0
"""A replica that is paused in the middle of a change blocks the others for this long."""


def now() -> datetime.datetime:
    """Return the time."""
    return datetime.datetime.now(datetime.UTC)


class _Server(uvicorn.Server):
    """Hands the leadership over before it waits for open requests, which the next leader serves."""

    def __init__(self, configuration: uvicorn.Config, on_shutdown: Callable[[], None]) -> None:
        super().__init__(configuration)
        self._on_shutdown = on_shutdown

    async def shutdown(self, sockets: list[socket.socket] | None = None) -> None:
        self._on_shutdown()
        # A closed connection stays listed until its peer ends TLS. If it is a WebSocket that the
        # browser closed, uvicorn would close it again, and the error would abort the shutdown.
        for connection in self.server_state.connections:
            if connection.transport.is_closing():
                connection.shutdown = lambda: None  # type: ignore[method-assign]
        await super().shutdown(sockets)


class ControlService:
    """The control plane at work."""

    def __init__(self, settings: CloudSettings) -> None:
        self._settings = settings
        self._log = get_logger(part="control")
        self._exit_code = 0
        self._live = LiveFleet()
        remove_abandoned()  # First, because they may be what has filled the disk.
        self._database = settings.open_database()
        self._database.idle_seconds_max = WRITE_IDLE_SECONDS
        self._authority = open_authority(settings, now())
        is_mosquitto = settings.broker not in ("embedded", "external")
        # New each time, so that no earlier session or process of this name is in the way.
        own = settings.model_copy(update=settings.credential(CONTROL))
        endpoint = own.endpoint(f"{CONTROL}-{secrets.token_hex(4)}")
        credentials = settings.directory / "credentials"
        self._signer = Signer(credentials / f"{CONTROL}.key", credentials / f"{CONTROL}.crt")
        answers = (RESPONSE_TOPIC,) if is_mosquitto else ()
        self._connection = mqtt.Connection(endpoint, (*WATCHED, *answers), self._hear)
        link = LeaderLink(self._connection, self._check_leading)
        self._logs = NodeLogs(self._ask_for_log)
        self.plane = ControlPlane(
            database=self._database,
            authority=self._authority,
            live=self._live,
            advertised=BrokerShown(
                host=settings.advertised_host or settings.broker_host,
                port=settings.advertised_port or settings.broker_port,
                is_tls=settings.broker != "embedded",
                websocket_path=settings.advertised_websocket_path,
                ca=endpoint.ca_pem,
                retired_hosts=settings.advertised_retired_hosts,
            ),
            jobs_directory=settings.jobs_directory,
            files_directory=settings.files_directory,
            objects=open_objects(settings, self._database),
            bootstrap_file=settings.directory / BOOTSTRAP_FILE,
            now=now,
            broker_kind=settings.broker,
            broker_lost_at=now(),
            certificates=certificate_files(settings),
            broker_watches=broker_watches(settings, endpoint),
            retired_broker_hosts=split_hosts(settings.retired_broker_hosts),
            settings=settings.shown(),
            needs_second_approval=settings.require_second_approval,
            key_holders=settings.key_holders,
            allow_older_landlock=settings.allow_older_landlock,
            sandbox_refusal=kernel_refusal(allow_older_landlock=settings.allow_older_landlock),
            logs=self._logs,
            sso=RelyingParty(settings, self._authority) if settings.sso_issuer else None,
        )
        if self.plane.sandbox_refusal:
            self._log.warning("sandbox_unavailable", reason=self.plane.sandbox_refusal)
        if self._database.is_shared:
            self.plane.leadership = Election(self.plane, settings.leader_lease_seconds)
        self._access: AclAccess | DynamicSecurity | None = None
        if settings.broker == "mosquitto":
            self._access = DynamicSecurity(link.publish)
        elif is_mosquitto:
            self._access = AclAccess(self.plane.acl, link.publish)
        self.plane.access = self._access
        verifier = Verifier(settings.authority / CERTIFICATE_FILE)
        self._asker = Asker(self.plane, link.publish, self._signer.sign, verifier.check)
        check = Verifier(settings.authority / CERTIFICATE_FILE).check  # One for each thread.
        returned = ReturnedOrders(self._database, check)
        self._listener = Listener(
            self.plane, self._connection, self._logs, self._asker.hear, returned
        )
        self._upkeep = Reconciler(settings, self.plane, link, self._signer, self._listener)

    def run(self) -> int:
        """Serve until stopped; return the exit code."""
        self._database.room.insist(self._database.migrate)
        if bootstrap.offer(self._settings, self._database):
            self._log.info("no_admin_yet", bootstrap_file=str(self.plane.bootstrap_file))
        server = self._server()
        # Once it has ended, uvicorn raises the signal again, which must not kill us yet.
        for number in (signal.SIGTERM, signal.SIGINT):
            signal.signal(number, server.handle_exit)
        self.plane.leadership.start()
        threads = [
            threading.Thread(target=self._watch, args=(server,), name="watch", daemon=True),
            threading.Thread(target=self._announce, args=(server,), name="announce", daemon=True),
            threading.Thread(
                target=self._upkeep.run, args=(server.config.ssl,), name="upkeep", daemon=True
            ),
            threading.Thread(target=self._upkeep.export, name="export", daemon=True),
            threading.Thread(target=self._upkeep.desk.run, name="requests", daemon=True),
            threading.Thread(target=self._asker.run, name="questions", daemon=True),
            threading.Thread(
                target=rechecks.run,
                args=(self.plane.stores, self.plane.sso, self.plane.stopping),
                name="sso",
                daemon=True,
            ),
        ]
        self._connection.start()
        for thread in (*threads, *self.plane.broker_watches.values()):
            thread.start()
        try:
            server.run()
        finally:
            self._upkeep.stop()
            self._asker.stop()
            self._listener.stop()
            self._connection.stop()
            for watch in self.plane.broker_watches.values():
                watch.stop()
            deadline = time.monotonic() + SHUTDOWN_SECONDS
            for thread in threads:
                thread.join(max(0.0, deadline - time.monotonic()))
            self.plane.leadership.stop()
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
        if self._database.is_shared:
            app.state.limiter = SharedLimiter(self._database, time.time)
        mount_console(app)
        return _Server(configure_server(app, settings, directory / name), self._upkeep.stop)

    def _announce(self, server: uvicorn.Server) -> None:
        """Log the console's address as the last line of the start."""
        patient_until = time.monotonic() + BROKER_PATIENCE_SECONDS
        while not (server.should_exit or self.plane.stopping.wait(LOOK_SECONDS)):
            # The console also works without a broker, and then shows what is wrong.
            if server.started and (self._has_broker() or time.monotonic() > patient_until):
                port = server.servers[0].sockets[0].getsockname()[1]
                self._log.info("console_ready", url=console_url(self._settings, port))
                return

    def _has_broker(self) -> bool:
        """Tell whether the broker is connected, and has any rights that this replica must set."""
        sets_rights = self._access is not None and self.plane.leadership.term is not None
        has_rights = self._upkeep.has_reconciled or not sets_rights
        return self.plane.broker_lost_at is None and has_rights

    def _check_leading(self) -> None:
        self.plane.leadership.check()

    def _hear(self, event: mqtt.Event) -> None:
        """Pass an event on; the answer to a revocation does not queue behind heartbeats."""
        if self._access is None or not self._access.hear(event):
            self._listener.put(event)

    def _watch(self, server: uvicorn.Server) -> None:
        """Take what comes from the broker. If that fails for good, end the process, so that its
        supervisor starts another one.
        """
        try:
            self._listener.run()
        except Exception as error:  # whatever it was, a control plane needs its broker
            self._log.error("broker_lost", error=repr(error))
            self._exit_code = TransportError.exit_code
            server.should_exit = True

    def _ask_for_log(self, node: str, number: int) -> str:
        request = LogRequest(node=node, number=number)
        request = signed(request, "", "", self._signer.sign)
        seen = self._live.node(node)
        via = "" if seen is None else seen.via
        self._connection.publish((Outgoing(topics.inbox(via or node), pack(request)),))
        return via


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
        **BOUNDED,
    )
    # The reconciler starts before the server, and may renew its TLS context.
    configuration.load()
    return configuration


def run_control(settings: CloudSettings) -> None:
    """Run the control plane."""
    try:
        exit_code = ControlService(settings).run()
    except HetertrainError as error:
        get_logger(part="control").error("control_failed", code=error.code, error=str(error))
        raise SystemExit(error.exit_code) from error
    if exit_code:
        raise SystemExit(exit_code)


def console_url(settings: CloudSettings, port: int) -> str:
    """Return the console's address, if possible with a host that its certificate names.

    A wildcard such as 0.0.0.0 is no address for a browser. A cloud that listens on one is meant to
    be reached from other machines, so a public name is preferred to ``localhost``.
    """
    own = local_host(settings.listen_host) or "localhost"
    names = [name for name in settings.host_names if "*" not in name]
    local = [name for name in names if _is_loopback(name) and name in ("localhost", own)]
    public = [name for name in names if not _is_loopback(name)]
    if _is_loopback(settings.listen_host):
        fitting = local
    else:
        fitting = public + local if _is_loopback(own) else public
    host = next(iter(fitting), own)
    return f"https://[{host}]:{port}" if ":" in host else f"https://{host}:{port}"


def _is_loopback(host: str) -> bool:
    try:
        return ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"
