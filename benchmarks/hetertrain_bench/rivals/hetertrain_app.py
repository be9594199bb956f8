"""Heter-Train's side: an aggregator, and loops that ``join`` it with default settings."""

from __future__ import annotations

import signal
import sys
from pathlib import Path
from typing import Any

import numpy as np

import hetertrain
from hetertrain_bench.rivals.learner import tensors
from hetertrain_bench.rivals.runner import (
    JOB,
    NodeArguments,
    PacedLearner,
    ServerArguments,
    hand_in,
    main,
)
from hetertrain_cloud.aggregator.service import AggregatorService, AggregatorSettings


class _WatchedAggregator(AggregatorService):
    """Hands each version to the referee."""

    def _work(self) -> bool:
        before, goes_on = self.version, super()._work()
        if self.version != before:
            hand_in(self._driver.newest[1].vector)
        return goes_on


def serve(order: ServerArguments) -> None:
    """Aggregate, through the broker at the order's port."""
    path = Path("initial.safetensors")
    hetertrain.save_initial(tensors(np.load("initial.npy")), path)
    chosen: dict[str, Any] = {"policy": order.scheme, **order.options}
    settings = AggregatorSettings(
        job=JOB,
        initial_model=path,
        broker_host="127.0.0.1",
        broker_port=order.port,
        state_directory=Path("state"),
        **chosen,
    )
    _WatchedAggregator(settings).run()


def train(order: NodeArguments) -> None:
    """Be one node."""
    signal.signal(signal.SIGTERM, lambda *_: sys.exit())  # The session then ends its agent.
    paced, weights = PacedLearner(order), np.load("initial.npy")
    arrays = tensors(weights)
    with hetertrain.join(
        JOB,
        arrays,
        node=f"node-{order.index}",
        broker_host="127.0.0.1",
        broker_port=order.port,
        state_directory="state",
        agent_log=f"agent-{order.index}.log",
    ) as session:
        for checkpoint in session:
            for name, array in arrays.items():
                array[:] = checkpoint.arrays[name]
            steps = paced.train(weights, checkpoint.steps, lambda: session.is_due)
            session.publish(arrays, examples=len(paced.learner.labels), steps=steps)


if __name__ == "__main__":
    main(serve, train)
