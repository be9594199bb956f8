"""Our side of ``bench models``: production's drivers in the simulator."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from typing import Any

from hetertrain_bench.pretrained.workload import VEHICLES, Point, Run, Workload, first_at
from hetertrain_core.protocol.model import Checkpoint
from hetertrain_lab.sim.simulator import SimulatedFleet, memory_directory

UNCOMPRESSED = {
    "compression": "off",
    "tier_rates": (1e11,),
    "vehicles": [VEHICLES | {"rate_bits_per_second": (1e11, 1e11), "latency_seconds": 0.015}],
}
"""Changes to the scenario: float32 messages, on links that deliver one in about a second, as they
do a compressed one. At the usual round trip, flow control alone would take 45 seconds."""
LATE_EVALUATION_SECONDS = 30.0
"""Once the target is reached, evaluations only serve the plot."""


def ours(
    workload: Workload,
    seed: int,
    *,
    target: float = math.inf,
    changes: Mapping[str, Any] | None = None,
    on_point: Callable[[Point], None] = lambda _point: None,
) -> Run:
    """Train for the workload's steps with a job's defaults, or with ``changes`` to the scenario."""
    curve: list[Point] = []

    class Fleet(SimulatedFleet):
        def _step(self, until: float) -> bool:
            # The scenario's own limit on steps would switch the default pacing off.
            return self.num_steps < workload.steps and super()._step(until)

        def _evaluate(self, checkpoint: Checkpoint) -> None:
            super()._evaluate(checkpoint)
            assert self._last is not None, "a task always has a result"
            usages = [vehicle.usage() for vehicle in self.vehicles]
            point = Point(
                seconds=self.clock.now,
                steps=self.num_steps,
                megabytes=sum(usage.bytes_up + usage.bytes_down for usage in usages) / 1e6,
                bytes_up=sum(usage.bytes_up for usage in usages),
                accuracy=self._last.metrics.get("accuracy", math.nan),
            )
            curve.append(point)
            on_point(point)
            if first_at(curve, target) is not None:
                self._evaluate_at = self.clock.now + LATE_EVALUATION_SECONDS

        def _evaluate_last(self) -> None:
            self._evaluate(self._newest)

        def final_model(self) -> Checkpoint:
            self.run()
            # A job releases the model as it was rounded for its evaluation on nodes.
            return self.cloud.driver.cell.downlink.broadcaster.on_grid(self._newest)

    with memory_directory() as directory:
        model = Fleet(workload.scenario(changes), seed, directory, is_checked=False).final_model()
    return Run(curve=curve, final_accuracy=workload.final_accuracy(model, seed))
