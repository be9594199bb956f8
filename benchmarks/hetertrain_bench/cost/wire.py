"""What does learning cost on the wire? The same local steps with dense float32, and by tier.

In virtual time with real gradients: vehicles of equal speed, all on one tier, messages of
ResNet-50's size (headers count as they are). *Dense* is FedAvg with float32 both ways, what most
users run. ``fedavg`` in a tier differs from it by the codec alone; ``sap`` in everything. Bytes are
those of one node over the whole run, accuracy is the mean over its last evaluations.
"""

from __future__ import annotations

from typing import Any

from hetertrain_bench.harness import Bench, Results, medians
from hetertrain_core.learning.tiers import TIERS
from hetertrain_lab.sim.scenario import Scenario, parse_scenario
from hetertrain_lab.sim.simulator import simulate

TASK = "hetertrain_lab.digits:SmallDigitsTask"
NUM_VEHICLES = 8
STEP_SECONDS = 0.05
MESSAGE_BYTES = 102.2e6
LOCAL_STEPS = 20
LEARNING_RATE = 0.2
STEPS, QUICK_STEPS = 40_000, 8_000
TARGET = 0.92
FINAL_EVALUATIONS = 20
SEEDS = (21, 22, 23)
LOSS_MAX_POINTS = 0.3
"""What a way may lose to count for the headline."""
NEVER = float("inf")

DENSE = "dense"
POLICIES: dict[str, dict[str, Any]] = {
    DENSE: {"policy": "fedavg", "sync": {"pace_steps": LOCAL_STEPS}},
    "fedavg": {
        "policy": "fedavg",
        "sync": {"pace_steps": LOCAL_STEPS, "is_dense": False, "budget_seconds": 0.5},
    },
    "sap": {"policy": "sap", "sync": {"pace_steps": LOCAL_STEPS}},
}
WAYS = ((DENSE, "t4"), *((policy, tier) for policy in ("fedavg", "sap") for tier in TIERS))


def run(bench: Bench) -> Results:
    """Measure dense, and each policy in each tier. The headline is the way that saves most uplink
    without losing more than allowed; the most accurate one where all lose more.
    """
    steps, seeds = bench.choose(STEPS, QUICK_STEPS), bench.choose_seeds(SEEDS)
    runs = bench.run_cases(run_one, WAYS, seeds, steps)
    dense, *ways = (_medians(policy, tier, runs[policy, tier]) for policy, tier in WAYS)
    for way in (dense, *ways):
        way["uplink_ratio"] = round(dense["bytes_up"] / way["bytes_up"], 2)
        way["downlink_ratio"] = round(dense["bytes_down"] / way["bytes_down"], 2)
        way["loss_points"] = round(100 * (dense["final"] - way["final"]), 2)
    able = [way for way in ways if way["loss_points"] <= LOSS_MAX_POINTS]
    most_accurate = max(ways, key=lambda way: way["final"])
    best = max(able, key=lambda way: way["uplink_ratio"], default=most_accurate)
    return {
        "uplink_ratio": best["uplink_ratio"],
        "downlink_ratio": best["downlink_ratio"],
        "accuracy_loss_points": best["loss_points"],
        "measures": [dense, *ways],
    }


def run_one(policy: str, tier: str, seed: int, steps: int) -> dict[str, Any]:
    """Run one seed of one way."""
    result = simulate(scenario_of(policy, tier, steps), seed, is_checked=False)
    return {
        "way": (policy, tier),
        "bytes_up": result.bytes_up / NUM_VEHICLES,
        "bytes_down": result.bytes_down / NUM_VEHICLES,
        "seconds_to_target": result.reached_at or NEVER,
        "final": result.final(FINAL_EVALUATIONS),
    }


def _medians(policy: str, tier: str, runs: list[dict[str, Any]]) -> dict[str, Any]:
    figures = medians(runs, ("bytes_up", "bytes_down", "seconds_to_target", "final"))
    if figures["seconds_to_target"] == NEVER:
        figures["seconds_to_target"] = None
    return {"policy": policy, "tier": tier} | figures


def scenario_of(policy: str, tier: str, steps: int) -> Scenario:
    """Build the scenario of a policy in a tier."""
    rate = float(TIERS[tier].rate_bits_per_second)
    vehicles = {
        "count": NUM_VEHICLES,
        "step_seconds": (STEP_SECONDS, STEP_SECONDS),
        "rate_bits_per_second": (rate, rate),
    }
    learning = {
        "task": TASK,
        "labels": {"alpha": "1000"},
        "learning_rate": LEARNING_RATE,
        "averages": True,
        "target": TARGET,
    }
    return parse_scenario(
        POLICIES[policy]
        | {
            "name": f"{policy} {tier}",
            "seconds": 1e7,
            "steps": steps,
            "stops_at_target": False,
            "installed": True,
            "message_bytes": MESSAGE_BYTES,
            "tier_rates": (rate,),
            "vehicles": [vehicles],
            "learning": learning,
        }
    )
