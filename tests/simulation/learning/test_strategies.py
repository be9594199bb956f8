"""Strategies in a fleet: they take effect, and every version is what a serial repetition gives."""

from __future__ import annotations

from typing import Any

import pytest

from hetertrain_core.base.errors import SettingsError
from hetertrain_lab.sim.scenario import parse_scenario
from hetertrain_lab.sim.simulator import simulate

FLEET = {"name": "strategies", "seconds": 15, "vehicles": [{"count": 3}], "gateways": {"count": 1}}


@pytest.mark.slow
def test_a_server_optimiser_is_exact_through_gateways_and_crashes() -> None:
    cloud = {"crash_seconds": 8, "restart_seconds": (0.5, 1)}
    result = simulate(
        parse_scenario(FLEET | {"strategy": "fedyogi", "cloud": cloud, "seconds": 40}), 1
    )
    assert result.crashes
    assert result.versions > 10


@pytest.mark.slow
@pytest.mark.usefixtures("settles_soon")
def test_each_choice_takes_effect_behind_a_gateway() -> None:
    choices: list[dict[str, Any]] = [
        {},
        {"strategy": "fedavgm"},
        {"strategy": "fedprox"},
        {"strategy": "fedprox", "strategy_options": {"proximal_mu": 0.2}},
        {"compression": "on"},
        {"pace_seconds": 3},
    ]
    scenarios = (parse_scenario(FLEET | {"policy": "fedavg"} | each) for each in choices)
    digests = {simulate(each, 1, is_checked=False).model_digest for each in scenarios}
    assert len(digests) == len(choices)


def test_a_scenario_is_refused_as_a_job_would_be() -> None:
    with pytest.raises(SettingsError, match=r"auto.*\beta\b"):
        parse_scenario(FLEET | {"strategy_options": {"eta": 1}})
