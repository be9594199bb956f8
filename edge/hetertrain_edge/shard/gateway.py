"""The settings and the start of a shard's or depot's gateway, which is a child process."""

import os
from dataclasses import replace
from multiprocessing.connection import Connection
from typing import Any

from hetertrain_core.base.errors import HetertrainError
from hetertrain_core.base.logging import configure, get_logger
from hetertrain_core.identity.known_brokers import KnownBrokers
from hetertrain_core.link.service import end_with_parent
from hetertrain_core.protocol import topics
from hetertrain_core.protocol.messages import NodeState
from hetertrain_core.transport import mqtt
from hetertrain_core.transport.brokers.broker import EmbeddedBroker
from hetertrain_edge.relay.shard_presence import ParentShard
from hetertrain_edge.service import GatewayService, GatewaySettings


class ShardGatewaySettings(GatewaySettings):
    """An edge's settings, as its cell makes them."""

    is_depot: bool = False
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

    def configured_endpoint(self, client_id: str) -> mqtt.Endpoint:
        """Describe the cloud's broker. A depot's uplink is down for hours, so it retries slowly."""
        return replace(super().configured_endpoint(client_id), is_prompt=not self.is_depot)

    @property
    def has_own_broker(self) -> bool:
        """A shard always has."""
        return True


def run_shard_gateway(
    settings: dict[str, Any], pipe: Connection, level: str, is_json: bool
) -> None:
    """Be one of a cell's gateways."""
    configure(level, json=is_json)
    os.setsid()  # After Ctrl-C it must outlast the drain.
    end_with_parent()
    try:
        GatewayService(
            ShardGatewaySettings(**settings), shard=ParentShard(pipe, settings["is_depot"])
        ).run()
    except HetertrainError as error:
        get_logger(node=settings["node"]).error("gateway_failed", error=str(error))
        raise SystemExit(error.exit_code) from error
