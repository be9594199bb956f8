"""A data centre's cells as real processes, with TLS and real vehicles."""

from __future__ import annotations

import json
import os
import re
import signal
import urllib.request
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field
from itertools import count
from pathlib import Path
from typing import Any

import pytest

from hetertrain.wire.cells import CellAddress, CellList, ranked
from tests.integration.ports import reserve_port
from tests.integration.production import Production
from tests.integration.waiting import WAIT_SECONDS, wait_until

pytestmark = [pytest.mark.broker, pytest.mark.slow]
HOSTS = {"cell-0": "127.0.0.2", "cell-1": "127.0.0.3"}
BOTH = CellList(number=1, cells=tuple(CellAddress(name=n, host="h", port=1) for n in HOSTS))
CARS = {
    cell: next(car for n in count() if ranked(BOTH, car := f"car-{n}")[0].name == cell)
    for cell in HOSTS
}
"""A vehicle whose favourite each cell is."""


@dataclass
class Centre(Production):
    """A cloud with cells, each at an address of its own on loopback."""

    ports: dict[str, tuple[int, int]] = field(default_factory=dict)

    def cell(self, name: str) -> None:
        claim = self.directory / "claim"
        if not claim.exists():
            wanted = ("--role", "edge", "--uses", "9", "--cell-host", "127.0.0.0/24")
            claim.write_text(self.run("claim", "create", *wanted))
        port, probes = self.ports.setdefault(name, (reserve_port(), reserve_port()))
        self.spawn(
            *(name, "cell", "--node", name, "--control-url", self.url, "--log-json"),
            *("--claim-file", str(claim), "--state-directory", str(self.directory / "volumes")),
            *("--advertised-host", HOSTS[name], "--listen-host", HOSTS[name]),
            *("--listen-port", str(port), "--probe-port", str(probes)),
            *("--drain-seconds", str(WAIT_SECONDS / 2)),
        )

    def probe(self, name: str) -> dict[str, Any]:
        """Return what a cell's readiness probe says; empty: it is not ready."""
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        url = f"http://{HOSTS[name]}:{self.ports[name][1]}/readyz"
        try:
            with opener.open(url, timeout=WAIT_SECONDS) as answer:
                return dict(json.load(answer))
        except OSError:
            return {}

    def events(self, name: str, event: str) -> list[dict[str, Any]]:
        lines = re.findall(rf'^{{.*"event": "{event}".*}}$', self.logs(name), re.MULTILINE)
        return [json.loads(line) for line in lines]

    def place(self, car: str) -> str:
        """Return the cell in which a vehicle connected last."""
        return str([{"cell": ""}, *self.events(car, "connected")][-1]["cell"])

    def acknowledged(self, car: str) -> set[tuple[str, int]]:
        settled = self.events(car, "update_settled")
        return {(car, e["seq"]) for e in settled if e["outcome"] in ("merged", "duplicate")}

    def merged(self) -> Counter[tuple[str, int]]:
        return Counter((c[0], c[1]) for row in self.versions() for c in row["contributions"])

    def works_in(self, car: str, cell: str) -> None:
        """Wait until a vehicle is in a cell, and an update from there is in a version."""
        wait_until(lambda: self.place(car) == cell, f"{car} in {cell}")
        before = self.acknowledged(car)
        wait_until(lambda: bool(self.acknowledged(car) - before & set(self.merged())), "its work")


@pytest.fixture
def centre(tmp_path: Path) -> Iterator[Centre]:
    centre = Centre(tmp_path)
    try:
        centre.start()
        yield centre
    finally:
        centre.stop()


def test_each_update_counts_once_though_a_cell_is_killed_and_the_other_drained(
    centre: Centre,
) -> None:
    first, second = CARS.values()
    for name in HOSTS:
        centre.cell(name)
    wait_until(lambda: all(map(centre.probe, HOSTS)), "both cells")
    more = ("--log-json", "--log-level", "debug", "--share-log")
    for index, car in enumerate(CARS.values()):
        centre.enrol(car)
        centre.vehicle(car, index, 2, *more, "--step-seconds-min", "0.1")

    # Without a job, vehicles find their cells, are seen there, and are given one there.
    def seen() -> dict[str, str]:
        nodes = centre.json("node", "list", "--role", "vehicle")
        return {node["live"]["via"]: node["name"] for node in nodes if node["live"]}

    wait_until(lambda: seen() == CARS, "each vehicle in its cell")
    # Under sap a vehicle waits for its version, so a backlog would grow more slowly than the
    # supervisor replaces a stopped aggregator.
    centre.create_job(policy="fedbuff", pace_steps=10)
    for cell, car in CARS.items():
        centre.works_in(car, f"{cell}_fleet")
    assert any("agent_started" in line or "update_" in line for line in centre.node_log(first))

    # A cell is killed with updates that only it has.
    aggregator = [e for e in centre.events("cloud", "process_started") if "fleet" in e["process"]]
    os.kill(aggregator[-1]["pid"], signal.SIGSTOP)
    try:
        wait_until(lambda: centre.probe("cell-0").get("backlog_updates", 0) > 3, "a backlog")
        started = centre.events("cell-0", "process_started")
        for pid in (centre.processes["cell-0"].pid, *(each["pid"] for each in started)):
            os.kill(pid, signal.SIGKILL)
        centre.processes["cell-0"].wait(WAIT_SECONDS)
        stranded = centre.acknowledged(first)
    finally:
        os.kill(aggregator[-1]["pid"], signal.SIGCONT)
    centre.works_in(first, "cell-1_fleet")
    assert stranded - set(centre.merged())

    # The other drains, and ends with nothing left; vehicles fall back to the cloud's broker.
    centre.processes["cell-1"].terminate()
    assert centre.processes["cell-1"].wait(WAIT_SECONDS) == 0, centre.logs("cell-1")
    assert centre.json("cell", "show", "cell-1")["state"] == "drained"
    centre.works_in(second, "cloud")

    # The killed one returns with its backlog, and takes the vehicles again.
    centre.cell("cell-0")
    for car in CARS.values():
        centre.works_in(car, "cell-0_fleet")
        centre.processes[car].terminate()
        centre.processes[car].wait(WAIT_SECONDS)
    acknowledged = centre.acknowledged(first) | centre.acknowledged(second)
    wait_until(lambda: acknowledged <= set(centre.merged()), "all acknowledged updates")
    assert set(centre.merged().values()) == {1}
    for name in (*HOSTS, *CARS.values(), "cloud"):
        # A vehicle may learn of a new job a moment before its cell's broker does.
        assert name in CARS.values() or not centre.events(name, "access_denied"), name
        assert "Traceback" not in centre.logs(name), name


def test_a_cell_follows_jobs_and_orders_and_restarts_without_the_control_plane(
    centre: Centre,
) -> None:
    def gateways() -> dict[str, bool]:
        cells = centre.json("cell", "list")
        return {each["job"]: each["is_up"] for cell in cells for each in cell["gateways"]}

    centre.create_job("north", eligible_labels={"region": "north"})
    centre.cell("cell-0")
    wait_until(lambda: gateways() == {"none": True, "north": True}, "a gateway for the job")
    centre.run("cell", "remove", "cell-0", code=11)
    for order, state in (("drain", "drained"), ("resume", "serving")):
        centre.run("cell", order, "cell-0")
        wait_until(lambda state=state: centre.probe("cell-0").get("state") == state, state)

    centre.run("job", "stop", "north")
    wait_until(lambda: centre.json("job", "status", "north")["state"] == "stopped", "its end")
    centre.run("job", "delete", "north")
    folders = centre.directory / "volumes" / "cell-0" / "gateways"
    wait_until(lambda: os.listdir(folders) == ["cell-0"], "the gateway's end")  # noqa: PTH208

    for name in ("cloud", "cell-0"):
        centre.processes[name].terminate()
        assert centre.processes[name].wait(WAIT_SECONDS) == 0
    (centre.directory / "claim").write_text("not needed any more")
    centre.cell("cell-0")
    wait_until(lambda: centre.probe("cell-0").get("control_plane") == "failing", "a ready cell")
