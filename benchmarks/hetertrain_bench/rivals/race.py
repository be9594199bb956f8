"""One run of any side in real processes on loopback, each node behind a shaping proxy."""

from __future__ import annotations

import json
import os
import shutil
import socket
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import asdict
from pathlib import Path

import numpy as np

from hetertrain_bench.rivals.course import Course, Finish, Referee, Setting
from hetertrain_bench.rivals.runner import JOB, START_SECONDS_MAX, NodeArguments, ServerArguments
from hetertrain_core.base.config import PREFIX
from hetertrain_core.base.errors import HetertrainError
from hetertrain_core.transport.brokers.broker import EmbeddedBroker
from hetertrain_lab.demo.monitor import Monitor, await_condition
from hetertrain_lab.demo.proxy import ShapingProxy

HOST = "127.0.0.1"
SAMPLE_SECONDS, LOOK_SECONDS, STOP_SECONDS = 0.01, 0.2, 20.0
ENVIRONMENT = {
    "FLWR_TELEMETRY_ENABLED": "0",
    "FLWR_DISABLE_UPDATE_CHECK": "1",
    "FLWR_HOME": "flwr",
    "FL_LOG_LEVEL": "ERROR",  # FLARE's; it has no telemetry to turn off.
    "no_grpc_proxy": HOST,
    "OMP_NUM_THREADS": "1",
    "OPENBLAS_NUM_THREADS": "1",
}
_STARTING = threading.Lock()
"""Races that run side by side start one at a time, so that no two take the same free port."""


class Race:
    """One run; of its files, only the logs stay in ``directory``."""

    def __init__(self, course: Course, setting: Setting, seed: int, directory: Path) -> None:
        self._course, self._setting, self._seed, self._logs = course, setting, seed, directory
        self._initial = course.initial(seed)
        self._stack = ExitStack()
        self._processes: dict[str, subprocess.Popen[bytes]] = {}
        self._proxies: list[ShapingProxy] = []
        self._traffic: list[tuple[float, int]] = []
        """Monotonic seconds, and the bytes that had passed all proxies by then."""

    def flower(
        self, python: Path, seconds_max: float, await_start: Callable[[], None] = lambda: None
    ) -> Finish:
        """Run Flower.

        Args:
            python: the interpreter of its environment.
            seconds_max: when to give up.
            await_start: called when all nodes are ready; the clock starts when it returns.

        Raises:
            HetertrainError: a process ended or did not start.
        """
        with self._stack:
            self._start_peer(python, "Flower")
            return self._watch(seconds_max, await_start)

    def flare(self, python: Path, seconds_max: float) -> Finish:
        """Run FLARE's FedOpt recipe with the interpreter of its environment.

        Raises:
            HetertrainError: a process ended or did not start.
        """
        with self._stack:
            self._start_peer(python, "FLARE")
            return self._watch(seconds_max)

    def hetertrain(self, seconds_max: float) -> Finish:
        """Run Heter-Train.

        Raises:
            HetertrainError: a process ended or did not start.
        """
        num_nodes = len(self._course.nodes)
        with EmbeddedBroker(self._logs / "broker") as broker, self._stack:
            self._prepare(Path(sys.executable), "hetertrain_app")
            with _STARTING, Monitor(HOST, broker.port, JOB) as monitor:
                self._start_nodes(broker.port)
                self._await(lambda: len(monitor.nodes()) == num_nodes, "all agents")
            self._start_server(broker.port)
            return self._watch(seconds_max)

    def _start_peer(self, python: Path, name: str) -> None:
        self._prepare(python, f"{name.lower()}_app")
        # A copy, so that none of our other packages gets onto the peer's path.
        shutil.copytree(Path(__file__).parent, self._folder / "hetertrain_bench" / "rivals")
        self._environment["PYTHONPATH"] = str(self._folder.absolute())
        with _STARTING:
            with socket.create_server((HOST, 0)) as free:
                port = free.getsockname()[1]
            self._start_server(port)
            self._await(lambda: _listens(port), f"{name}'s server")
            self._start_nodes(port)
            self._await(lambda: all(p.bytes_up for p in self._proxies), f"{name}'s clients")

    def _prepare(self, python: Path, module: str) -> None:
        self._command = (str(python), "-m", f"{__package__}.{module}")
        inherited = {key: text for key, text in os.environ.items() if not key.startswith(PREFIX)}
        self._environment = inherited | ENVIRONMENT
        self._folder = Path(self._stack.enter_context(tempfile.TemporaryDirectory(dir=self._logs)))
        self._links = self._stack.enter_context(ExitStack())
        self._stack.callback(self._stop)
        np.save(self._folder / "initial.npy", self._initial)
        for index, (pixels, labels) in enumerate(self._course.shares(self._seed)):
            np.savez(self._folder / f"data-{index}.npz", pixels=pixels, labels=labels)

    def _start_server(self, port: int) -> None:
        order = ServerArguments(
            port=port,
            num_nodes=len(self._course.nodes),
            scheme=self._setting.scheme,
            options=self._setting.server_options,
        )
        self._start("server", "server", json.dumps(asdict(order)))

    def _start_nodes(self, port: int) -> None:
        setting, model_bytes = self._setting, self._initial.nbytes
        for index, node in enumerate(self._course.nodes):
            proxy = ShapingProxy(
                HOST, port, node.bits_per_second, round_trip_seconds=node.round_trip_seconds
            )
            self._proxies.append(self._links.enter_context(proxy))
            order = NodeArguments(
                index=index,
                port=proxy.port,
                seed=self._seed,
                learning_rate=setting.learning_rate,
                step_seconds=node.step_seconds,
                round_steps=setting.round_steps(node, model_bytes) if setting.is_peer else 0,
            )
            self._start(f"node-{index}", "node", json.dumps(asdict(order)))

    def _start(self, name: str, *arguments: object) -> None:
        with (self._folder / f"{name}.log").open("ab") as log:
            self._processes[name] = subprocess.Popen(  # noqa: S603  # our own modules
                (*self._command, *map(str, arguments)),
                cwd=self._folder,
                env=self._environment,
                stdin=subprocess.PIPE,
                stdout=log,
                stderr=log,
            )

    def _stop(self) -> None:
        deadline = time.monotonic() + STOP_SECONDS
        for process in self._processes.values():
            assert process.stdin is not None, "a runner ends when this pipe closes"
            process.stdin.close()
        for process in self._processes.values():
            try:
                process.wait(max(0.0, deadline - time.monotonic()))
            except subprocess.TimeoutExpired:
                process.kill()
                process.wait(STOP_SECONDS)
        for log in self._folder.glob("*.log"):
            log.rename(self._logs / log.name)

    def _check(self) -> None:
        for name, process in self._processes.items():
            if process.poll() is not None:
                raise HetertrainError(f"{name} ended during the race: see {self._logs}/{name}.log")

    def _await(self, condition: Callable[[], bool], what: str) -> None:
        def holds() -> bool:
            self._check()
            return condition()

        await_condition(holds, START_SECONDS_MAX, what)

    def _watch(self, seconds_max: float, await_start: Callable[[], None] = lambda: None) -> Finish:
        """Start the clock, and score models by when they were made, however late they are read."""
        folder, referee, ended = self._folder, Referee(self._course), threading.Event()
        self._stack.callback(ended.set)
        threading.Thread(target=self._count_bytes, args=(ended,), daemon=True).start()
        ready = [folder / f"ready-{index}" for index in range(len(self._proxies))]
        self._await(lambda: bool(self._traffic) and all(map(Path.exists, ready)), "the first model")
        await_start()
        began = now = time.monotonic()
        num_models = 0
        (folder / "go").touch()
        while now < began + seconds_max:
            time.sleep(LOOK_SECONDS)
            self._check()
            now = time.monotonic()
            for path in sorted(folder.glob("model-*.npy")):
                made_at = int(path.stem.removeprefix("model-")) / 1e9
                num_models += 1
                if referee.is_finish(np.load(path), made_at - began):
                    num_bytes = max(count for at, count in self._traffic if at <= made_at)
                    seconds, pace = made_at - began, self._pace(began, made_at)
                    slowdown = self._round_slowdown(seconds, num_models)
                    return Finish(seconds, num_bytes / 1e6, *pace, slowdown)
                path.unlink()
        return Finish()

    def _count_bytes(self, ended: threading.Event) -> None:
        while not ended.wait(SAMPLE_SECONDS):
            num_bytes = sum(proxy.bytes_up + proxy.bytes_down for proxy in self._proxies)
            self._traffic.append((time.monotonic(), num_bytes))

    def _round_slowdown(self, seconds: float, rounds: int) -> float | None:
        setting, nodes = self._setting, self._course.nodes
        if not setting.is_peer:
            return None
        return seconds / setting.planned_seconds(nodes, self._initial.nbytes, rounds)

    def _pace(self, began: float, ended: float) -> tuple[float, float]:
        """Return ``step_slowdown`` and ``training_share``."""
        taken = planned = 0.0
        for index, node in enumerate(self._course.nodes):
            path = self._folder / f"steps-{index}.jsonl"
            lines = path.read_text(encoding="utf-8").split("\n")[:-1] if path.exists() else []
            for start, stop, steps in map(json.loads, lines):
                if stop <= ended:
                    taken, planned = taken + stop - start, planned + steps * node.step_seconds
        return taken / planned, taken / (ended - began) / len(self._course.nodes)


def _listens(port: int) -> bool:
    with socket.socket() as probe:
        probe.settimeout(1.0)
        return probe.connect_ex((HOST, port)) == 0
