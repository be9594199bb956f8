"""The computed demand of each connection, compared with the traffic of the product's own code."""

from __future__ import annotations

from pathlib import Path

import pytest

from hetertrain._cli.broker_check import demand
from hetertrain._cli.broker_check.demand import FleetLoad, demands
from hetertrain_cloud.aggregator import service as aggregator
from hetertrain_core.aggregation.pacing.period import TIMINGS, Period
from hetertrain_core.base.logging import silent_logger
from hetertrain_core.learning.policy import SyncPolicy
from hetertrain_core.learning.tiers import TIERS
from hetertrain_core.protocol.messages import NodeState
from hetertrain_core.releases.files.downloads import Downloads
from hetertrain_core.releases.files.file_server import FileServer
from hetertrain_edge.assembly import LOOK_SECONDS
from hetertrain_edge.service import GatewaySettings
from hetertrain_vehicle.settings import VehicleSettings
from tests.support.nodes.files import CONTENT, NAME, Wire, fetch, uplink
from tests.support.simulation.connections import measure


@pytest.mark.slow
@pytest.mark.variations
@pytest.mark.parametrize(
    ("fleet", "start", "end", "round_trip_seconds"),
    [
        (FleetLoad(vehicles=6, online=6, model_bytes=40_000), 5, 25, 0.04),
        (FleetLoad(vehicles=6, online=6, model_bytes=40_000, gateways=2), 5, 25, 0.04),
        (FleetLoad(vehicles=4, online=4, model_bytes=40_000, step_seconds=1), 100, 200, 1.0),
        (FleetLoad(vehicles=4, online=4, model_bytes=40_000, pace_seconds=5), 10, 50, 0.04),
        (FleetLoad(vehicles=3, online=3, model_bytes=200_000, tier=TIERS["t0"]), 10, 30, 0.04),
    ],
    ids=["direct", "gateways", "slow steps", "set pace", "full budgets"],
)
def test_the_computed_rates_cover_those_of_a_simulated_fleet(
    fleet: FleetLoad, start: float, end: float, round_trip_seconds: float
) -> None:
    measured, computed = measure(fleet, start, end, round_trip_seconds), demands(fleet)

    assert measured.keys() == computed.keys() - {"file server"}
    for kind, found in measured.items():
        pairs = [(found.receives, computed[kind].receives), (found.sends, computed[kind].sends)]
        # The simulator has no control plane that publishes.
        for rate, bound in pairs[: 1 if kind == "control plane" else 2]:
            # The fastest vehicle takes a quarter more steps than the one described.
            assert bound.messages / 5 < rate.messages < 1.25 * bound.messages, kind
            assert bound.bytes / 15 < rate.bytes < bound.bytes, kind


@pytest.mark.parametrize("step_seconds", [0.001, 0.1, 1, 30])
@pytest.mark.parametrize("model_bytes", [10_000, 45_000_000])
def test_the_period_is_the_one_on_which_an_aggregator_settles(
    step_seconds: float, model_bytes: int
) -> None:
    fleet = FleetLoad(vehicles=1, online=1, model_bytes=model_bytes, step_seconds=step_seconds)
    period = Period(TIMINGS, TIERS)
    names = {"node": "car", "job": "job", "cell": "cloud", "tier": "t2", "role": "vehicle"}
    state = NodeState(**names, is_online=True, active=1, awaits=-1, step_seconds=step_seconds)
    period.on_member(state)
    for _ in range(30):
        period.advance(SyncPolicy(), fleet.num_values, period.seconds)

    assert fleet.period_seconds == pytest.approx(period.seconds, rel=0.01)


def test_the_file_servers_rates_are_those_of_a_download(tmp_path: Path) -> None:
    (tmp_path / NAME).write_bytes(CONTENT)
    wire, downloads = Wire(), Downloads(tmp_path / "car", silent_logger())
    downloads.want([NAME])

    num_requests = fetch(downloads, uplink(tier="t1"), FileServer(tmp_path, wire.publish), wire)

    fleet = FleetLoad(vehicles=1, online=1, model_bytes=len(CONTENT), tier=TIERS["t1"])
    server, seconds = demands(fleet)["file server"], demand.DOWNLOAD_SECONDS
    assert wire.num_bytes == pytest.approx(server.sends.bytes * seconds, rel=0.1)
    assert num_requests == pytest.approx(server.receives.messages * seconds, rel=0.1)


def test_the_constants_of_other_packages_are_current() -> None:
    assert demand.AGGREGATOR_STATUS_SECONDS == aggregator.STATUS_SECONDS
    assert demand.GATEWAY_STATUS_SECONDS == LOOK_SECONDS
    assert VehicleSettings.model_fields["tier"].default == demand.VEHICLE_TIER
    assert GatewaySettings.model_fields["tier"].default == demand.GATEWAY_TIER
