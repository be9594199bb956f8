"""A whole job waits for its aggregator and its cells' gateways, so they soon find a new broker."""

from __future__ import annotations

import pytest

from hetertrain_cloud.aggregator.service import AggregatorSettings
from hetertrain_core.link.service import BrokerSettings
from hetertrain_core.transport import mqtt
from hetertrain_core.transport.backoff import FAILED_SECONDS_MAX, PROMPT_SECONDS_MAX, Backoff
from hetertrain_edge.service import GatewaySettings
from hetertrain_edge.shard.gateway import ShardGatewaySettings


def backoff_of(settings: BrokerSettings) -> Backoff:
    return mqtt.Connection(settings.endpoint("name"), (), lambda _: None)._backoff


@pytest.mark.parametrize(
    "settings",
    [AggregatorSettings(job="j", task="a.b:C"), ShardGatewaySettings(job="j", node="cell-0")],
    ids=["aggregator", "cell"],
)
def test_the_data_centre_keeps_trying_through_an_outage(settings: BrokerSettings) -> None:
    backoff = backoff_of(settings)
    assert max(backoff.broke() for _ in range(20)) <= PROMPT_SECONDS_MAX


def test_nodes_in_the_field_and_connections_that_the_broker_ends_still_back_off() -> None:
    field = backoff_of(GatewaySettings(job="j", node="edge-1"))
    ended, refused = Backoff(is_prompt=True), Backoff(is_prompt=True)
    for _ in range(20):
        ended.accepted()
        ended.stands()
        refused.refused()
        waits = field.broke(), ended.broke(stood_seconds=0.1), refused.broke()
    assert min(waits) >= FAILED_SECONDS_MAX / 2
