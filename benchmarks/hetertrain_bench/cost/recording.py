"""What does it cost a vehicle to record 50 signals at 10 Hz?

Three real agents run side by side: one records a file of signals, one a replayed CAN log whose
messages come at 20 Hz, and one nothing. CPU time is that of the whole agent. Written bytes are
what Linux counts for it beyond the idle one: whole pages, again at each sync, but not the file
system's journal.
"""

from __future__ import annotations

import json
import time
from contextlib import ExitStack
from pathlib import Path

import numpy as np
import psutil

from hetertrain_bench.harness import Bench, Results, running
from hetertrain_bench.usage import cpu_seconds, memory_mib
from hetertrain_core.protocol.frames import pack
from hetertrain_core.protocol.messages import Assignment, WantedJob
from hetertrain_core.protocol.rules.recording import RecordPlan, RecordPlans
from hetertrain_core.storage.files import write_whole
from hetertrain_core.transport.brokers.broker import EmbeddedBroker
from hetertrain_lab.demo.monitor import await_condition
from hetertrain_vehicle.recording.orders import FILE
from hetertrain_vehicle.recording.recorder import FLUSH_SECONDS

JOB, TASK = "recording", "hetertrain_lab.driving:DrivingTask"
NAMES = tuple(f"Signal{number}" for number in range(50))
RATE, BUS_RATE, SIGNALS_PER_MESSAGE = 10, 20, 4
FLUSHES, FLUSHES_QUICK = 10, 3
START_SECONDS_MAX = 90.0
CPU_PERCENT_MAX, WRITTEN_PER_KEPT_MAX, IDLE_MIB_MAX = 3.0, 2.0, 60.0


class Sources:
    """A file of signals and a CAN log of five minutes, with a vehicle's ``settings`` for each."""

    def __init__(self, directory: Path) -> None:
        steps = np.random.default_rng(0).integers(-3, 4, (BUS_RATE * 300, len(NAMES)))
        raw = 10_000 + steps.cumsum(axis=0)
        self._file, log, dbc = (directory / n for n in ("signals.json", "trip.log", "car.dbc"))
        _write_bus(log, dbc, raw)
        self._rows = iter(np.tile(raw[:: BUS_RATE // RATE], (4, 1)))
        self.settings = {
            "file": {"signals": f"file:{self._file}"},
            "can": {"signals": f"can:{log}", "signals_dbc_file": str(dbc)},
        }

    def update_file(self) -> None:
        """Write the next values, and wait for one row's time."""
        temporary = self._file.with_suffix(".tmp")
        temporary.write_text(json.dumps(dict(zip(NAMES, next(self._rows) / 100, strict=True))))
        temporary.rename(self._file)
        time.sleep(1 / RATE)


def run(bench: Bench) -> Results:
    """Measure from each recorder's first flush on."""
    directory = bench.new_directory()
    seconds = FLUSH_SECONDS * bench.choose(FLUSHES, FLUSHES_QUICK)
    given = Sources(directory)
    sources = {node: each | {"record_signals": "*"} for node, each in given.settings.items()}
    sources["none"] = {"train_when": "Vehicle.Speed < 1"}  # So that it starts no trainer either.

    def kept(node: str) -> int:
        return sum(path.stat().st_size for path in (directory / "state" / node).rglob("*.csv.gz"))

    def have_begun() -> bool:
        given.update_file()
        return bool(kept("file") and kept("can"))

    with ExitStack() as stack:
        broker, pids = stack.enter_context(EmbeddedBroker(directory / "broker")), {}
        for node, source in sources.items():
            if "signals" in source:
                _write_order(directory / "state" / node, node)
            usual = {"node": node, "job": JOB, "task": TASK, "broker_port": broker.port}
            pids[node] = stack.enter_context(running(directory, "vehicle", **usual, **source))
        await_condition(have_begun, START_SECONDS_MAX, "the first recordings")

        def counts() -> dict[str, np.ndarray]:
            found = {n: (cpu_seconds(p), _written_bytes(p), kept(n)) for n, p in pids.items()}
            return {node: np.array(each) for node, each in found.items()}

        before, began = counts(), time.monotonic()
        while (elapsed := time.monotonic() - began) < seconds:
            given.update_file()
            bench.on_progress(elapsed / seconds)
        used = {node: each - before[node] for node, each in counts().items()}
        memory = {node: memory_mib(pid) for node, pid in pids.items()}
    idle_bytes = used["none"][1]
    return {
        "recording": [
            {
                "source": node,
                "cpu_percent": round(100 * float(cpu) / elapsed, 2),
                "kept_kib_per_minute": round(60 * float(num_kept) / elapsed / 1024, 1),
                "written_per_kept": round(float((written - idle_bytes) / num_kept), 2)
                if num_kept
                else None,
                "rss_mib": round(memory[node], 1),
            }
            for node, (cpu, written, num_kept) in used.items()
        ]
    }


def _write_order(folder: Path, node: str) -> None:
    plans = RecordPlans(plans={JOB: RecordPlan(signals=NAMES, rate=RATE)})
    order = Assignment(node=node, number=1, jobs=(WantedJob(job=JOB),), releases=(pack(plans),))
    write_whole(folder / FILE, (pack(order),))


def _write_bus(log: Path, dbc: Path, raw: np.ndarray) -> None:
    """Write a candump log of raw values, of shape (rows, signals), and its DBC file."""
    starts, lines = range(0, len(NAMES), SIGNALS_PER_MESSAGE), ['VERSION ""', "BU_: Car"]
    for start in starts:
        lines.append(f"BO_ {start + 1} Message{start}: 8 Car")
        for place, name in enumerate(NAMES[start : start + SIGNALS_PER_MESSAGE]):
            lines.append(f' SG_ {name} : {16 * place}|16@1+ (0.01,0) [0|0] "V" Car')
    dbc.write_text("\n".join(lines) + "\n")
    with log.open("w") as file:
        for number, row in enumerate(raw.astype("<u2")):
            for start in starts:
                data = row[start : start + SIGNALS_PER_MESSAGE].tobytes().ljust(8, b"\0")
                seconds = (number + start / len(NAMES)) / BUS_RATE
                file.write(f"({seconds:.6f}) can0 {start + 1:03X}#{data.hex()}\n")


def _written_bytes(pid: int) -> int:
    return psutil.Process(pid).io_counters().write_bytes
