"""Which gateways a data centre's cell runs, what a drain waits for, and its vehicles' orders."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace

import pytest

from hetertrain_core.base.logging import silent_logger
from hetertrain_core.identity.check_in import CellJob, GatewayFigures, Instructions
from hetertrain_core.protocol.exchanges.shards import CellPresence
from hetertrain_core.protocol.frames import pack
from hetertrain_core.protocol.messages import Assignment
from hetertrain_core.transport import mqtt
from hetertrain_edge.relay.cell_assignments import CellAssignments
from hetertrain_edge.shard.gateway_process import ShardGateway
from hetertrain_edge.shard.gateways import IDLE_SECONDS, STARTING_SECONDS, ShardGateways
from hetertrain_edge.shard.settings import ShardSettings
from hetertrain_edge.shard_contract import EMPTY_FILE, OWES_NEWS


class Cell:
    """A cell's gateways without their processes."""

    def __init__(self, directory: Path) -> None:
        given = {"node": "c", "control_url": "https://a", "advertised_host": "c"}
        self.settings = ShardSettings(**given, state_directory=directory)
        self.gateways = ShardGateways(self.settings, lambda _: {}, lambda *_: None, silent_logger())

    def tell(self, now: float = 0.0, **jobs: bool) -> set[str]:
        """Say which jobs run; return those that have a gateway then."""
        found = [CellJob(name=n, is_running=r, certificate="") for n, r in jobs.items()]
        found.append(CellJob(name="none", is_running=True, certificate=""))
        self.gateways.take(Instructions.model_construct(jobs=found), now)
        self.gateways.look(CellPresence(), now)
        return set(self.gateways.processes) - {"none"}

    def says(
        self, job: str, backlog: int = 0, *, is_draining: bool = False, now: float = 0.0
    ) -> None:
        figures = GatewayFigures(job=job, is_up=True, backlog_updates=backlog)
        said = bytes([is_draining]) + figures.model_dump_json().encode()
        self.gateways.processes[job]._on_message(said, now)

    def folder(self, job: str) -> Path:
        (folder := self.settings.gateways_directory / f"c_{job}").mkdir(parents=True)
        (certificate := self.settings.certificate_of(folder.name)).parent.mkdir(exist_ok=True)
        certificate.touch()
        return folder


@pytest.fixture
def cell(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Cell:
    monkeypatch.setattr(ShardGateway, "start", lambda *_: None)
    return Cell(tmp_path)


def test_a_job_that_does_not_run_has_a_gateway_for_its_backlog_or_vehicles_only(cell: Cell) -> None:
    owed, done = cell.folder("owed"), cell.folder("done")
    (done / EMPTY_FILE).touch()
    assert cell.tell(runs=True, owed=False, done=False) == {"runs", "owed"}
    assert cell.gateways.dormant == ["done"]
    cell.gateways.want("done", 0.0)
    assert "done" in cell.tell(IDLE_SECONDS - 1, runs=True, owed=False, done=False)
    assert "done" not in cell.tell(IDLE_SECONDS + 1, runs=True, owed=False, done=False)
    (foreign := owed.with_name("lost+found")).mkdir()
    assert cell.tell(done=False) == set()
    assert (owed.exists(), done.exists(), foreign.exists()) == (False, True, True)


def test_a_drain_waits_for_running_jobs_and_names_what_stays(cell: Cell) -> None:
    runs, _ = cell.folder("runs"), cell.folder("paused")
    cell.tell(runs=True, paused=False)
    cell.says("paused", 3, is_draining=True)
    assert not cell.gateways.have_forwarded, "it has not read its store yet"
    for backlog, is_draining, is_done in ((0, False, False), (2, True, False), (0, True, True)):
        cell.says("runs", backlog, is_draining=is_draining)
        assert cell.gateways.have_forwarded is is_done
    (runs / EMPTY_FILE).touch()
    assert cell.gateways.kept() == ["3 of job paused, which does not run"]


def test_a_finished_jobs_backlog_costs_no_process_and_is_still_reported(cell: Cell) -> None:
    cell.folder("done")
    assert cell.tell(done=False) == cell.tell(IDLE_SECONDS + 1, done=False) == {"done"}
    assert cell.gateways.backlogs() == {"done": None}
    for now in (IDLE_SECONDS + 2, IDLE_SECONDS + 3):
        if "done" in cell.gateways.processes:
            cell.says("done", 3, now=now)
        assert cell.tell(now, done=False) == set()
    assert {each.job: each.backlog_updates for each in cell.gateways.figures}["done"] == 3
    assert cell.gateways.kept() == ["3 of job done, which does not run"]
    assert cell.tell(IDLE_SECONDS + 4, done=True) == {"done"}
    assert len(cell.gateways.figures) == 2


def test_a_broken_job_does_not_keep_a_cell_from_serving(cell: Cell) -> None:
    cell.tell(broken=True)
    assert not cell.gateways.are_up(STARTING_SECONDS + 1)
    cell.says("none")
    assert not cell.gateways.are_up(1.0)
    assert cell.gateways.are_up(STARTING_SECONDS + 1)


def test_orders_are_passed_on_before_the_disk_has_them_and_never_go_back(tmp_path: Path) -> None:
    sent: list[bytes] = []
    writes: list[Callable[[], None]] = []
    south = SimpleNamespace(publish=lambda frames: sent.extend(each.frame for each in frames))
    one, other = (
        CellAssignments(tmp_path, south, silent_logger(), lambda do, _now: writes.append(do))
        for _ in "ab"
    )
    old, new = (pack(Assignment(node="car.1", number=number)) for number in (1, 2))
    one.handle_north(mqtt.Received("inbox", new), 0.0)
    assert (sent, list(tmp_path.iterdir())) == ([new], [])
    writes.pop()()
    other.handle_north(mqtt.Received("inbox", old), 0.0)
    other.handle_south(mqtt.Connected(), 0.0)
    assert (sent, writes) == ([new, new], [])


def test_a_stopped_jobs_gateway_runs_until_the_cloud_has_its_vehicles_news(cell: Cell) -> None:
    cell.tell(old=False)
    cell.gateways.want("old", 0.0)
    said = bytes([OWES_NEWS]) + GatewayFigures(job="old").model_dump_json().encode()
    cell.gateways.processes["old"]._on_message(said, 86400.0)
    assert cell.tell(86401.0, old=False) == {"old"}
    assert cell.tell(86401.0 + IDLE_SECONDS, old=False) == set()
