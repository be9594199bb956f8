"""What does an agent cost a vehicle that has nothing to do? Its memory, its processor time, and how
soon after its start it is there. And what does it cost to hand a model to the trainer and back?

A real ``hetertrain vehicle`` process is started against the embedded broker, with a job that has no
aggregator. Figures are of the agent's own process: the trainer, with torch, is another. A round
trip is an order of no steps with a start, and its report, to and from a real trainer process.
"""

from __future__ import annotations

import multiprocessing
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from statistics import median

import numpy as np
from torch import nn

from hetertrain._task import Node
from hetertrain_bench.cost.codec import RESNET18_PARAMETERS
from hetertrain_bench.harness import Bench, Results, running, seconds_of
from hetertrain_bench.usage import cpu_seconds, memory_mib
from hetertrain_core.base.errors import HetertrainError
from hetertrain_core.protocol.messages import TrainCommand
from hetertrain_core.transport.brokers.broker import EmbeddedBroker
from hetertrain_core.transport.pipes.pipe import AgentEnd, TrainerReady
from hetertrain_core.transport.pipes.shared_memory import new_memory
from hetertrain_lab.demo.monitor import Monitor, await_condition
from hetertrain_lab.digits import DigitsTask
from hetertrain_lab.driving import Batch
from hetertrain_vehicle.settings import VehicleSettings
from hetertrain_vehicle.trainer.process.trainer_process import TrainerProcess

JOB = "idle"
TASK = f"{__name__}:VectorTask"
STARTS, STARTS_QUICK = 5, 2
IDLE_SECONDS, IDLE_SECONDS_QUICK = 30.0, 8.0
SETTLE_SECONDS = 12.0
"""The trainer has loaded torch by then."""
START_SECONDS_MAX = 60.0
ROUND_TRIPS = 15


class VectorTask(DigitsTask):
    """A model as large as ResNet-18, that nobody trains."""

    def model(self, node: Node | None = None) -> nn.Module:
        """Build it."""
        del node
        return nn.Linear(RESNET18_PARAMETERS, 1, bias=False)

    def train_batches(self, node: Node) -> Iterator[Batch]:
        """Yield nothing."""
        del node
        return iter(())

    def examples(self, node: Node) -> int:
        """Count one."""
        del node
        return 1


def run(bench: Bench) -> Results:
    """Start agents one after the other; watch the last one."""
    directory = bench.new_directory()
    starts: list[float] = []
    num_starts = bench.choose(STARTS, STARTS_QUICK)
    idle_seconds = bench.choose(IDLE_SECONDS, IDLE_SECONDS_QUICK)
    with (
        EmbeddedBroker(directory / "broker") as broker,
        Monitor(broker.host, broker.port, JOB) as monitor,
    ):
        settings = {"job": JOB, "task": TASK, "broker_port": broker.port}
        while len(starts) < num_starts:
            node = f"car-{len(starts)}"
            with running(directory, "vehicle", node=node, **settings) as agent:
                starts.append(_await_heartbeat(monitor, node))
                bench.on_progress(len(starts) / (num_starts + 1))
                if len(starts) == num_starts:
                    time.sleep(SETTLE_SECONDS)
                    before = cpu_seconds(agent)
                    time.sleep(idle_seconds)
                    busy, rss_mib = cpu_seconds(agent) - before, memory_mib(agent)
    return {
        "start_seconds": round(median(starts), 2),
        "idle_rss_mib": round(rss_mib, 1),
        "idle_cpu_percent": round(100 * busy / idle_seconds, 2),
        **_time_vectors(directory),
    }


def _await_heartbeat(monitor: Monitor, node: str) -> float:
    return await_condition(lambda: node in monitor.nodes(), START_SECONDS_MAX, "a heartbeat")


def _time_vectors(directory: Path) -> Results:
    """Hand a model of ResNet-18's size to a trainer and back; compare that with copying it."""
    settings = VehicleSettings(job=JOB, node="car", task=TASK, state_directory=directory / "state")
    trainers = TrainerProcess(multiprocessing.get_context("spawn"), settings)
    pipe = AgentEnd(trainers.start())
    try:
        ready = pipe.receive()
        if not isinstance(ready, TrainerReady):
            raise HetertrainError(f"the trainer is not ready: {ready}")
        pipe.accept(ready)
        vector, other = np.ones(ready.size, np.float32), np.empty(ready.size, np.float32)
        shared = new_memory(ready.size)

        def round_trip() -> None:
            shared[:] = vector
            pipe.command(TrainCommand(steps=0, is_fresh=False, has_start=True), shared)
            pipe.receive()
            other[:] = shared[:]

        return {
            "vector_round_trip_ms": _median_ms(round_trip),
            "vector_memcpy_ms": _median_ms(lambda: np.copyto(other, vector)),
        }
    finally:
        pipe.close()
        trainers.stop()


def _median_ms(action: Callable[[], None]) -> float:
    return round(1e3 * median(seconds_of(action, time.perf_counter) for _ in range(ROUND_TRIPS)), 1)
