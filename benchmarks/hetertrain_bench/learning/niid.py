"""Do our figures compare with those of others? A published table, repeated.

Ten clients learn Fashion-MNIST from uneven data (Dirichlet 0.5). In 50 rounds of ten local epochs
FedAvg reaches 88.09 ± 0.29 % (Flower's ``niid_bench``, after Li et al. 2022, arXiv 2102.02079),
where the best round counts. First our FedAvg repeats that; then SAP-SGD trains a fifth as much.
Both run in virtual time on vehicles like those of ``paper`` in the speed-up bench.
"""

from __future__ import annotations

from typing import Any

from hetertrain._task import Node
from hetertrain_bench.fashion import FashionRoundsTask
from hetertrain_bench.harness import Bench, Results
from hetertrain_bench.learning.schemes import FLEETS, SECONDS_MAX, SLOW_HEARTBEAT_SECONDS
from hetertrain_lab.sim.scenario import Scenario, parse_scenario, plan_vehicles
from hetertrain_lab.sim.simulator import simulate

NUM_CLIENTS = 10
ROUNDS = {"fedavg": 50, "sap": 10}
"""So many rounds' work."""
PUBLISHED_ACCURACY = 0.8809
SEED = 1
FINAL_EVALUATIONS = 10


def run(bench: Bench) -> Results:
    """Measure both; a row each."""
    jobs = [(policy, bench.choose(rounds, 1)) for policy, rounds in ROUNDS.items()]
    fedavg, sap = measures = list(bench.run_jobs(run_one, jobs).values())
    return {
        "published_accuracy_percent": 100 * PUBLISHED_ACCURACY,
        "fedavg_accuracy_percent": 100 * fedavg["best_accuracy"],
        "sap_accuracy_percent": 100 * sap["best_accuracy"],
        "sap_time_ratio": fedavg["seconds"] / sap["seconds"],
        "sap_bytes_ratio": fedavg["bytes_up"] / sap["bytes_up"],
        "measures": measures,
    }


def run_one(policy: str, rounds: int) -> dict[str, Any]:
    """Train one policy for so many rounds' work."""
    result = simulate(scenario_of(policy, rounds), SEED, is_checked=False)
    accuracies = [accuracy for _, accuracy in result.curve()]
    return {
        "policy": policy,
        "best_accuracy": max(accuracies),
        "final_accuracy": result.final(FINAL_EVALUATIONS),
        "seconds": result.seconds,
        "seconds_to_published": result.reached_at,
        "bytes_up": result.bytes_up,
        "bytes_down": result.bytes_down,
        "curve": result.curve(),
    }


def scenario_of(policy: str, rounds: int) -> Scenario:
    """Build the scenario of a policy. FedAvg's local step is a round, which takes each vehicle as
    long as its batches do.
    """
    fleet = FLEETS["paper"]
    shared = fleet | {
        "name": f"niid {policy}",
        "policy": policy,
        "seconds": SECONDS_MAX,
        "stops_at_target": False,
        "installed": True,
        "vehicles": [fleet["vehicles"][0] | {"count": NUM_CLIENTS}],
        "learning": {
            "task": "hetertrain_bench.fashion:FashionTask",
            "averages": True,
            "target": PUBLISHED_ACCURACY,
        },
    }
    sap = parse_scenario(shared)
    task = FashionRoundsTask()
    nodes: tuple[Node, ...] = sap.learning.nodes(NUM_CLIENTS, SEED)
    batches = [task.batches_a_round(node) for node in nodes]
    if policy == "sap":
        return sap.model_copy(update={"steps": rounds * sum(batches)})
    vehicles = [
        {
            "count": 1,
            "step_seconds": (count * plan.step_seconds,) * 2,
            "rate_bits_per_second": (plan.shape.rate_bits_per_second,) * 2,
        }
        for count, plan in zip(batches, plan_vehicles(sap, ""), strict=True)
    ]
    return parse_scenario(
        shared
        | {
            "steps": rounds * NUM_CLIENTS + 1,  # When the next round begins, the last one counts.
            "sync": {"pace_steps": 1, "cut_seconds": SECONDS_MAX},
            "heartbeat_seconds": SLOW_HEARTBEAT_SECONDS,
            "vehicles": vehicles,
            "learning": {
                "task": "hetertrain_bench.fashion:FashionRoundsTask",
                "target": PUBLISHED_ACCURACY,
            },
        }
    )
