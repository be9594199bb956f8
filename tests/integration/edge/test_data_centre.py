"""A data centre's cells as real processes, with TLS and real vehicles."""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator
from itertools import count
from pathlib import Path

import pytest

from hetertrain_core.protocol.exchanges.shards import CellAddress, CellList, ranked
from tests.support.processes.data_centre import HOSTS, Centre
from tests.support.processes.production import STEPPED
from tests.support.waiting import WAIT_SECONDS, wait_until

pytestmark = [pytest.mark.broker, pytest.mark.slow]
BOTH = CellList(number=1, cells=tuple(CellAddress(name=n, host="h", port=1) for n in HOSTS))
CARS = {
    cell: next(car for n in count() if ranked(BOTH, car := f"car-{n}")[0].name == cell)
    for cell in HOSTS
}
"""A vehicle whose favourite each cell is."""


@pytest.fixture
def centre(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Centre]:
    centre = Centre(tmp_path, task=STEPPED, members_max=getattr(request, "param", None))
    try:
        centre.start()
        yield centre
    finally:
        centre.stop()


@pytest.mark.parametrize("centre", [0], indirect=True, ids=["only favourites are listed"])
def test_each_update_counts_once_though_a_cell_is_killed_and_the_other_drained(
    centre: Centre,
) -> None:
    first, second = CARS.values()
    for name in HOSTS:
        centre.cell(name)
    wait_until(lambda: all(map(centre.probe, HOSTS)), "both cells")
    more = ("--log-json", "--log-level", "debug", "--share-log")
    # Only an agent that starts its own trainer can wait for a job, so these are no stepping nodes.
    for index, car in enumerate(CARS.values()):
        centre.enrol(car, "vehicle", "--label", "region=north")
        centre.vehicle(car, index, 2, *more, "--step-seconds-min", "0.5")

    # Without a job, vehicles find their cells, are seen there, and are given one there.
    def seen() -> dict[str, str]:
        nodes = centre.json("node", "list", "--role", "vehicle")
        return {node["live"]["via"]: node["name"] for node in nodes if node["live"]}

    wait_until(lambda: seen() == CARS, "each vehicle in its cell")
    # Under sap a vehicle waits for its version, so a backlog would grow more slowly than the
    # supervisor replaces a stopped aggregator.
    centre.create_job(policy="fedbuff", pace_steps=3, eligible_labels={"region": "north"})
    for cell, car in CARS.items():
        centre.works_in(car, f"{cell}_fleet")

    # The gateway's report, by which the cloud knows the vehicle, can come after its first update.
    # Until then, the cloud may still show it online at the gateway that it has left.
    def is_reported() -> bool:
        live = centre.json("node", "show", first)["live"]
        return bool(live["is_online"] and live["via"] == "cell-0_fleet")

    wait_until(is_reported, "its report")
    assert any("agent_started" in line or "update_" in line for line in centre.node_log(first))

    # Each failover below needs an admission, since only its favourite lists a vehicle.
    acl = next((centre.directory / "volumes" / "cell-1").rglob("acl")).read_text()
    assert (f"user {first}\n" in acl, f"user {second}\n" in acl) == (False, True)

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
    assert centre.json("shard", "show", "cell-1")["state"] == "drained"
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
        cells = centre.json("shard", "list")
        return {each["job"]: each["is_up"] for cell in cells for each in cell["gateways"]}

    centre.create_job("north", eligible_labels={"region": "north"})
    centre.cell("cell-0")
    wait_until(lambda: gateways() == {"none": True, "north": True}, "a gateway for the job")
    centre.run("shard", "remove", "cell-0", code=11)
    for order, state in (("drain", "drained"), ("resume", "serving")):
        centre.run("shard", order, "cell-0")
        wait_until(lambda state=state: centre.probe("cell-0").get("state") == state, state)

    centre.run("job", "stop", "north")
    wait_until(lambda: centre.json("job", "status", "north")["state"] == "stopped", "its end")
    centre.run("job", "delete", "north", "--yes")
    folders = centre.directory / "volumes" / "cell-0" / "gateways"
    wait_until(lambda: os.listdir(folders) == ["cell-0"], "the gateway's end")  # noqa: PTH208

    for name in ("cloud", "cell-0"):
        centre.processes[name].terminate()
        assert centre.processes[name].wait(WAIT_SECONDS) == 0
    (centre.directory / "claim").write_text("not needed any more")
    centre.cell("cell-0")
    wait_until(lambda: centre.probe("cell-0").get("control_plane") == "failing", "a ready cell")
