"""A shard as a process: runs its broker and gateways, relays the list of shards, and
drains.

::

    starting --broker and gateways up--> serving --SIGTERM, or an operator--> draining
                                            ^                                    |
                                            +--resumed, or restarted-- drained <-+ vehicles gone,
                                                                                   backlog forwarded

After SIGTERM it ends once it is drained, or at its deadline. Drained by an operator it keeps
running, since whatever started it would only start it again.

A depot's vehicles have nowhere else to go. So it needs no list of shards, and ends at once after
SIGTERM.
"""

from functools import partial
from math import inf
from typing import Any, Literal

from hetertrain_core.base.errors import ControlError, FrameError, TransportError
from hetertrain_core.base.logging import get_logger
from hetertrain_core.identity.acl_folder import ACL_FILE, REVOCATIONS_FILE
from hetertrain_core.identity.broker_renewal import CERTIFICATE_FILE
from hetertrain_core.identity.check_in import Instructions, State
from hetertrain_core.identity.enrolment import AUTHORITY_FILE, KEY_FILE
from hetertrain_core.identity.enrolment import CERTIFICATE_FILE as OWN_CERTIFICATE_FILE
from hetertrain_core.identity.known_brokers import brokers_file
from hetertrain_core.identity.security import Verifier
from hetertrain_core.identity.signing import check_signature
from hetertrain_core.link.held_orders import returned
from hetertrain_core.link.host import REAL_HOST, Host
from hetertrain_core.link.service import Mailbox, Stop
from hetertrain_core.protocol import topics
from hetertrain_core.protocol.exchanges.shards import CellList, CellPresence, gateway_name
from hetertrain_core.protocol.frames import unpack_as
from hetertrain_core.protocol.link_events import Outgoing
from hetertrain_core.protocol.messages import NodeState
from hetertrain_core.storage.database import own_directory
from hetertrain_core.storage.modes import close_folder
from hetertrain_core.transport import mqtt
from hetertrain_core.transport.brokers.mosquitto import (
    LIMIT_OPTIONS,
    PLUGIN_OPTIONS,
    TLS_OPTIONS,
    Mosquitto,
    local_host,
)
from hetertrain_core.transport.http.probes import ProbeServer
from hetertrain_edge.shard.check_ins import CheckIns, Instructed, Refused, saved_instructions
from hetertrain_edge.shard.gateway import ShardGatewaySettings, run_shard_gateway
from hetertrain_edge.shard.gateways import ShardGateways
from hetertrain_edge.shard.revocations import disconnect
from hetertrain_edge.shard.settings import ShardSettings

LOOK_SECONDS = 0.5
LEAVING_PER_SECOND = 100
"""So many vehicles leave a draining cell in a second, if a third of its deadline allows it."""
STRAGGLER_SECONDS = 5.0
"""How much longer a drain waits for vehicles. Those whose owners name this cell never leave."""
OPTIONS = f"""\
cafile ../{AUTHORITY_FILE}
keyfile ../{KEY_FILE}
certfile {CERTIFICATE_FILE}
crlfile {REVOCATIONS_FILE}
{TLS_OPTIONS}acl_file {ACL_FILE}
{PLUGIN_OPTIONS}{LIMIT_OPTIONS}"""
Input = tuple[Literal["north", "south"], mqtt.Event] | Instructed | Refused


class ShardService:
    """One cell at work."""

    def __init__(
        self, settings: ShardSettings, log_level: str, *, logs_json: bool, host: Host = REAL_HOST
    ) -> None:
        """Take the volume. ``host`` provides the cell's clock and its links.

        Raises:
            SettingsError: Mosquitto is not installed.
            StoreError: the state directory is not usable, or another process has it.
        """
        self._settings, self._log = settings, get_logger(node=settings.node)
        address = (settings.listen_host, settings.listen_port)
        self._broker = Mosquitto(
            settings.broker_directory, *address, lambda _: OPTIONS, "--listen-port"
        )
        self._owner = own_directory(settings.directory)
        close_folder(settings.directory)
        self._host = host
        self._mailbox: Mailbox[Input] = host.new_mailbox()
        self._check_ins = CheckIns(settings, self._mailbox.put, self._log, host.monotonic)
        run = partial(run_shard_gateway, level=log_level, is_json=logs_json)
        self._gateways = ShardGateways(settings, self._gateway_settings, run, self._log)
        self._told: Instructions | None = None
        self._links: dict[str, mqtt.Connection] = {}
        self._cells, self._cells_frame = CellList(number=0), b""
        self._dormant: dict[str, str] = {}
        """The jobs without a gateway, by its name."""
        self._probes: ProbeServer | None = None
        self._state: State = "starting"
        self._is_expelled = False
        self._locked_out: list[str] = []
        """Their sessions end after the reload, so that the revocation list refuses their return."""
        self._leave_seconds, self._left_at = 0.0, inf
        self._ends_at = inf

    def run(self) -> int:
        """Work until stopped, and drain; return the exit code.

        Raises:
            ControlError: the cell has never served, and is refused.
            TransportError: the broker cannot start, or acknowledged updates stay on the volume.
        """
        settings = self._settings
        self._mailbox.stop_on_signals()
        if settings.probe_port is not None:
            try:
                self._probes = ProbeServer(settings.listen_host, settings.probe_port)
            except OSError as error:
                address = f"{settings.listen_host}:{settings.probe_port}"
                raise TransportError(f"no probes on {address} (--probe-port): {error}") from error
        try:
            if (told := saved_instructions(settings)) is not None:
                self._instruct(Instructed(told, must_reload=False), self._host.monotonic())
            self._check_ins.start()
            self._serve()
        finally:
            self._end()
        if not settings.depot and (kept := self._gateways.kept()):
            raise TransportError(
                f"acknowledged updates stay in {settings.gateways_directory}: {'; '.join(kept)}. "
                "Keep the volume: the shard forwards them when it and their job run again"
            )
        self._log.info("cell_stopped")
        return 0

    def _serve(self) -> None:
        looks_at = 0.0
        while True:
            event, now = self._mailbox.take(looks_at), self._host.monotonic()
            match event:
                case Stop() if self._settings.depot:
                    return
                case Stop():  # A second signal ends the wait.
                    is_first = self._ends_at == inf
                    self._ends_at = now + self._settings.drain_seconds if is_first else now
                case Instructed():
                    self._instruct(event, now)
                case Refused(error):
                    if self._told is None:
                        raise error
                    problem = error.problem if isinstance(error, ControlError) else ""
                    self._is_expelled = problem in ("cell_removed", "cell_refused")
                case (side, link_event):
                    self._hear(side, link_event, now)
            if now >= looks_at:
                looks_at = now + LOOK_SECONDS
                self._look(now)
            is_done = self._told is None or self._state == "drained"
            if now >= self._ends_at or (self._ends_at < inf and is_done):
                return

    def _instruct(self, event: Instructed, now: float) -> None:
        is_first, self._told, self._is_expelled = self._told is None, event.instructions, False
        if is_first:
            self._broker.start(now)
            self._connect()
        elif event.must_reload:
            self._broker.reload()
            self._locked_out += event.locked_out
        self._gateways.take(self._told, now)

    def _gateway_settings(self, job: str) -> dict[str, Any]:
        settings, told = self._settings, self._told
        assert told is not None, "gateways run once the shard has checked in"
        name = gateway_name(settings.node, job)
        is_as_told = settings.broker_host is None and settings.broker_port is None
        local = settings.model_dump(include={"local_versions"}, exclude_unset=True)
        return (settings.credential(name) | local) | {
            "node": name,
            "job": job,
            "state_directory": settings.gateways_directory,
            "authority_file": str(settings.directory / AUTHORITY_FILE),
            "control_url": settings.control_url,
            "broker_host": settings.broker_host or told.broker_host,
            "broker_port": settings.broker_port or told.broker_port,
            "broker_websocket_path": told.broker_websocket_path if is_as_told else None,
            "is_depot": settings.depot,
            "is_as_told": is_as_told,
            "num_jobs": sum(each.is_running for each in told.jobs if each.name != topics.NO_JOB),
            "south_host": local_host(settings.listen_host),
            "south_port": settings.listen_port,
            # In a data centre, a slow moment is load, and no reason for coarser models.
            "follow_link": settings.depot,
            "forward": settings.forward,
            "forward_seconds": settings.forward_seconds,
            "inbox_mib_max": settings.inbox_mib_max,
        }

    def _connect(self) -> None:
        """Listen for the list of cells at the cloud's broker, and for vehicles at our own."""
        own = ShardGatewaySettings(**self._gateway_settings(topics.NO_JOB))
        north = own.endpoint(f"{own.node}-cell")
        put = self._mailbox.put
        connect = self._host.new_connection
        self._links = {"south": connect(own.south(north, None), (), lambda e: put(("south", e)))}
        if not self._settings.depot:
            self._links["north"] = connect(north, (topics.CELLS,), lambda e: put(("north", e)))
            # The gateway with this certificate writes the file beside it.
            file = brokers_file(self._settings.directory / OWN_CERTIFICATE_FILE)
            self._links["north"].search = own.broker_search(f"{own.node}-cell", file)
        for link in self._links.values():
            link.start()

    def _hear(self, side: str, event: mqtt.Event, now: float) -> None:
        try:
            match side, event:
                case _, mqtt.Disconnected(reason, is_final=True):
                    raise TransportError(reason)
                case _, mqtt.Denied(what, reason):
                    self._log.error("access_denied", what=what, reason=reason)
                case "south", mqtt.Connected():
                    self._relay_list()
                case "north", mqtt.Received(_, frame):
                    self._take_list(frame)
                case "south", mqtt.Received(_, frame) if frame:
                    state = unpack_as(NodeState, frame)
                    if state.is_online and state.cell in self._dormant:
                        self._gateways.want(self._dormant[state.cell], now)
        except FrameError as error:
            self._log.warning("frame_refused", reason=error.reason, detail=str(error))

    def _take_list(self, frame: bytes) -> None:
        cells = unpack_as(CellList, frame)
        check_signature(cells, "", "", Verifier(self._settings.directory / AUTHORITY_FILE).check)
        if cells.number >= self._cells.number:  # The same one may have a renewed certificate.
            self._cells, self._cells_frame = cells, frame
            self._relay_list()
        else:
            node = gateway_name(self._settings.node, topics.NO_JOB)
            self._links["north"].publish(returned(node, self._cells))

    def _relay_list(self) -> None:
        if self._cells_frame:
            self._links["south"].publish((Outgoing(topics.CELLS, self._cells_frame, retain=True),))

    def _look(self, now: float) -> None:
        gateways = self._gateways
        if self._told is not None:
            self._broker.poll(now)
            if self._locked_out and not self._broker.is_reloading:
                self._links["south"].publish(tuple(map(disconnect, self._locked_out)))
                self._locked_out = []
            self._advance(self._told, now)
            gateways.look(self._presence, now)
            self._listen_for_dormant()
            if gateways.take_check_in():
                self._check_ins.ask()
        self._check_ins.report(self._state, gateways.figures)
        if self._probes is not None:
            # Drained by an operator it is ready, or it would hold up its StatefulSet's updates.
            is_up = self._broker.is_running and self._state != "starting"
            self._probes.report(
                {
                    "is_ready": is_up and self._ends_at == inf,
                    "state": self._state,
                    "sessions": sum(each.sessions for each in gateways.figures),
                    "backlog_updates": sum(each.backlog_updates for each in gateways.figures),
                    "control_plane": "failing" if self._check_ins.problem else "ok",
                }
            )

    def _advance(self, told: Instructions, now: float) -> None:
        gateways, before = self._gateways, self._state
        sessions = sum(each.sessions for each in gateways.figures)
        if not (told.is_to_drain or self._is_expelled or self._ends_at < inf):
            self._left_at = inf
            self._state = "serving" if before == "serving" or gateways.are_up(now) else "starting"
        elif self._left_at == inf:
            most = min(self._settings.drain_seconds / 3, 60.0)
            self._leave_seconds = min(sessions / LEAVING_PER_SECOND, most)
            self._state, self._left_at = "draining", now + self._leave_seconds + STRAGGLER_SECONDS
        else:
            have_left = not sessions or now >= self._left_at
            self._state = "drained" if have_left and gateways.have_forwarded else "draining"
        if self._state != before:
            self._log.info(f"cell_{self._state}", sessions=sessions)

    @property
    def _presence(self) -> CellPresence:
        is_draining = self._left_at < inf
        return CellPresence(
            is_draining=is_draining,
            list_number=self._cells.number,
            spread_seconds=self._leave_seconds if is_draining else self._cells.spread_seconds,
        )

    def _listen_for_dormant(self) -> None:
        """Hear the vehicles that come for a job without a gateway."""
        dormant = {gateway_name(self._settings.node, job): job for job in self._gateways.dormant}
        if dormant != self._dormant:
            self._dormant = dormant
            heard = (topics.state(topics.ANY, job, name) for name, job in dormant.items())
            self._links["south"].resubscribe(tuple(heard))

    def _end(self) -> None:
        self._mailbox.close()
        while not self._gateways.stop(self._presence, self._host.monotonic()):
            self._host.sleep(LOOK_SECONDS / 5)
        for link in self._links.values():
            link.stop()
        self._broker.stop()
        if self._check_ins.is_alive() and self._told is not None:
            # It is gone on purpose. But with updates that nobody counted it would pass for empty.
            if self._ends_at < inf and None not in self._gateways.backlogs().values():
                self._check_ins.report("drained", self._gateways.figures)
            self._check_ins.stop()
