"""What does an update cost one aggregator process: a sparse or a dense one of a large model, and a
signed one of a small model?

Meanwhile it cuts a version a second, broadcasts it and writes checkpoints, as it always does.
"""

from __future__ import annotations

import time
from functools import partial
from statistics import median

import numpy as np

from hetertrain_bench.harness import Bench, Results, seconds_of
from hetertrain_bench.scale.load import Nodes, bear
from hetertrain_bench.scale.small_updates import measure_small
from hetertrain_bench.sizes import RESNET18_PARAMETERS
from hetertrain_core.aggregation.pacing.period import UPDATES_PER_SECOND

NUM_NODES = 128
"""Of each of the load's processes."""
NO_VERSIONS = "1pct_no_versions"
"""What an update costs by itself. Its share of a version's cost depends on the rate."""
UPDATES = {
    "1pct": Nodes(num_nodes=NUM_NODES),
    NO_VERSIONS: Nodes(num_nodes=NUM_NODES),
    "dense": Nodes(num_nodes=NUM_NODES, is_dense=True, in_flight=2),
}
SMALL_UPDATES = {"small": (None, 8000, 2000), "small_paced": (UPDATES_PER_SECOND, 500, 300)}
"""Updates a second at most, and after how many the measurement begins: in a whole and a quick run.
At a low rate, each update has a transaction and a sync of its own."""
COPIES = 15


def run(bench: Bench) -> Results:
    """Measure each kind of update with an aggregator of its own."""
    results: Results = {"model_mib": round(4 * RESNET18_PARAMETERS / (1 << 20), 1)}
    measures: list[Results] = []
    small: list[Results] = []

    def note(name: str, measure: Results, table: list[Results]) -> None:
        table.append({"updates": name, **measure})
        bench.on_progress((len(measures) + len(small)) / (len(UPDATES) + len(SMALL_UPDATES)))
        for figure in ("updates_per_second", "milliseconds_per_update"):
            results[f"{figure}_{name}"] = measure[figure]

    copy = results["milliseconds_per_memcpy"] = memcpy_milliseconds()
    for name, nodes in UPDATES.items():
        note(name, bear(bench, nodes, makes_versions=name != NO_VERSIONS), measures)
    for name in ("1pct", NO_VERSIONS):
        times = results[f"milliseconds_per_update_{name}"] / copy
        results[f"x_memcpy_per_update_{name}"] = round(times, 2)
    results["peak_memory_mib"] = max(each["peak_memory_mib"] for each in measures)
    for name, (per_second, whole, quick) in SMALL_UPDATES.items():
        note(name, measure_small(bench, bench.choose(whole, quick), per_second), small)
    return results | {"measures": measures, "small": small}


def memcpy_milliseconds() -> float:
    """Return the CPU time of copying the large model's float32 vector: the median."""
    source = np.ones(RESNET18_PARAMETERS, np.float32)
    copy = partial(np.copyto, source.copy(), source)
    return round(1e3 * median(seconds_of(copy, time.thread_time) for _ in range(COPIES)), 3)
