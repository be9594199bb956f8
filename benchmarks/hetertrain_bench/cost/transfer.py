"""How much memory does a model's way over the wire take, beside the model itself?

An aggregator's and a node's end of the conversation, a process each, and a real broker between them
that takes no packet over 256 KiB. The model goes down whole, as to a node that is new. Memory is
the most that a process held above what it held before, the node's model not counted.
"""

from __future__ import annotations

import os
import queue
import time
from pathlib import Path

import numpy as np

from hetertrain_bench.harness import Bench, Results
from hetertrain_bench.usage import memory_mib
from hetertrain_core.base.errors import HetertrainError
from hetertrain_core.learning.policy import SYNC_PRESETS, WEIGHT_PRESETS, JobConfig
from hetertrain_core.learning.tiers import TIERS
from hetertrain_core.link.downlink.downlink import Downlink
from hetertrain_core.link.uplink.uplink import Uplink
from hetertrain_core.protocol import topics
from hetertrain_core.protocol.messages import NodeState
from hetertrain_core.protocol.model import Checkpoint, Model
from hetertrain_core.transport import mqtt
from hetertrain_core.transport.brokers.broker import EmbeddedBroker

JOB = "transfer"
TIER = TIERS["t4"]
PACKET_BYTES = 256 << 10
MODEL_MIB, QUICK_MODEL_MIB = 1024, 64
SECONDS_MAX = 600.0
MEBIBYTE = 1 << 20
CONFIG = JobConfig(
    layout="layout", policy=SYNC_PRESETS["sap"], weights=WEIGHT_PRESETS["sap"], statistics={}
)


def run(bench: Bench) -> Results:
    """Send one model."""
    model_mib = bench.choose(MODEL_MIB, QUICK_MODEL_MIB)
    with EmbeddedBroker(bench.new_directory(), packet_bytes=PACKET_BYTES) as broker:
        jobs = [(name, broker.port, model_mib) for name in ("aggregator", "node")]
        ends = {name: figures for name, *figures in bench.run_all(run_end, jobs)}
    (began, aggregator_mib), (arrived, node_mib) = ends["aggregator"], ends["node"]
    return {
        "model_mib": model_mib,
        "seconds": round(arrived - began, 2),
        "megabytes_per_second": round(model_mib * MEBIBYTE / (arrived - began) / 1e6, 1),
        "aggregator_extra_mib": round(aggregator_mib, 1),
        "node_extra_mib": round(node_mib - model_mib, 1),
    }


def run_end(name: str, port: int, model_mib: int) -> tuple[str, float, float]:
    """Be one end until the node has the model; return when the aggregator began or the node was
    done, and how much memory that took.
    """
    vector = np.empty(0, np.float32)
    if name == "aggregator":
        vector = np.random.default_rng(1).random(model_mib * MEBIBYTE // 4, np.float32)
    # Resets the peak to what is held now (proc(5)).
    Path("/proc/self/clear_refs").write_text("5", encoding="ascii")
    before = memory_mib(os.getpid(), "VmHWM")
    at = be_aggregator(port, vector) if name == "aggregator" else be_node(port)
    return name, at, memory_mib(os.getpid(), "VmHWM") - before


def be_aggregator(port: int, vector: np.ndarray) -> float:
    """Send the model until a node says that it has it; return the time of the beginning."""
    began = time.monotonic()
    downlink = Downlink(JOB, topics.CLOUD_CELL)
    link = Link("aggregator", port, downlink.subscriptions)
    checkpoint = Checkpoint(0, vector, np.empty(0, np.int64))
    ready = downlink.announce(Model(checkpoint, CONFIG), began)
    while not any(state.version == 0 for state in downlink.nodes.values()):
        link.publish(ready.send)
        match link.wait(ready.wake_at):
            case mqtt.Connected(packet_bytes_max):
                downlink.connected(packet_bytes_max)
            case mqtt.Received(topic, frame):
                link.publish(downlink.received(topic, frame, time.monotonic()).send)
        ready = downlink.tick(time.monotonic())
    link.stop()
    return began


def be_node(port: int) -> float:
    """Ask for the model, and say when it is there; its digest was checked by then."""
    state = NodeState(
        node="n0", job=JOB, cell=topics.CLOUD_CELL, tier=TIER.name, role="vehicle", is_online=True
    )
    uplink = Uplink(state, TIER)
    link = Link("n0", port, uplink.subscriptions)
    ready = uplink.tick(time.monotonic())
    while uplink.state.version != 0:
        link.publish(ready.send)
        match link.wait(ready.wake_at):
            case mqtt.Connected(packet_bytes_max):
                ready = uplink.connected(time.monotonic(), packet_bytes_max)
            case mqtt.Disconnected():
                ready = uplink.disconnected(time.monotonic())
            case mqtt.Received(topic, frame):
                ready = uplink.received(topic, frame, time.monotonic())
            case _:
                ready = uplink.tick(time.monotonic())
    arrived = time.monotonic()
    link.publish(uplink.beat(arrived).send)
    link.stop()
    return arrived


class Link(mqtt.Connection):
    """A connection whose events are waited for."""

    def __init__(self, client_id: str, port: int, subscriptions: tuple[str, ...]) -> None:
        self._events: queue.SimpleQueue[mqtt.Event] = queue.SimpleQueue()
        self._ends_at = time.monotonic() + SECONDS_MAX
        endpoint = mqtt.Endpoint(host="127.0.0.1", port=port, client_id=client_id)
        super().__init__(endpoint, subscriptions, self._events.put)
        self.start()

    def wait(self, until: float) -> mqtt.Event | None:
        """Return the next event; None: there is none before ``until``.

        Raises:
            HetertrainError: all takes too long.
        """
        now = time.monotonic()
        if now > self._ends_at:
            raise HetertrainError(f"the model did not arrive within {SECONDS_MAX:g} s")
        try:
            return self._events.get(timeout=max(0.0, until - now))
        except queue.Empty:
            return None
