"""The broker keeps nothing for a car in a tunnel, so its aggregator brings it up to date."""

import pytest

from hetertrain_lab.sim.scenario import parse_scenario
from hetertrain_lab.sim.simulator import SimulatedFleet


def drive(directory, parameters, step, rate, tunnel):
    """Send one of three cars, with a round trip of a second, through a tunnel. Return its downloads
    as a share of another car's, which are what a session would have queued, and its final lag.
    """
    enters_at = max(12, 30 * step)
    leaves_at = enters_at + tunnel
    cars = {"step_seconds": (step, step), "rate_bits_per_second": (rate, rate)}
    plain = {
        "name": "tunnel",
        "pacing": "fixed",
        "installed": True,
        "seconds": leaves_at + enters_at,
        "evaluation_seconds": 1000,
        "vehicles": [cars | {"count": 3, "latency_seconds": 0.5}],
        "learning": {"parameters": parameters},
    }
    fleet = SimulatedFleet(parse_scenario(plain), 1, directory, is_checked=False)
    car, other, _ = fleet.vehicles
    before = {}

    def enter():
        before.update({each: each.links[0].bytes_down for each in (car, other)})
        car.links[0].disconnect("tunnel")

    fleet.clock.at(enters_at, enter)
    fleet.clock.at(leaves_at, car.connect)
    fleet.run()
    ours, theirs = (each.links[0].bytes_down - before[each] for each in (car, other))
    return ours / theirs, other.driver.uplink.model.version - car.driver.uplink.model.version


@pytest.mark.parametrize(
    ("parameters", "step", "rate", "tunnel"),
    [
        (20_000, 0.05, 5e6, 6),
        (20_000, 1.0, 5e6, 120),
        pytest.param(20_000, 0.05, 5e6, 20, marks=pytest.mark.slow),
        pytest.param(60_000, 1.0, 64e3, 40, marks=pytest.mark.slow),
        pytest.param(300_000, 1.0, 512e3, 25, marks=pytest.mark.slow),
    ],
)
def test_a_car_catches_up_after_a_tunnel_and_pays_at_most_a_tenth_more(
    tmp_path, parameters, step, rate, tunnel
):
    share, lag = drive(tmp_path, parameters, step, rate, tunnel)

    assert share <= 1.1
    assert lag <= 0
