"""What does a small, signed update cost an aggregator, and where does the time go?

The aggregator is the production service in a process of its own, with one more thread that reports
the CPU clocks of the others. Its time includes heartbeats, versions, history and broadcasts. The
broker is the embedded one, so TLS is not included.
"""

from __future__ import annotations

import multiprocessing
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from datetime import timedelta
from multiprocessing.connection import Connection
from pathlib import Path

import numpy as np

import hetertrain
from hetertrain_bench.harness import STOP_SECONDS, Bench, Results
from hetertrain_bench.scale.load import CUT_SECONDS, JOB, NUM_PROCESSES, Nodes, loading
from hetertrain_bench.usage import memory_mib
from hetertrain_cloud.aggregator.service import AggregatorService, AggregatorSettings
from hetertrain_cloud.control.access.pki.authority import CERTIFICATE_FILE, Authority
from hetertrain_core.base.errors import HetertrainError
from hetertrain_core.base.logging import configure
from hetertrain_core.codec.encoder import FLOOR_BYTES
from hetertrain_core.identity.security import load_or_make_key, utc_now
from hetertrain_core.identity.signing import CLOUD_SIGNER, Check, Sign
from hetertrain_core.link.service import end_with_parent
from hetertrain_core.transport.brokers.broker import EmbeddedBroker
from hetertrain_lab.demo.monitor import await_condition

SMALL = Nodes(num_nodes=128, num_parameters=10_000, budget_bytes=FLOOR_BYTES, in_flight=32)
"""Updates have the size that the default tolerance gives those of such a model."""
TIMES = 5
"""Memory is read after some updates, and after this many times as many."""
SECONDS_MAX = 600.0
THREADS = {"transport": "mqtt-", "disk": "disk "}
"""Parts of the CPU time, by how the names of their threads begin."""

_signature_seconds = {"signatures": 0.0}


def measure_small(bench: Bench, num_updates: int, per_second: float | None = None) -> Results:
    """Measure from the first ``num_updates`` to ``TIMES`` as many, which arrive at most at a rate;
    None: as fast as they are acknowledged.

    Raises:
        HetertrainError: the updates were not acknowledged in time, or a process ended.
    """
    directory = bench.new_directory()
    interval = NUM_PROCESSES / per_second if per_second else 0.0
    nodes = replace(SMALL, credentials=directory, interval_seconds=interval)
    _issue(directory, [name for index in range(NUM_PROCESSES) for name in nodes.names(index)])
    with ExitStack() as ends:
        broker = ends.enter_context(EmbeddedBroker(directory / "broker"))
        read = ends.enter_context(_metered(directory, broker.port))
        counter = ends.enter_context(loading(broker.port, nodes))

        def read_after(count: int) -> dict[str, float]:
            await_condition(lambda: counter.value >= count, SECONDS_MAX, f"update {count}")
            return read() | {"updates": counter.value, "at": time.monotonic()}

        early, late = read_after(num_updates), read_after(TIMES * num_updates)
    spent = {name: late[name] - early[name] for name in late}
    parts = {name: spent[name] for name in (*THREADS, "signatures")}
    parts = {"per_update": spent["all"], **parts, "rest": spent["all"] - sum(parts.values())}
    return {
        "updates_per_second": round(spent["updates"] / spent["at"], 1),
        **{f"milliseconds_{k}": round(1e3 * s / spent["updates"], 3) for k, s in parts.items()},
        "updates_early": early["updates"],
        "memory_mib_early": round(early["memory_mib"], 1),
        "updates_late": late["updates"],
        "memory_mib_late": round(late["memory_mib"], 1),
    }


def _issue(directory: Path, nodes: list[str]) -> None:
    """Write a key and a certificate for each node, and for the aggregator."""
    authority = Authority(directory, utc_now())
    for name, role in {CLOUD_SIGNER: None, **dict.fromkeys(nodes, "vehicle")}.items():
        key = load_or_make_key(directory / f"{name}.key").public_key()
        issued = authority.issue_node(name, role, key, utc_now(), timedelta(days=1))
        (directory / f"{name}.crt").write_text(issued.pem, encoding="ascii")


@contextmanager
def _metered(directory: Path, port: int) -> Iterator[Callable[[], dict[str, float]]]:
    """Run the aggregator for the time of a ``with`` block; yield what reads its CPU seconds by
    part, and its memory.
    """
    context = multiprocessing.get_context("forkserver")
    ours, theirs = context.Pipe()
    process = context.Process(target=run_aggregator, args=(directory, port, theirs), daemon=True)
    process.start()

    def read() -> dict[str, float]:
        ours.send_bytes(b"")
        if not ours.poll(STOP_SECONDS) or process.pid is None:
            raise HetertrainError("the aggregator ended while it was measured")
        return {"memory_mib": memory_mib(process.pid), **ours.recv()}

    try:
        yield read
    finally:
        process.terminate()
        process.join(STOP_SECONDS)


class _TimedSettings(AggregatorSettings):
    """Counts the CPU time of making and checking signatures."""

    def signer(self) -> Sign | None:
        sign = super().signer()
        return sign and _timed(sign)

    def verifier(self) -> Check | None:
        check = super().verifier()
        return check and _timed(check)


def _timed[**P, T](call: Callable[P, T]) -> Callable[P, T]:
    def timed(*arguments: P.args, **named: P.kwargs) -> T:
        began = time.thread_time()
        try:
            return call(*arguments, **named)
        finally:
            _signature_seconds["signatures"] += time.thread_time() - began

    return timed


def run_aggregator(directory: Path, port: int, pipe: Connection) -> None:
    """Aggregate until stopped, and answer each message on the pipe with the CPU seconds so far."""
    end_with_parent()
    configure("ERROR")
    initial = directory / "initial.safetensors"
    hetertrain.save_initial({"x": np.zeros(SMALL.num_parameters, np.float32)}, initial)
    settings = _TimedSettings(
        job=JOB,
        broker_port=port,
        state_directory=directory / "state",
        initial_model=initial,
        cut_fraction=1.0,
        cut_seconds=CUT_SECONDS,
        authority_file=str(directory / CERTIFICATE_FILE),
        tls_certificate_file=str(directory / f"{CLOUD_SIGNER}.crt"),
        tls_key_file=str(directory / f"{CLOUD_SIGNER}.key"),
    )
    threading.Thread(target=_answer, args=(pipe,), name="meter", daemon=True).start()
    AggregatorService(settings).run()


def _answer(pipe: Connection) -> None:
    while True:
        pipe.recv_bytes()
        threads = {part: _thread_seconds(prefix) for part, prefix in THREADS.items()}
        pipe.send({"all": time.process_time(), **threads, **_signature_seconds})


def _thread_seconds(prefix: str) -> float:
    idents = (each.ident for each in threading.enumerate() if each.name.startswith(prefix))
    return sum(time.clock_gettime(time.pthread_getcpuclockid(each)) for each in idents if each)
