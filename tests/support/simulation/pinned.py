"""Short scenarios whose results are stored in ``tests/golden/simulations.json``.

They use only arithmetic that every processor rounds alike: the synthetic objective or
``ExactTask``, and groups of equal vehicles, because spreading a range over a group calls ``pow``.

After a deliberate change of behaviour, ``python -m tests.support.simulation.pinned`` stores the new
results. A changed ``model`` of a plain job usually means that a learning rule has changed: see
"Change a learning rule" in docs/contributing/changes.md.
"""

import json
from unittest import mock

from hetertrain_lab.sim.scenario import parse_scenario
from hetertrain_lab.sim.simulator import simulate
from hetertrain_lab.sim.world import World
from tests.support.paths import ROOT

FILE = ROOT / "tests" / "golden" / "simulations.json"
EXACT = {"task": "tests.support.tasks.exact:ExactTask"}


def cars(count: int, step: float = 0.05, rate: float = 5e6, **more) -> dict:
    group = {"count": count, "step_seconds": (step, step), "rate_bits_per_second": (rate, rate)}
    return group | more


def trips(minutes: float) -> dict:
    return {"minutes_a_day": minutes, "trips_a_day": 2}


BAD_LINK = {"loss": 0.02, "duplication": 0.02, "reordering": 0.05, "outage_share": 0.15}
CRASHES = {"crash_seconds": 12, "restart_seconds": (0.5, 2), "disk_seconds": (0.01, 0.2)}

SCENARIOS = {
    "continuous": {
        "seconds": 30,
        "vehicles": [cars(2), cars(1, 0.2, 64e3), cars(1, 0.1, latency_seconds=0.5)],
        "learning": EXACT,
    },
    "plateau": {"seconds": 400, "vehicles": [cars(2, 0.1)], "learning": EXACT},
    "slow steps and an attacker": {
        "seconds": 200,
        "sync": {"evaluate_on_nodes": True},
        "vehicles": [cars(3, 1.0, latency_seconds=0.5), cars(1, 3.0)],
        "learning": {"attackers": 0.25, "attack_factor": -20},
    },
    "turns": {
        "days": 3,
        "vehicles": [cars(12, 1.0, latency_seconds=0.5, schedule=trips(3))],
        "learning": EXACT,
    },
    "turns through gateways": {
        "days": 1,
        "heartbeat_seconds": 120,
        "vehicles": [cars(5, 1.0, schedule=trips(10))],
        "gateways": {"count": 1},
        "learning": {"arrives": True, "drift": 0.5},
    },
    "gateways": {
        "seconds": 30,
        "follow_link": True,
        "sync": {"evaluate_on_nodes": True},
        "vehicles": [cars(3, roam_seconds=15), cars(2, 0.2, 200e3)],
        "gateways": {"count": 2, "latency_seconds": 0.2},
    },
    "a gateway without its cloud": {
        "seconds": 50,
        "vehicles": [cars(3, 0.1)],
        "gateways": {
            "count": 1,
            "forward": "encoded",
            "uplink_outage_share": 0.5,
            "uplink_outage_seconds": (10, 15),
            "local_after_seconds": 3,
        },
    },
    "crashes": {
        "seconds": 45,
        "vehicles": [cars(4, 0.1, disk_loss=0.2, **CRASHES, **BAD_LINK)],
        "gateways": {"count": 1, **CRASHES},
        "cloud": CRASHES,
        "broker": {"crash_seconds": 30, "restart_seconds": (0.5, 2)},
        "learning": EXACT,
    },
    "a large model": {
        "seconds": 30,
        "vehicles": [
            cars(1, 1.0, 20e6),
            cars(1, 1.0, 1e6, outage_share=0.3, outage_seconds=(3, 6)),
        ],
        "learning": {"parameters": 1_200_000},
    },
    "fedavg": {"seconds": 10, "policy": "fedavg", "vehicles": [cars(2), cars(1, 0.1)]},
    "ssp": {"seconds": 5, "policy": "ssp", "vehicles": [cars(2), cars(1, 0.3)]},
    "a private job with long turns": {
        "seconds": 300,
        "privacy": {"epsilon": 8, "reports": 3, "batch_min": 4},
        "vehicles": [cars(12, 0.2)],
    },
    "a private job": {
        "seconds": 300,
        "privacy": {"epsilon": 8, "reports": 3, "batch_min": 4, "defaults": 1},
        "vehicles": [cars(12, 0.2)],
        "gateways": {"count": 1},
        "cloud": {"crash_seconds": 20},
    },
}


def run(name: str, **options) -> dict:
    """Simulate a scenario, and return what is stored of it. ``options`` go to ``simulate``."""
    plain = {"name": name} | SCENARIOS[name]
    with mock.patch.object(World, "watches_frames", True):  # Otherwise no event is digested.
        result = simulate(parse_scenario(plain), 1, is_checked=False, **options)
    counts = {"versions": result.versions, "steps": result.steps, "frames": result.frames}
    return counts | {"model": result.model_digest, "events": result.event_digest}


if __name__ == "__main__":
    FILE.write_text(json.dumps({name: run(name) for name in SCENARIOS}, indent=2) + "\n")
