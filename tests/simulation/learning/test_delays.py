"""Training converges at any delay, whatever causes it, and each node's work counts once."""

from __future__ import annotations

import random
from pathlib import Path
from typing import Any

import pytest

from hetertrain_bench.learning.stability.run import LEAST_SQUARES, Case, run_one
from hetertrain_cloud.store.new_version import NewVersion
from hetertrain_core.link.downlink.downlink import Downlink
from hetertrain_core.protocol.messages import Receipt
from hetertrain_lab.least_squares import NOISE
from hetertrain_lab.sim.scenario import Scenario, parse_scenario
from hetertrain_lab.sim.simulator import SimulatedFleet, simulate

CONVERGED = 2 * NOISE**2
"""No model has less than half of this error; the untrained one has 400 times as much."""


def far(nodes: int = 4, gateways: int = 0, trip: float = 1.4, **changes: Any) -> Scenario:
    """Least squares without rests, which would hide an oscillation."""
    usual = {"pacing": "fixed", "seconds": 40}
    return Case(LEAST_SQUARES, nodes, False, gateways, trip).scenario(usual | changes)


def changed(scenario: Scenario, **groups: dict[str, Any]) -> Scenario:
    plain = scenario.model_dump(exclude_unset=True)
    for name, changes in groups.items():
        is_list = name == "vehicles"
        plain[name] = [plain[name][0] | changes] if is_list else plain.get(name, {}) | changes
    return parse_scenario(plain)


def assert_converges(scenario: Scenario, seed: int = 1) -> None:
    found = run_one(scenario, seed)
    assert found.final < CONVERGED
    assert found.newest < 2 * CONVERGED
    assert found.worst < found.first


@pytest.mark.parametrize(
    "seed",
    [
        0,
        pytest.param(1, marks=pytest.mark.slow),
        *(pytest.param(each, marks=pytest.mark.soak) for each in range(2, 12)),
    ],
)
def test_least_squares_converges_in_any_fleet_at_any_round_trip(seed: int) -> None:
    rng = random.Random(seed)
    nodes, trip = rng.choice((1, 2, 3, 4, 6)), 0.04 * 250 ** (rng.random() ** 0.5)
    is_mixed, gateways = nodes > 1 and rng.random() < 0.5, min(nodes, rng.choice((0, 0, 1, 2)))
    case = Case(LEAST_SQUARES, nodes, is_mixed, gateways, trip)
    assert_converges(case.scenario({"pacing": rng.choice(("fixed", "auto"))}), seed)


@pytest.mark.slow
@pytest.mark.parametrize(
    "scenario",
    [
        pytest.param(far(), id="round trip", marks=pytest.mark.soak),
        pytest.param(far(gateways=2), id="gateways"),
        pytest.param(far(trip=0.04, cloud={"disk_seconds": (1, 2)}), id="stalled cloud"),
        pytest.param(
            changed(far(trip=0.04, seconds=90), vehicles={"rate_bits_per_second": (8e3, 8e3)}),
            id="slow upload",
            marks=pytest.mark.soak,
        ),
        pytest.param(
            changed(far(gateways=1, seconds=120), vehicles={"loss": 0.05, "reordering": 0.2}),
            id="lost messages",
            marks=pytest.mark.soak,
        ),
        pytest.param(far(sync={"max_lag": 1}), id="refused updates"),
        pytest.param(far(sync={"pace_steps": 5}), id="pace in steps", marks=pytest.mark.soak),
    ],
)
def test_least_squares_converges_whatever_delays_it(scenario: Scenario) -> None:
    assert_converges(scenario)


@pytest.mark.slow
@pytest.mark.usefixtures("settles_soon")
def test_the_first_versions_do_not_overshoot(tmp_path: Path) -> None:
    """Each node solves the task in its first update, and they arrive one after the other."""
    plain = far(seconds=12, pace_seconds=4, sync={"cut_fraction": 0.25}).model_dump(
        exclude_unset=True
    )
    car = plain["vehicles"][0] | {"count": 1}
    cars = [car | {"latency_seconds": 0.1 + 0.6 * index} for index in range(4)]
    fleet = SimulatedFleet(parse_scenario(plain | {"vehicles": cars}), 1, tmp_path)
    errors: list[float] = []
    fleet.on_version = lambda version: errors.append(fleet.lesson.measure(version)["mse"])

    fleet.run()

    assert len(errors) > 4
    assert errors[:4] == sorted(errors[:4], reverse=True)
    assert max(errors[3:]) < errors[0] / 4


class Watched(SimulatedFleet):
    """Notes which version each update went into."""

    def __init__(self, scenario: Scenario, directory: Path) -> None:
        super().__init__(scenario, 1, directory, is_checked=False)
        self.merged_in: dict[tuple[str, int], int] = {}

    def version_made(self, new_version: NewVersion) -> None:
        version = new_version.model.version
        self.merged_in |= {(each.node, each.seq): version for each in new_version.contributions}
        super().version_made(new_version)


@pytest.mark.variations
@pytest.mark.parametrize("gateways", [0, 2])
def test_a_node_learns_which_version_holds_its_update(
    gateways: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    fleet, told = Watched(far(gateways=gateways, seconds=15), tmp_path), {}
    send = Downlink.send_receipt

    def note(downlink: Downlink, receipt: Receipt, now: float):
        told.setdefault((receipt.node, receipt.seq), receipt.version)
        return send(downlink, receipt, now)

    monkeypatch.setattr(Downlink, "send_receipt", note)
    fleet.run()

    assert len(fleet.merged_in) >= 8
    assert {key: told.get(key) for key in fleet.merged_in} == fleet.merged_in


@pytest.mark.parametrize("gateways", [0, 1])
def test_a_heartbeat_replaces_a_lost_receipt(
    gateways: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    send, lost = Downlink.send_receipt, set()

    def lose_first(downlink: Downlink, receipt: Receipt, now: float):
        if (receipt.node, receipt.seq) in lost:
            return send(downlink, receipt, now)
        lost.add((receipt.node, receipt.seq))
        return downlink.tick(now)

    monkeypatch.setattr(Downlink, "send_receipt", lose_first)

    # By patience alone there would be two.
    assert simulate(far(1, gateways, 0.2, seconds=20), 1, is_checked=False).updates > 6


@pytest.mark.slow
def test_vehicles_keep_their_pace_on_a_gateways_local_versions(tmp_path: Path) -> None:
    scenario = changed(far(2, 1, 0.04, seconds=30), gateways={"local_after_seconds": 1})
    fleet = SimulatedFleet(scenario, 1, tmp_path, is_checked=False)
    fleet.clock.at(3.0, lambda: fleet.gateways[0].lose_uplink(100))

    assert min(use.updates for use in fleet.run().vehicles.values()) > 15


@pytest.mark.slow
def test_no_version_waits_for_a_far_node() -> None:
    plain = far(3, trip=0.04, seconds=15).model_dump(exclude_unset=True)
    distant = plain["vehicles"][0] | {"count": 1, "latency_seconds": 4.0}
    scenario = parse_scenario(plain | {"vehicles": [*plain["vehicles"], distant]})

    assert simulate(scenario, 1, is_checked=False).versions >= 10


@pytest.mark.slow
@pytest.mark.usefixtures("settles_soon")
def test_momentum_is_exact_through_gateways_crashes_and_power_cuts() -> None:
    """The simulator repeats each version serially, and compares the bits."""
    cloud = {"crash_seconds": 8, "restart_seconds": (0.5, 1), "disk_seconds": (0.01, 0.1)}
    result = simulate(far(gateways=1, trip=0.3, cloud=cloud), 1)

    assert result.crashes > 2
    assert result.versions > 10
