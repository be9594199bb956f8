"""How much does a part take from many nodes? A real aggregator or gateway, a real broker and real
connections; only training is left out: two processes, each of many nodes, send updates that were
encoded before.

Counted are updates that were acknowledged to their node. Broker and load share the processors with
the part, so the rate is what this machine does in all; the part's own processor time for an update
says what it alone could do.
"""

from __future__ import annotations

import multiprocessing
import queue
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, replace
from multiprocessing.sharedctypes import Synchronized
from pathlib import Path

import numpy as np

import hetertrain
from hetertrain_bench.harness import Bench, running
from hetertrain_bench.sizes import BYTES_PER_KEPT, DENSITY, RESNET18_PARAMETERS
from hetertrain_bench.usage import cpu_seconds, memory_mib
from hetertrain_core import codec
from hetertrain_core.base.errors import HetertrainError
from hetertrain_core.base.logging import configure
from hetertrain_core.identity.security import Signer
from hetertrain_core.identity.signing import signed
from hetertrain_core.learning.tiers import TIERS
from hetertrain_core.link.service import end_with_parent
from hetertrain_core.link.uplink.uplink import HEARTBEAT_SECONDS, Uplink, UplinkReady
from hetertrain_core.protocol import topics
from hetertrain_core.protocol.frames import pack, unpack
from hetertrain_core.protocol.link_events import Outgoing
from hetertrain_core.protocol.messages import Begin, Missing, NodeState, Update, Verdict
from hetertrain_core.protocol.model import Model
from hetertrain_core.protocol.transfer import Sender
from hetertrain_core.transport import mqtt
from hetertrain_core.transport.brokers.broker import EmbeddedBroker
from hetertrain_lab.demo.monitor import await_condition

JOB = "load"
TIER = TIERS["t4"]
NUM_PROCESSES = 2
CUT_SECONDS, NEVER_SECONDS = 1.0, 3600.0
WARM_UP_SECONDS, MEASURED_SECONDS, QUICK_SECONDS = 6.0, 30.0, 10.0
START_SECONDS_MAX = 120.0
DELTA_SCALE = 1e-3
POLL_SECONDS = 0.02


@dataclass(frozen=True, slots=True, kw_only=True)
class Nodes:
    """What sends updates: one process's nodes."""

    num_nodes: int
    num_parameters: int = RESNET18_PARAMETERS
    is_dense: bool = False
    """Updates are dense float32; else 1 % of the values."""
    in_flight: int = 8
    """Transfers under way at a time."""
    cell: str = topics.CLOUD_CELL
    budget_bytes: int | None = None
    """The size of an update, in place of 1 % of the values."""
    interval_seconds: float = 0.0
    """The least time between two updates of one process."""
    credentials: Path | None = None
    """Has each node's ``NAME.key`` and ``NAME.crt``; None: updates are not signed."""

    def names(self, index: int) -> list[str]:
        """Name the nodes of the process with this index."""
        return [f"load-{index}-{number}" for number in range(self.num_nodes)]

    def payload(self) -> bytes:
        """Encode the update that all of them send."""
        delta = np.random.default_rng(1).standard_normal(self.num_parameters, np.float32)
        delta *= np.float32(DELTA_SCALE)
        if self.is_dense:
            return codec.encode(delta, None).payload
        budget = self.budget_bytes or int(DENSITY * self.num_parameters * BYTES_PER_KEPT)
        return codec.encode(delta, budget).payload


def bear(bench: Bench, nodes: Nodes, *, makes_versions: bool = True) -> dict[str, float]:
    """Load the part that nodes speak to, their gateway or the aggregator, and measure it.
    ``makes_versions``: one a second; else none while it is measured.

    Raises:
        HetertrainError: no update was acknowledged in time, or a process ended.
    """
    directory = bench.new_directory()
    with ExitStack() as ends:
        broker = ends.enter_context(EmbeddedBroker(directory / "broker"))
        settings = {"job": JOB, "broker_port": broker.port}
        rules = {"cut_fraction": 1.0, "cut_seconds": CUT_SECONDS}
        if not makes_versions:
            rules |= {"cut_seconds": NEVER_SECONDS, "sync_seconds": NEVER_SECONDS}
        initial = directory / "initial.safetensors"
        hetertrain.save_initial({"x": np.zeros(nodes.num_parameters, np.float32)}, initial)
        part = ends.enter_context(
            running(directory, "aggregator", initial_model=initial, **rules, **settings)
        )
        if nodes.cell != topics.CLOUD_CELL:
            part = ends.enter_context(running(directory, "gateway", node=nodes.cell, **settings))
        counter = ends.enter_context(loading(broker.port, nodes))
        time.sleep(WARM_UP_SECONDS)
        before = counter.value, cpu_seconds(part), time.monotonic()
        time.sleep(bench.choose(MEASURED_SECONDS, QUICK_SECONDS))
        after = counter.value, cpu_seconds(part), time.monotonic()
        peak_memory_mib = memory_mib(part, "VmHWM")
    updates, busy, seconds = (late - early for early, late in zip(before, after, strict=True))
    return {
        "num_parameters": nodes.num_parameters,
        "updates_per_second": round(updates / seconds, 2),
        "milliseconds_per_update": round(1e3 * busy / max(updates, 1), 3),
        "peak_memory_mib": round(peak_memory_mib, 1),
    }


@contextmanager
def loading(port: int, nodes: Nodes) -> Iterator[Synchronized[int]]:
    """Send updates for the time of a ``with`` block, which begins once the first is acknowledged;
    yield the count of acknowledged ones.

    Raises:
        HetertrainError: no update was acknowledged in time, or a process ended.
    """
    context = multiprocessing.get_context("forkserver")
    counter = context.Value("q", 0)
    loads = [
        context.Process(target=run_load, args=(port, nodes, index, counter), daemon=True)
        for index in range(NUM_PROCESSES)
    ]
    with ExitStack() as ends:
        for load in loads:
            load.start()
            ends.callback(load.join)
            ends.callback(load.kill)
        await_condition(lambda: counter.value, START_SECONDS_MAX, "an acknowledged update")
        yield counter
        if not all(load.is_alive() for load in loads):
            raise HetertrainError("a process of the load ended while it was measured")


def run_load(port: int, nodes: Nodes, index: int, counter: Synchronized[int]) -> None:
    """Be many nodes that send updates until this process is killed."""
    end_with_parent()
    configure("WARNING")
    Load(port, nodes, index, counter).run()


class Load:
    """Many nodes behind one connection; the first of them is a whole one and tells the others
    which version there is.
    """

    def __init__(self, port: int, nodes: Nodes, index: int, counter: Synchronized[int]) -> None:
        first, *self._others = nodes.names(index)
        state = NodeState(
            node=first, job=JOB, cell=nodes.cell, tier=TIER.name, role="vehicle", is_online=True
        )
        self._uplink = Uplink(state, TIER)
        self._nodes = nodes
        self._payload = nodes.payload()
        self._counter = counter
        self._model: Model | None = None
        self._idle = list(self._others)
        self._senders: dict[str, Sender] = {}
        self._seqs = {name: number << 32 for number, name in enumerate(self._others)}
        """Each node counts without gaps, as agents do; far apart, since a number is a token too."""
        self._heartbeat_at = self._send_at = 0.0
        folder = nodes.credentials
        self._signers = {
            name: Signer(folder / f"{name}.key", folder / f"{name}.crt").sign
            for name in self._others
            if folder is not None
        }
        self._events: queue.SimpleQueue[mqtt.Event] = queue.SimpleQueue()
        self._tokens: dict[int, str] = {}
        self._connection = mqtt.Connection(
            mqtt.Endpoint(host="127.0.0.1", port=port, client_id=f"load-{index}"),
            self._uplink.subscriptions + tuple(topics.inbox(name) for name in self._others),
            self._events.put,
        )

    def run(self) -> None:
        """Send updates until killed."""
        self._connection.start()
        while True:
            pause = self._send_at - time.monotonic()
            with suppress(queue.Empty):
                self._handle(self._events.get(timeout=pause if pause > 0 else POLL_SECONDS))
            now = time.monotonic()
            self._apply(self._uplink.tick(now))
            if now >= self._heartbeat_at and self._uplink.is_connected:
                self._heartbeat_at = now + HEARTBEAT_SECONDS
                self._beat()
            self._send(now)

    def _handle(self, event: mqtt.Event) -> None:
        now = time.monotonic()
        match event:
            case mqtt.Connected(packet_bytes_max):
                self._apply(self._uplink.connected(now, packet_bytes_max))
            case mqtt.Received(topic, frame) if topic in self._uplink.subscriptions:
                self._apply(self._uplink.received(topic, frame, now))
            case mqtt.Received(topic, frame):
                self._answered(topic.split("/")[-2], frame)
            case mqtt.Delivered(token):
                sender = self._senders.get(self._tokens.get(token, ""))
                if sender is not None:
                    sender.delivered(now)

    def _answered(self, node: str, frame: bytes) -> None:
        message = unpack(frame)
        sender = self._senders.get(node)
        if sender is None:
            return
        if isinstance(message, Missing):
            sender.missing(message)
        elif isinstance(message, Verdict) and message.seq == sender.seq:
            if message.outcome == "merged":
                with self._counter.get_lock():
                    self._counter.value += 1
            del self._senders[node]
            del self._tokens[sender.seq]
            self._idle.append(node)

    def _apply(self, ready: UplinkReady) -> None:
        self._connection.publish(ready.send)
        for event in ready.events:
            if isinstance(event, Model):
                self._model = event

    def _beat(self) -> None:
        mine = self._uplink.state
        states = (replace(mine, node=name) for name in self._others)
        self._connection.publish(
            tuple(
                Outgoing(topics.state(each.node, each.job, each.cell), pack(each))
                for each in states
            )
        )

    def _send(self, now: float) -> None:
        nodes = self._nodes
        while self._model and len(self._senders) < nodes.in_flight and now >= self._send_at:
            self._send_at = now + nodes.interval_seconds
            node = self._idle.pop(0)
            self._senders[node] = self._sender(node, self._model)
        for node, sender in self._senders.items():
            topic = topics.up(JOB, nodes.cell, TIER.name, node)
            sign = self._signers.get(node)
            for due in sender.due(now):
                message = signed(due, JOB, nodes.cell, sign) if isinstance(due, Begin) else due
                frame = Outgoing(topic, pack(message), token=sender.seq)
                self._connection.publish((frame,))

    def _sender(self, node: str, model: Model) -> Sender:
        seq = self._seqs[node] = self._seqs[node] + 1
        self._tokens[seq] = node
        update = Update(
            node=node,
            seq=seq,
            base_version=model.version,
            examples=100,
            steps=1,
            layout=model.config.layout,
            run_id=model.config.run_id,
            payload=self._payload,
        )
        content = pack(update)
        return Sender(
            node=node,
            seq=seq,
            content=content,
            chunk_bytes=TIER.chunk_bytes,
            window=TIER.window_chunks,
            airtime_seconds=TIER.seconds_for(len(content)),
        )
