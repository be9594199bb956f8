"""A cell's gateway for one job, as a child process. Unlike a roadside gateway it tells its vehicles
whether it serves, drains when its cell does, and relays requests for logs.

Its pipe brings a ``CellPresence`` with what the cell wants said, and returns ``GatewayFigures``
every second.
"""

from __future__ import annotations

import os
from contextlib import suppress
from dataclasses import replace
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any, ClassVar

from hetertrain.core.frames import carries, pack, unpack_as
from hetertrain.core.messages import NodeState
from hetertrain.errors import FrameError, HetertrainError
from hetertrain.identity.check_in import GatewayFigures
from hetertrain.identity.known_brokers import KnownBrokers
from hetertrain.logging import configure, get_logger
from hetertrain.service import end_with_parent
from hetertrain.storage.inbox import Inbox
from hetertrain.transport import mqtt
from hetertrain.transport.broker import EmbeddedBroker
from hetertrain.wire import topics
from hetertrain.wire.cells import CellPresence
from hetertrain.wire.events import Outgoing
from hetertrain.wire.reports import LogLines, LogRequest
from hetertrain_edge.cell.gateway_process import DRAINING, OWES_NEWS
from hetertrain_edge.driver import Side
from hetertrain_edge.relay.cell_orders import CellOrders
from hetertrain_edge.service import EdgeService, EdgeSettings

EMPTY_FILE = "empty"
"""In the folder of a gateway that ended without a backlog."""
ORDERS_MAX = 1 << 16
"""Vehicles that call a cell home, parked ones included."""
LOG_REQUESTS_MAX = 64


class GatewaySettings(EdgeSettings):
    """An edge's settings, as its cell makes them."""

    is_prompt: ClassVar[bool] = True

    is_as_told: bool = True
    """Whether the cell reaches the cloud's broker at the advertised address."""
    num_jobs: int = 1
    """How many jobs run at this gateway's start. Their gateways share the machine's memory."""

    @property
    def local_bytes_max(self) -> float | None:
        """This job's part of the memory that local versions may take."""
        whole = super().local_bytes_max
        return None if whole is None else whole / max(1, self.num_jobs)

    def follows_broker(self, known: KnownBrokers) -> bool:  # noqa: ARG002
        """Tell whether the cell's operator has left the address to the cloud."""
        return self.is_as_told

    def south(self, north: mqtt.Endpoint, broker: EmbeddedBroker | None) -> mqtt.Endpoint:
        """Describe the cell's broker, whose certificate names its public address only."""
        return replace(super().south(north, broker), checks_host=False, ca_pem=None)

    def state(self) -> NodeState:
        """Return the gateway's first state; without a job there are no versions to follow."""
        return replace(super().state(), follows=self.job != topics.NO_JOB)

    @property
    def has_own_broker(self) -> bool:
        """A cell always has."""
        return True


class CellGateway(EdgeService):
    """One of a cell's gateways at work."""

    settings_class: ClassVar[type[GatewaySettings]] = GatewaySettings

    def __init__(self, settings: GatewaySettings, pipe: Connection) -> None:
        self._pipe, self._empty = pipe, settings.state_directory / settings.node / EMPTY_FILE
        self._topic = topics.presence(settings.job, settings.node)
        self._absence = Outgoing(self._topic, pack(CellPresence()), retain=True)
        self._wanted = CellPresence()
        self._said: CellPresence | None = None
        self._has_reached_cloud = self._is_south_up = False
        self._asked: dict[str, None] = {}
        """The topics on which vehicles owe their logs."""
        super().__init__(settings, south_will=self._absence)
        assert self._report is not None, "a cell has a broker of its own"
        self._report.may_be_quiet = False
        self._began_empty = Inbox(self._driver.store).began_empty
        self._empty.unlink(missing_ok=True)

    def _open_orders(self, directory: Path) -> CellOrders:
        """Share the orders with the cell's other gateways, since vehicles change jobs. The one
        that always runs tells a broker that has started again.
        """
        return CellOrders(
            directory.parent.with_name("orders"),
            self._south,
            self._log,
            check=self._driver.uplink.check,
            refuse_older=self._driver.refuse_older,
            writer=self._orders_writer.submit,
            name=directory.name,
            orders_max=ORDERS_MAX,
            replays=self._settings.job == topics.NO_JOB,
        )

    def _pass_on(self, side: Side, event: mqtt.Event, now: float) -> bool:
        match side, event:
            case "south", mqtt.Connected() | mqtt.Disconnected():
                self._is_south_up, self._said = isinstance(event, mqtt.Connected), None
            case "south", mqtt.Received(topic, frame) if topic in self._asked and carries(
                frame, LogLines
            ):
                del self._asked[topic]
                self._north.publish((Outgoing(topics.log(self._settings.node), frame),))
                return True
            case "north", mqtt.Received(_, frame) if self._ask_for_log(frame):
                return True
        return super()._pass_on(side, event, now)

    def _ask_for_log(self, frame: bytes) -> bool:
        """Pass on a request for a vehicle's log, which verifies it; False: it is none."""
        try:
            node = unpack_as(LogRequest, frame).node if carries(frame, LogRequest) else ""
        except FrameError:
            return False
        if node in ("", self._settings.node):
            return False
        self._asked = dict.fromkeys([*self._asked, topics.log(node)][-LOG_REQUESTS_MAX:])
        self._south.publish((Outgoing(topics.inbox(node), frame),))
        return True

    def _tell(self, now: float) -> None:
        super()._tell(now)
        driver = self._driver
        with suppress(OSError, EOFError):  # The cell has ended, and so will we.
            while self._pipe.poll():
                self._wanted = unpack_as(CellPresence, self._pipe.recv_bytes())
        driver.drain(self._wanted.is_draining, now)
        is_able = self._is_able()
        presence = replace(self._wanted, is_serving=is_able and not self._wanted.is_draining)
        if self._is_south_up and presence != self._said:
            self._said = presence
            self._south.publish((Outgoing(self._topic, pack(presence), retain=True),))
        backlog = driver.backlog
        figures = GatewayFigures(
            job=self._settings.job,
            is_up=self._is_south_up and is_able,
            sessions=len(driver.cell.downlink.nodes),
            backlog_updates=backlog[0],
            backlog_bytes=backlog[1],
        )
        said = self._requests() | DRAINING * presence.is_draining
        with suppress(OSError):
            self._pipe.send_bytes(bytes([said]) + figures.model_dump_json().encode())

    def _is_able(self) -> bool:
        """With a version on its disk it serves through an outage; else it would strand vehicles."""
        self._has_reached_cloud |= self._driver.uplink.is_connected
        return self._has_reached_cloud or self._driver.machine is not None

    def _requests(self) -> int:
        """Return the bits of what it needs of its cell now."""
        return 0

    def _end(self) -> None:
        if self._said is None or not self._said.is_draining:
            self._south.publish((self._absence,))
        # Without a version's configuration it has not read its store.
        is_known = self._driver.machine is not None or self._began_empty
        is_empty = is_known and not (self._driver.backlog[0] or self._requests() & OWES_NEWS)
        super()._end()
        if is_empty:
            with suppress(OSError):
                self._empty.touch()


def run_gateway(
    settings: dict[str, Any],
    pipe: Connection,
    level: str,
    is_json: bool,
    kind: type[CellGateway] = CellGateway,
) -> None:
    """Be one of a cell's gateways."""
    configure(level, json=is_json)
    os.setsid()  # After Ctrl-C it must outlast the drain.
    end_with_parent()
    try:
        kind(kind.settings_class(**settings), pipe).run()
    except HetertrainError as error:
        get_logger(node=settings["node"]).error("gateway_failed", error=str(error))
        raise SystemExit(error.exit_code) from error
