"""Disks that take seconds for a commit delay what must be durable, and nothing else."""

from __future__ import annotations

import pytest

from hetertrain_core.link.downlink.downlink import Downlink
from hetertrain_lab.sim.scenario import parse_scenario
from hetertrain_lab.sim.simulator import simulate

pytestmark = pytest.mark.slow

FLEET = {
    "name": "slow disks",
    "seconds": 120.0,
    "vehicles": [{"count": 4, "step_seconds": (0.05, 0.1)}],
    "gateways": {"count": 2},
}


@pytest.mark.parametrize("part", ["vehicles", "gateways", "cloud"])
@pytest.mark.parametrize(
    "disk_seconds", [pytest.param((2.0, 2.0), marks=pytest.mark.soak), (0.01, 30.0)]
)
def test_a_slow_disk_makes_no_living_node_count_as_gone_and_versions_go_on(
    monkeypatch: pytest.MonkeyPatch, part: str, disk_seconds: tuple[float, float]
) -> None:
    gone: list[tuple[str, str]] = []
    forget = Downlink._forget

    def record(self: Downlink, node: str, now: float) -> None:
        gone.append((self.cell, node))
        forget(self, node, now)

    monkeypatch.setattr(Downlink, "_forget", record)
    slow = {"disk_seconds": disk_seconds}
    plain = FLEET | {
        "vehicles": [FLEET["vehicles"][0] | (slow if part == "vehicles" else {})],
        "gateways": FLEET["gateways"] | (slow if part == "gateways" else {}),
        "cloud": slow if part == "cloud" else {},
    }
    result = simulate(parse_scenario(plain), 1)
    assert gone == []
    assert result.versions > 1
