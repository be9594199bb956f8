"""What every long-running part shares: one mailbox, one thread that owns the state machines, a
clean end.

Connections, pipes and timers put events into the ``Mailbox``; the thread that runs the part takes
them one by one. SIGTERM and SIGINT are events too.
"""

import hashlib
import multiprocessing
import os
import queue
import secrets
import signal
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from multiprocessing.connection import wait
from pathlib import Path
from types import FrameType
from typing import TYPE_CHECKING, ClassVar

from pydantic import Field, SecretStr

from hetertrain_core.base.config import Settings
from hetertrain_core.base.errors import FrameError, SettingsError
from hetertrain_core.base.logging import Logger
from hetertrain_core.base.version import __version__
from hetertrain_core.identity.known_brokers import KnownBrokers, brokers_file, read_broker_ca
from hetertrain_core.identity.signing import RESERVED_NAMES, Check, Sign
from hetertrain_core.learning.tiers import TIERS
from hetertrain_core.link.uplink.uplink import Uplink
from hetertrain_core.protocol import topics
from hetertrain_core.protocol.frames import unpack
from hetertrain_core.protocol.messages import NodeState
from hetertrain_core.storage.store import Store
from hetertrain_core.transport.mqtt import Endpoint
from hetertrain_core.transport.single_instance import SingleInstance

if TYPE_CHECKING:
    from hetertrain_core.identity.broker_search import BrokerSearch
    from hetertrain_core.identity.enrolment import Renewer


class Stop:
    """Asks the part to end."""


ORPHAN_SECONDS_MAX = 2.0
"""How long a process may take to end cleanly once its parent is gone."""
PARENT_POLL_SECONDS = 0.5
MAILBOX_EVENTS_MAX = 256
"""With a chunk each, 32 MiB."""
CLAIM_HEARTBEATS = 2
"""How long the next sign of life of a node with our name may take."""
_CHANCE_BITS = 33


class Mailbox[E]:
    """Events for one owner, in the order of their arrival.

    It holds ``MAILBOX_EVENTS_MAX`` at most: then a connection's thread waits, its socket is not
    read, and TCP holds back the broker. A ``Stop`` always finds room, and may come from a signal
    handler.
    """

    def __init__(self) -> None:
        self._queue: queue.SimpleQueue[E | Stop | None] = queue.SimpleQueue()
        self._room = threading.Semaphore(MAILBOX_EVENTS_MAX)
        self._is_closing = self._is_woken = False
        self.is_stopping = False
        """Whether a ``Stop`` has come, which may still wait behind other events."""

    def put(self, event: E) -> None:
        """Add an event; any thread but the owner's may call it."""
        if not self._is_closing:
            self._room.acquire()
        self._queue.put(event)

    def wake(self) -> None:
        """Have a ``take`` return None early. Any thread may call it, and it never blocks."""
        if not self._is_woken:
            self._is_woken = True
            self._queue.put(None)

    @property
    def is_empty(self) -> bool:
        """Whether the owner has taken all."""
        return self._queue.empty()

    def close(self) -> None:
        """The owner is ending: from now on nobody waits for room, so that all threads can end."""
        self._is_closing = True
        self._room.release(MAILBOX_EVENTS_MAX)

    def stop(self) -> None:
        """Ask the owner to end, after what is already here."""
        self.is_stopping = True
        self._queue.put(Stop())

    def take(self, until: float) -> E | Stop | None:
        """Return the next event, or None at ``until`` (monotonic seconds) or after ``wake``."""
        try:
            event = self._queue.get(timeout=max(0.0, until - time.monotonic()))
        except queue.Empty:
            return None
        if event is None:
            self._is_woken = False
        elif not isinstance(event, Stop):
            self._room.release()
        return event

    def stop_on_signals(self) -> None:
        """Turn SIGTERM and SIGINT into a ``Stop``; call it in the main thread."""

        def stop(_number: int, _frame: FrameType | None) -> None:
            self.stop()

        signal.signal(signal.SIGTERM, stop)
        signal.signal(signal.SIGINT, stop)


class ConnectionSettings(Settings):
    """What every part needs to reach its broker and to keep its state."""

    section: ClassVar[str] = "common"
    is_prompt: ClassVar[bool] = False
    """See ``Endpoint.is_prompt``."""

    state_directory: Path = Field(
        Path("state"), description="directory for durable state, with a subdirectory for each part"
    )
    broker_host: str = Field("127.0.0.1", description="the broker's host name or address")
    broker_port: int = Field(1883, ge=1, le=65535, description="the broker's TCP port")
    broker_username: str | None = Field(None, description="user name for the broker")
    broker_password: SecretStr | None = Field(None, description="password for the broker")
    broker_websocket_path: str | None = Field(
        None,
        description="connect by MQTT over WebSocket at this path, such as /mqtt; unset: by TCP",
    )
    broker_ca_file: str | None = Field(
        None,
        description="PEM file of the broker's own CA, trusted for MQTT only; turns TLS on; the "
        "cloud delivers its file to the nodes that set none",
    )
    tls_ca_file: str | None = Field(
        None,
        description="PEM file of the CA that issued the broker's and the API's certificates; turns "
        "TLS on; the cloud ignores it",
    )
    tls_certificate_file: str | None = Field(None, description="PEM file of the client certificate")
    tls_key_file: str | None = Field(
        None, description="PEM file of the client certificate's private key"
    )

    _has_own_address: bool = False

    def note_overrides(self, names: frozenset[str]) -> None:
        """Note whether the owner has set the address: enrolment writes only to ``[common]``."""
        address = {"broker_host", "broker_port", "broker_websocket_path"}
        self._has_own_address = bool(names & address)

    def known_brokers(self) -> KnownBrokers:
        """Return what the cloud has said of its broker; nothing unless this node is enrolled."""
        if self.tls_certificate_file is None or self.tls_ca_file is None:
            return KnownBrokers.model_construct()
        return KnownBrokers.read(brokers_file(self.tls_certificate_file))

    def follows_broker(self, known: KnownBrokers) -> bool:
        """Tell whether the broker's address is the cloud's choice, and not the owner's."""
        place = (self.broker_host, self.broker_port, self.broker_websocket_path)
        is_told = place in (known.enrolled, known.advertised and known.advertised.place)
        is_presumed = known.enrolled is None and not self._may_name_a_gateway()
        return (is_told or is_presumed) and not self._has_own_address

    def _may_name_a_gateway(self) -> bool:
        """Tell whether an address of unknown origin may be that of a gateway's own broker."""
        return False

    def endpoint(self, client_id: str) -> Endpoint:
        """Describe the broker for a connection, at its last known address.

        Raises:
            SettingsError: the key file or ``broker_ca_file`` cannot be read.
        """
        known, configured = self.known_brokers(), self.configured_endpoint(client_id)
        return known.endpoints(configured, follows=self.follows_broker(known))[0]

    def configured_endpoint(self, client_id: str) -> Endpoint:
        """Describe the broker that the settings name.

        A broker ends the older of two sessions of one client id. So the id ends with a digest of
        our credential: nobody who has another one can end our session.

        Raises:
            SettingsError: the key file or ``broker_ca_file`` cannot be read.
        """
        password = self.broker_password
        secret = b"" if password is None else password.get_secret_value().encode()
        if self.tls_key_file is not None:
            secret += _read_key(self.tls_key_file)
        if secret:
            key = hashlib.sha256(secret).digest()
            mark = hashlib.blake2b(client_id.encode(), key=key, digest_size=8).hexdigest()
            client_id = f"{client_id}-{mark}"
        return Endpoint(
            host=self.broker_host,
            port=self.broker_port,
            client_id=client_id,
            username=self.broker_username,
            password=None if password is None else password.get_secret_value(),
            ca_file=self.broker_ca_file if self.tls_ca_file is None else self.tls_ca_file,
            ca_pem=None if self.broker_ca_file is None else read_broker_ca(self.broker_ca_file),
            certificate_file=self.tls_certificate_file,
            key_file=self.tls_key_file,
            websocket_path=self.broker_websocket_path,
            is_prompt=self.is_prompt,
        )


class CommonSettings(ConnectionSettings):
    """The connection alone, from a ``[common]`` that may hold other parts' keys too."""

    is_partial: ClassVar[bool] = True


class BrokerSettings(ConnectionSettings):
    """What every part that works on a job needs."""

    job: str = Field(description="the job to work on")
    control_url: str | None = Field(
        None,
        description="URL of the control plane, which renews the client certificate before it "
        "expires",
    )

    authority_file: str | None = Field(
        None,
        description="certificate of the fleet CA; if set, received models and updates must be "
        "signed",
    )

    def signer(self) -> Sign | None:
        """Return what signs what we send; None without a certificate.

        Raises:
            CredentialError: key or certificate cannot be read.
        """
        if self.tls_certificate_file is None or self.tls_key_file is None:
            return None
        from hetertrain_core.identity.security import Signer

        return Signer(Path(self.tls_key_file), Path(self.tls_certificate_file)).sign

    def verifier(self) -> Check | None:
        """Return what insists on signatures; None: they are not asked for.

        Raises:
            CredentialError: the authority's certificate cannot be read.
        """
        if self.authority_file is None:
            return None
        from hetertrain_core.identity.security import Verifier

        return Verifier(Path(self.authority_file)).check

    def broker_search(self, client_id: str, file: Path | None = None) -> BrokerSearch | None:
        """Return what finds the broker after a move; None: this node is not enrolled.

        Raises:
            SettingsError: the key file or ``broker_ca_file`` cannot be read.
        """
        files = (self.tls_ca_file, self.tls_certificate_file, self.tls_key_file)
        if self.control_url is None or not all(files):
            return None
        from hetertrain_core.identity.broker_search import BrokerSearch

        configured = self.configured_endpoint(client_id)
        return BrokerSearch(configured, self.control_url, file, follows=self.follows_broker)

    def renewer(self, *, is_early: bool = False) -> Renewer | None:
        """Return the thread that renews our certificate, not yet started; None: there is no control
        plane. ``is_early`` is for a node whose renewal may take days.

        Raises:
            SettingsError: there is no certificate to renew.
        """
        if self.control_url is None or self.tls_certificate_file is None:
            return None
        if self.tls_ca_file is None or self.tls_key_file is None:
            raise SettingsError("to renew a certificate, tls_ca_file and tls_key_file must be set")
        # Its libraries are not loaded where nothing is to be renewed.
        from hetertrain_core.identity.enrolment import Renewer

        return Renewer(
            url=self.control_url,
            key_file=Path(self.tls_key_file),
            certificate_file=Path(self.tls_certificate_file),
            authority_file=Path(self.tls_ca_file),
            is_early=is_early,
        )

    def start_renewer(self) -> Callable[[], None]:
        """Renew our certificate from now on, where there is a control plane; return what ends it.

        Raises:
            SettingsError: there is no certificate to renew.
        """
        if (renewer := self.renewer()) is None:
            return lambda: None
        renewer.start()
        return renewer.stop


def _read_key(file: str) -> bytes:
    try:
        return Path(file).read_bytes()
    except OSError as error:
        raise SettingsError(f"cannot read tls_key_file {file}: {error}") from error


def end_with_parent() -> None:
    """From now on, end this process after its parent: cleanly, or at the latest at a deadline."""
    parent = multiprocessing.parent_process()
    if parent is not None:
        _end_after(partial(wait, [parent.sentinel]))


def end_with_process(pid: int) -> None:
    """From now on, end this process after another one. On a system without ``pidfd_open``, such
    as macOS, this works only for the parent process.
    """
    if hasattr(os, "pidfd_open"):
        with suppress(OSError):
            _end_after(partial(wait, [os.pidfd_open(pid)]))
            return
    if pid == os.getppid():
        _end_after(partial(_wait_until_orphaned, pid))


def _wait_until_orphaned(parent: int) -> None:
    while os.getppid() == parent:
        time.sleep(PARENT_POLL_SECONDS)


def _end_after(wait_for_end: Callable[[], object]) -> None:
    def end() -> None:
        wait_for_end()
        os.kill(os.getpid(), signal.SIGTERM)
        time.sleep(ORPHAN_SECONDS_MAX)
        os._exit(1)

    threading.Thread(target=end, name="end-with-parent", daemon=True).start()


def first_state(*, node: str, job: str, cell: str, tier: str, role: str) -> NodeState:
    """Return a node's state as it first announces it.

    Raises:
        SettingsError: a name cannot be used, or the tier is unknown.
    """
    for kind, name in (("node", node), ("job", job), ("cell", cell)):
        topics.check_name(kind, name)
    if node in RESERVED_NAMES:
        raise SettingsError(f"node {node!r} is a reserved name: choose another one")
    if tier not in TIERS:
        raise SettingsError(
            f"bandwidth class {tier!r} (tier) is unknown: use one of {', '.join(TIERS)}"
        )
    return NodeState(
        node=node, job=job, cell=cell, tier=tier, role=role, is_online=True, agent=__version__
    )


def report_damage(store: Store, log: Logger) -> None:
    """Log what could not be read of a part's store."""
    if store.damage:
        log.error("store_damaged", damage=store.damage)
    for name in store.damaged_notes:
        log.error("note_damaged", note=name)


def first_number() -> int:
    """Return where a node counts from that has nothing on its disk: not where an earlier life did,
    though its clock begins each life alike.

    Later hours have greater numbers, and all fit the 53 bits that JSON's readers may have.
    """
    return int(time.time() // 3600) << _CHANCE_BITS | secrets.randbits(_CHANCE_BITS)


def resident_mib() -> int:
    """Return how much memory this process has, in MiB; 0: the system does not say."""
    try:
        pages = int(Path("/proc/self/statm").read_text(encoding="ascii").split()[1])
    except OSError, ValueError, IndexError:
        return 0
    return round(pages * os.sysconf("SC_PAGE_SIZE") / (1 << 20))


def instance_guard(uplink: Uplink) -> SingleInstance:
    """Let a node be refused where one with its name is at work."""

    def is_online(frame: bytes) -> bool:
        try:
            message = unpack(frame)
        except FrameError:
            return False
        return isinstance(message, NodeState) and message.is_online

    return SingleInstance(
        topic=topics.state(uplink.state.node),
        seconds=CLAIM_HEARTBEATS * uplink.heartbeat_seconds,
        is_online=is_online,
        probe=topics.probe(uplink.state.node, uplink.state.cell),
    )
