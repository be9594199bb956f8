"""Connects a gateway to its shard, which sends a ``CellPresence`` and gets ``GatewayFigures``."""

from contextlib import suppress
from dataclasses import replace
from multiprocessing.connection import Connection
from typing import NamedTuple

from hetertrain_core.identity.check_in import GatewayFigures
from hetertrain_core.protocol import topics
from hetertrain_core.protocol.exchanges.cell_status import ReportWanted
from hetertrain_core.protocol.exchanges.shards import CellPresence
from hetertrain_core.protocol.frames import carries, pack, unpack_as
from hetertrain_core.protocol.link_events import Outgoing
from hetertrain_core.storage.inbox import Inbox
from hetertrain_core.transport import mqtt
from hetertrain_edge.driver import GatewayDriver
from hetertrain_edge.relay.cell_report import CellReport
from hetertrain_edge.relay.interface import Relay
from hetertrain_edge.shard_contract import CHECK_IN, DRAINING, EMPTY_FILE, OWES_NEWS


class ParentShard(NamedTuple):
    """The shard or depot that has started a gateway."""

    pipe: Connection
    is_depot: bool


def announcement(job: str, gateway: str, presence: CellPresence | None = None) -> Outgoing:
    """Return what tells vehicles a ``presence``; without one, the gateway's last will."""
    return Outgoing(topics.presence(job, gateway), pack(presence or CellPresence()), retain=True)


class ShardPresence(Relay):
    """Tells vehicles whether the gateway serves, and drains it when its shard does."""

    def __init__(self, driver: GatewayDriver, shard: ParentShard, report: CellReport) -> None:
        self._driver, self._report, (self._pipe, self._is_depot) = driver, report, shard
        self._job, self._node = driver.uplink.state.job, driver.uplink.state.node
        self._wanted = CellPresence()
        self._said: CellPresence | None = None
        self._is_south_up = self._is_called = False
        self._is_able = shard.is_depot  # Even without a version, it has assignments and files.
        self._began_empty = Inbox(driver.store).began_empty
        self._empty = driver.stores.directory / EMPTY_FILE
        self._empty.unlink(missing_ok=True)

    def handle_north(self, event: mqtt.Event, now: float) -> bool:
        if self._is_depot and self._job == topics.NO_JOB:
            is_call = isinstance(event, mqtt.Received) and carries(event.frame, ReportWanted)
            self._is_called |= is_call or isinstance(event, mqtt.Connected)
        return False

    def handle_south(self, event: mqtt.Event, now: float) -> bool:
        if isinstance(event, mqtt.Connected | mqtt.Disconnected):
            self._is_south_up, self._said = isinstance(event, mqtt.Connected), None
        return False

    def tick(self, now: float) -> None:
        driver = self._driver
        with suppress(OSError, EOFError):  # The shard has ended, and so will we.
            while self._pipe.poll():
                self._wanted = unpack_as(CellPresence, self._pipe.recv_bytes())
        driver.drain(self._wanted.is_draining, now)
        # With a version on its disk it serves through an outage; else it would strand vehicles.
        self._is_able |= driver.uplink.is_connected
        is_able = self._is_able or driver.machine is not None
        presence = replace(self._wanted, is_serving=is_able and not self._wanted.is_draining)
        if self._is_south_up and presence != self._said:
            self._said = presence
            driver.cell.link.publish((announcement(self._job, self._node, presence),))
        figures = GatewayFigures(
            job=self._job,
            is_up=self._is_south_up and is_able,
            sessions=len(driver.cell.downlink.nodes),
            backlog_updates=driver.backlog[0],
            backlog_bytes=driver.backlog[1],
        )
        said = DRAINING * presence.is_draining | CHECK_IN * self._is_called
        said |= OWES_NEWS * (self._is_depot and self._report.owes_news)
        self._is_called = False
        with suppress(OSError):  # The shard has ended.
            self._pipe.send_bytes(bytes([said]) + figures.model_dump_json().encode())

    def close(self, now: float) -> None:
        if self._said is None or not self._said.is_draining:
            self._driver.cell.link.publish((announcement(self._job, self._node),))
        # Without a version's configuration it has not read its store.
        is_known = self._driver.machine is not None or self._began_empty
        if is_known and not (
            self._driver.backlog[0] or (self._is_depot and self._report.owes_news)
        ):
            with suppress(OSError):  # Without this file, the shard assumes a backlog.
                self._empty.touch()
