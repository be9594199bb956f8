"""What does a gateway save its cell of 500 vehicles on the way to the cloud, and what does it take?

The saving is measured in virtual time: the same vehicles learn digits without a gateway and behind
one, in each form of its partials, for as long; counted are the bytes of updates that reach the
cloud, and compared is what accuracy they came to. Partials that are encoded go over a slow link.

Rate and memory are a real gateway's, between a real aggregator and a load of 500 nodes.

``offline`` then measures learning behind gateways that rarely reach the cloud, ``idle_gateway`` the
traffic of a real gateway without work, and ``shard_rights`` how long a shard loads access rights.
"""

from __future__ import annotations

import tempfile
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

from hetertrain._task import Node
from hetertrain_bench.cost.codec import RESNET18_PARAMETERS
from hetertrain_bench.harness import Bench, Results, Target, missed
from hetertrain_bench.scale import offline
from hetertrain_bench.scale.idle_gateway import measure_idle_gateway
from hetertrain_bench.scale.load import NUM_PROCESSES, Nodes, bear
from hetertrain_bench.scale.shard_rights import measure_shard_rights
from hetertrain_lab.digits import SmallDigitsTask
from hetertrain_lab.driving import Batch
from hetertrain_lab.sim.scenario import parse_scenario
from hetertrain_lab.sim.simulator import SimulatedFleet

NUM_VEHICLES, NUM_VEHICLES_QUICK = 500, 60
SECONDS, SECONDS_QUICK = 90.0, 15.0
SEED = 1
SEEDS = offline.SEEDS
TARGETS = {"megabytes_per_month": Target(at_most=30), "reload_ratio": Target(at_most=10)}
NUM_PARAMETERS = 1_000_000
"""Of the model that messages count as, and that the real gateway merges."""
FINAL_EVALUATIONS = 3
STEP_SECONDS = 0.3
"""All vehicles have this speed. Only a cohort of 64 trains at a time, and the cloud and a gateway
begin with different ones. Unequal speeds would therefore give each way another period."""
WAYS: dict[str, dict[str, Any]] = {
    "direct": {"count": 0},
    "exact": {"count": 1, "rate_bits_per_second": (5e8, 5e8)},
    "encoded": {"count": 1, "rate_bits_per_second": (5e7, 5e7), "forward": "encoded"},
}
"""How updates reach the cloud: through which gateways."""


class PairedDigitsTask(SmallDigitsTask):
    """Two vehicles have the same images, because there are not enough for 500 shares.

    The two are half a fleet apart. A first cohort has runs of neighbours if they connect directly,
    and would otherwise hold far fewer distinct images than one behind a gateway.
    """

    def train_batches(self, node: Node) -> Iterator[Batch]:
        """Yield the pair's images."""
        return super().train_batches(_paired(node))

    def examples(self, node: Node) -> int:
        """Count the pair's images."""
        return super().examples(_paired(node))


def _paired(node: Node) -> Node:
    index, pairs = int(node.labels["index"]), -(-int(node.labels["of"]) // 2)
    return replace(node, labels=dict(node.labels) | {"index": str(index % pairs), "of": str(pairs)})


def run(bench: Bench) -> Results:
    """Measure all parts, one after the other."""
    learning = offline.measure_offline_learning(bench.part(0, 0.5))
    savings = _measure_savings(bench.part(0.5, 0.6))
    rights = measure_shard_rights(bench.part(0.6, 0.65))
    idle = measure_idle_gateway(bench.part(0.65, 1))
    # A quick run's window and fleet are too small for these targets.
    learning["failures"] += missed(rights | idle, bench.choose(TARGETS, {}), "real processes")
    return savings | learning | {"idle_gateway": [idle], "shard_rights": [rights]}


def _measure_savings(bench: Bench) -> Results:
    """Simulate each way, then load a real gateway."""
    num_vehicles = bench.choose(NUM_VEHICLES, NUM_VEHICLES_QUICK)
    seconds = bench.choose(SECONDS, SECONDS_QUICK)
    found = bench.run_jobs(simulate_way, [(way,) for way in WAYS], num_vehicles, seconds)
    savings = dict(zip(WAYS, found.values(), strict=True))
    direct = savings["direct"]
    results: Results = {}
    for way in ("exact", "encoded"):
        bytes_saved = direct["uplink_bytes"] / savings[way]["uplink_bytes"]
        points_lost = 100 * (direct["accuracy"] - savings[way]["accuracy"])
        results[f"uplink_reduction_{way}"] = round(bytes_saved, 2)
        results[f"accuracy_loss_points_{way}"] = round(points_lost, 2)
    loads = []
    per_process = num_vehicles // NUM_PROCESSES
    for size in bench.choose((NUM_PARAMETERS, RESNET18_PARAMETERS), (NUM_PARAMETERS,)):
        nodes = Nodes(num_nodes=per_process, num_parameters=size, in_flight=16, cell="edge-1")
        loads.append(bear(bench, nodes))
    return results | {
        "uplink_reduction": results["uplink_reduction_encoded"],
        "updates_per_second": loads[0]["updates_per_second"],
        "peak_memory_mib": loads[0]["peak_memory_mib"],
        "savings": [savings[way] for way in WAYS],
        "loads": loads,
    }


def simulate_way(way: str, num_vehicles: int, seconds: float) -> dict[str, Any]:
    """Train in virtual time; bytes are of updates as they reached the cloud, as if each model were
    of ``NUM_PARAMETERS``.
    """
    scenario = parse_scenario(
        {
            "name": "cell",
            "seconds": seconds,
            "installed": True,
            "heartbeat_seconds": 5.0,
            "message_bytes": 4 * NUM_PARAMETERS,
            "vehicles": [
                {
                    "count": num_vehicles,
                    "step_seconds": (STEP_SECONDS, STEP_SECONDS),
                    "rate_bits_per_second": (1e6, 5e7),
                }
            ],
            "gateways": WAYS[way],
            "learning": {
                "task": f"{__name__}:{PairedDigitsTask.__name__}",
                "labels": {"alpha": "0.3"},
                "learning_rate": 0.3,
            },
        }
    )
    with tempfile.TemporaryDirectory(prefix="hetertrain-edge-") as directory:
        fleet = SimulatedFleet(scenario, SEED, Path(directory), is_checked=False)
        result = fleet.run()
        traffic = fleet.cloud.driver.cell.downlink.traffic
    return {
        "way": way,
        "uplink_bytes": round(traffic.uplink_bytes * NUM_PARAMETERS / fleet.layout.size),
        "updates": result.updates,
        "versions": result.versions,
        "accuracy": result.final(FINAL_EVALUATIONS),
    }
