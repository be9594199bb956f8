"""Does a large model get to all vehicles in time, and what memory does it cost them and the cloud?

A real aggregator and real agents, with loops that train next to nothing, over the embedded broker:
so the machine's time goes into moving the model.
"""

from __future__ import annotations

import multiprocessing
import time
from contextlib import ExitStack
from multiprocessing.synchronize import Event
from pathlib import Path

import numpy as np
import psutil

import hetertrain
from hetertrain_bench.harness import STOP_SECONDS, Bench, Results, running
from hetertrain_bench.usage import memory_mib
from hetertrain_core.base.errors import HetertrainError
from hetertrain_core.learning.layout import Array
from hetertrain_core.protocol import topics
from hetertrain_core.transport.brokers.broker import EmbeddedBroker
from hetertrain_lab.demo.monitor import Monitor, await_condition

JOB = "large"
NUM_ARRAYS = 5
PARAMETERS, PARAMETERS_QUICK = 75_000_000, 10_000_000
NUM_NODES = 3
SECONDS, SECONDS_QUICK = 120.0, 40.0
"""From the moment when all nodes have the first model."""
FIRST_SECONDS_MAX = 600.0
STEP_SECONDS = 0.2
POLL_SECONDS = 0.2


def run(bench: Bench) -> Results:
    """Train for a while; memory and bytes are in models."""
    size, directory = bench.choose(PARAMETERS, PARAMETERS_QUICK), bench.new_directory()
    initial = directory / "initial.safetensors"
    hetertrain.save_initial(_arrays(size), initial)
    context = multiprocessing.get_context("spawn")
    stopping = context.Event()
    with ExitStack() as ends:
        broker = ends.enter_context(EmbeddedBroker(directory / "broker"))
        settings = {"job": JOB, "broker_port": broker.port, "initial_model": initial}
        aggregator = ends.enter_context(running(directory, "aggregator", **settings))
        monitor = ends.enter_context(Monitor(broker.host, broker.port, JOB))
        loops = [
            context.Process(
                target=_train, args=(f"car-{i}", broker.port, directory, size, stopping)
            )
            for i in range(NUM_NODES)
        ]
        for loop in loops:
            loop.start()
            ends.callback(loop.kill)
            ends.callback(loop.join, STOP_SECONDS)
        ends.callback(stopping.set)

        def have_models() -> bool:
            return sum(state.version >= 0 for state in monitor.nodes().values()) == NUM_NODES

        first_seconds = await_condition(have_models, FIRST_SECONDS_MAX, "a node's first model")
        behind = _watch(monitor, bench)
        status = monitor.statuses()[topics.CLOUD_CELL]
        num_gone = (directory / "aggregator.log").read_text(encoding="utf-8").count("node_gone")
        agents_mib = max(memory_mib(_agent_of(loop.pid), "VmHWM") for loop in loops)
        aggregator_mib = memory_mib(aggregator, "VmHWM")
    model_mib = 4 * size / (1 << 20)
    return {
        "model_mib": round(model_mib, 1),
        "first_model_seconds": round(first_seconds, 1),
        "versions": status.version,
        "versions_behind_max": behind,
        "false_gone": num_gone,
        "downlink_x_model": round(status.downlink_bytes / (4 * size), 2),
        "agent_peak_x_model": round(agents_mib / model_mib, 2),
        "aggregator_peak_x_model": round(aggregator_mib / model_mib, 2),
    }


def _arrays(size: int) -> dict[str, Array]:
    return {f"layer{i}": np.zeros(size // NUM_ARRAYS, np.float32) for i in range(NUM_ARRAYS)}


def _train(node: str, port: int, directory: Path, size: int, stopping: Event) -> None:
    """Be a node whose steps cost next to nothing."""
    rng = np.random.default_rng(int(node.rpartition("-")[2]))
    with hetertrain.join(
        JOB,
        _arrays(size),
        agent_log=directory / f"{node}.log",
        node=node,
        tier="t4",
        broker_port=port,
        state_directory=directory / "state",
    ) as session:
        for checkpoint in session:
            for array in checkpoint.arrays.values():
                array[: 1 << 16] = rng.normal(0, 1e-2, 1 << 16)
            if stopping.wait(STEP_SECONDS):
                return
            session.publish(checkpoint.arrays, examples=100, steps=1)


def _agent_of(loop: int | None) -> int:
    for child in psutil.Process(loop).children():
        if "vehicle" in " ".join(child.cmdline()):
            return child.pid
    raise HetertrainError(f"the loop {loop} has no agent")


def _watch(monitor: Monitor, bench: Bench) -> int:
    """Return the most versions that a node was behind its aggregator."""
    seconds = bench.choose(SECONDS, SECONDS_QUICK)
    began, behind = time.monotonic(), 0
    while (elapsed := time.monotonic() - began) < seconds:
        bench.on_progress(elapsed / seconds)
        newest = monitor.statuses()[topics.CLOUD_CELL].version
        behind = max(behind, *(newest - state.version for state in monitor.nodes().values()))
        time.sleep(POLL_SECONDS)
    return behind
