"""A simulated depot: its broker, its gateways, and what its supervisor does for them."""

import shutil
from collections.abc import Callable
from dataclasses import replace
from multiprocessing.connection import Connection
from typing import cast

from hetertrain_core.identity.check_in import CellJob, Instructions
from hetertrain_core.protocol import topics
from hetertrain_core.protocol.exchanges.cell_status import HeldAssignments
from hetertrain_core.protocol.frames import unpack
from hetertrain_core.protocol.link_events import Outgoing
from hetertrain_core.protocol.messages import Assignment
from hetertrain_edge.relay.shard_presence import ParentShard
from hetertrain_edge.shard_contract import CHECK_IN, INSTRUCTIONS_FILE
from hetertrain_lab.sim.processes import JOB, GatewayProcess, between
from hetertrain_lab.sim.scenario import NodePlan
from hetertrain_lab.sim.stories.releases.checks import require
from hetertrain_lab.sim.stories.releases.cloud import JOB as RELEASED_JOB
from hetertrain_lab.sim.world import World


class Depot:
    """One machine with a gateway for vehicles without a job, and one for each of two jobs."""

    def __init__(
        self, fleet: World, plan: NodePlan, revoked: set[str], on_broker: Callable[[], None]
    ) -> None:
        """``plan`` is the training job's gateway. The control plane keeps ``revoked`` current, and
        ``on_broker`` is called when the depot's broker has started again.
        """
        self.fleet, self._plan, self._revoked, self._on_broker = fleet, plan, revoked, on_broker
        self.name = f"depot-of-{plan.name}"
        self.directory = fleet.directory / self.name
        self.broker = fleet.cell_brokers[plan.name] = fleet.new_broker()
        self.keeper, self.training, self.releasing = self.gateways = (
            DepotGateway(self, replace(plan, name=self.name), topics.NO_JOB),
            DepotGateway(self, plan, JOB),
            DepotGateway(self, replace(plan, name=f"{self.name}_{RELEASED_JOB}"), RELEASED_JOB),
        )
        self.confirmed: dict[str, int] = {}
        """By vehicle, the newest assignment that the depot has told the cloud it holds."""
        jobs = [CellJob(name=job, is_running=True, certificate=None) for job in (JOB, RELEASED_JOB)]
        told = Instructions(
            is_to_drain=False,
            jobs=jobs,
            broker_host="cloud",
            broker_port=1,
            broker_websocket_path=None,
            certificate="",
            rights=None,
        )
        self.directory.mkdir()
        (self.directory / INSTRUCTIONS_FILE).write_text(told.model_dump_json())

    @property
    def has_uplink(self) -> bool:
        """Whether the cloud can be reached."""
        return self.keeper.is_up and self.keeper.links[0].is_connected

    def poll(self) -> bool:
        """As the gateways' pipe: a depot never drains."""
        return False

    def send_bytes(self, said: bytes) -> None:
        """As the gateways' pipe: check in when one asks for it, and lock revoked vehicles out."""
        if said[0] & CHECK_IN and self.has_uplink:
            self.fleet.clock.at(self.fleet.clock.now, lambda: self.broker.refuse(self._revoked))

    def check_frame(self, item: Outgoing) -> None:
        """Check that the depot never offers an older assignment than it has confirmed."""
        match message := unpack(item.frame):
            case HeldAssignments():
                self.confirmed |= {node: n for node, n in message.numbers.items() if n}
            case Assignment() if item.retain:
                holds = message.number >= self.confirmed.get(message.node, 0)
                require(holds, "a depot keeps the orders that it has confirmed", message.node)

    def lose_power(self) -> None:
        """End the broker, which retains nothing, and all gateways."""
        for gateway in self.gateways:
            gateway.crash()
        seconds = between(self.fleet.rng, self._plan.troubles.restart_seconds)
        self.restart_broker(seconds)

    def restart_broker(self, seconds: float) -> None:
        """End the broker, and start it again after so long."""
        self.broker.restart(loses_sessions=True)
        self.broker.is_down = True

        def start() -> None:
            self.broker.is_down = False
            self._on_broker()

        self.fleet.clock.at(self.fleet.clock.now + seconds, start)


class DepotGateway(GatewayProcess):
    """One of a depot's gateways. They share its uplink, its disk and its broker."""

    def __init__(self, depot: Depot, plan: NodePlan, job: str) -> None:
        super().__init__(depot.fleet, plan)
        self.job, self._depot, self.cell_broker = job, depot, depot.broker
        self.directory = depot.directory / "gateways" / plan.name
        self.shard = ParentShard(cast("Connection", depot), is_depot=True)

    def build(self) -> None:
        """Recover the gateway, and let the depot watch what its keeper says."""
        super().build()
        for link in self.links if self is self._depot.keeper else ():
            link.on_publish = self._depot.check_frame

    def plan_uplink_outages(self) -> None:
        """Let one gateway plan them for all."""
        if self is self._depot.training:
            super().plan_uplink_outages()

    def lose_uplink(self, seconds: float) -> None:
        """Take the uplink from all gateways of the depot."""
        for gateway in self._depot.gateways:
            GatewayProcess.lose_uplink(gateway, seconds)

    def lose_disk(self) -> None:
        """Lose the gateway's folder, and with the keeper's also the depot's assignments."""
        super().lose_disk()
        if self is self._depot.keeper:
            shutil.rmtree(self._depot.directory / "orders", ignore_errors=True)
            self._depot.confirmed.clear()
