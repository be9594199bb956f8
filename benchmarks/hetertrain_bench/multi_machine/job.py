"""Runs a broker, an aggregator and a site of three ranks, and kills a rank: ``job DIRECTORY``.

It must run in a network namespace, and prints its figures as JSON.
"""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import hetertrain
from hetertrain_bench.harness import STOP_SECONDS, running
from hetertrain_bench.multi_machine import JOB, depot
from hetertrain_bench.multi_machine.padding import calibrate
from hetertrain_bench.ranks import torchrun
from hetertrain_core.base.errors import SiteError
from hetertrain_core.transport.brokers.broker import EmbeddedBroker
from hetertrain_lab.demo.monitor import await_condition

WAIT_SECONDS = 180.0
VERSIONS = 1
"""How many versions the job makes before the kill, and after it."""

Line = dict[str, Any]


def measure(directory: Path) -> dict[str, Any]:
    """Return what the job made, and the time from the kill to the next published step.

    Raises:
        HetertrainError: the site ends, or makes no progress.
    """
    initial, output = directory / "initial.safetensors", directory / "site.jsonl"
    parts = depot.long_transformer()
    state, calibration = parts[0].state_dict(), json.dumps(calibrate(parts, [1]))
    hetertrain.save_initial({name: each.numpy() for name, each in state.items()}, initial)
    with ExitStack() as ends:
        broker = ends.enter_context(EmbeddedBroker(directory / "broker"))
        settings = {"job": JOB, "broker_port": broker.port, "initial_model": initial}
        ends.enter_context(running(directory, "aggregator", **settings))
        process = subprocess.Popen(  # noqa: S603  # ours
            torchrun(
                ["-m", depot.__name__, str(directory), str(broker.port), calibration], restarts=1
            ),
            stdout=ends.enter_context(output.open("w")),
            stderr=ends.enter_context((directory / "site.log").open("w")),
        )
        ends.callback(process.wait, STOP_SECONDS)
        ends.callback(process.terminate)

        def wait_for(what: str, is_it: Callable[[Line], bool]) -> Line:
            def lines() -> list[Line]:
                if process.poll() is not None:
                    raise SiteError(f"the site ended before {what}: see {directory / 'site.log'}")
                complete = output.read_text(encoding="utf-8").split("\n")[:-1]
                return [*filter(is_it, map(json.loads, complete))]

            await_condition(lambda: bool(lines()), WAIT_SECONDS, what)
            return lines()[0]

        first = wait_for("its first step", lambda _: True)
        before = wait_for("a version", lambda line: line["version"] >= VERSIONS)
        killed_at = time.monotonic()
        os.kill(before["pids"][1], signal.SIGKILL)
        back = wait_for("its return", lambda line: line["pids"] != before["pids"])
        last = wait_for("a version", lambda line: line["version"] >= back["version"] + VERSIONS)
    return {
        "stages": first["stages"],
        "first_loss": first["loss"],
        "last_loss": last["loss"],
        "versions": last["version"],
        "back_seconds": back["time"] - killed_at,
    }


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    sys.stdout.write(json.dumps(measure(Path(sys.argv[1]))) + "\n")
