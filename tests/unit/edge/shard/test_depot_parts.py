"""What a depot fetches in advance, and when it checks in."""

from __future__ import annotations

import hashlib
import shutil
import time
from pathlib import Path
from types import SimpleNamespace

from hetertrain_core.base.logging import silent_logger
from hetertrain_core.identity.check_in import (
    DEPOT_CHECK_IN_SECONDS,
    CellJob,
    GatewayFigures,
    Instructions,
)
from hetertrain_core.learning.tiers import TIERS
from hetertrain_core.link.uplink.uplink import Uplink
from hetertrain_core.protocol import topics
from hetertrain_core.protocol.exchanges.cell_status import ReportWanted
from hetertrain_core.protocol.exchanges.files import FileRequest
from hetertrain_core.protocol.frames import pack, unpack
from hetertrain_core.protocol.messages import Assignment, WantedJob
from hetertrain_core.releases.files.file_server import FileServer
from hetertrain_core.releases.messages import Alternatives, Release, Shadows
from hetertrain_core.transport import mqtt
from hetertrain_edge.relay.cell_assignments import CellAssignments
from hetertrain_edge.relay.cell_files import CellFiles
from hetertrain_edge.relay.cell_needs import Prefetching
from hetertrain_edge.shard import check_ins
from hetertrain_edge.shard.check_ins import CheckIns
from hetertrain_edge.shard.gateway import ShardGatewaySettings
from hetertrain_edge.shard.settings import ShardSettings
from tests.support.builders import SilentLink, make_state, write_now

A, B, C, D, E, F = (letter * 64 for letter in "abcdef")
CONTENT = b"a package"
FILE = hashlib.sha256(CONTENT).hexdigest()


def release(*packed: str) -> bytes:
    ways = tuple((A, None, each) for each in packed)
    return pack(Release(manifest=b"", publisher="anna", publishers=b"", packed=ways))


def test_a_depot_needs_offers_shadows_and_the_code_of_first_and_running_jobs(tmp_path) -> None:
    jobs = (WantedJob(job=job, package=file) for job, file in (("a", A), ("b", B), ("c", C)))
    more = Alternatives(earlier=(release(D),), retries=((1, release(E)),))
    frames = (pack(more), release(A)[:-1], pack(Shadows(releases=(release(F),))))
    running = [CellJob(name="c", is_running=True, certificate=None)]
    broker = {"broker_host": "a", "broker_port": 1, "broker_websocket_path": None}
    told = Instructions(is_to_drain=False, jobs=running, certificate="", rights=None, **broker)
    (tmp_path / "instructions.json").write_text(told.model_dump_json())
    orders = CellAssignments(tmp_path / "orders", SilentLink(), silent_logger(), write_now)
    north, wanted = SilentLink(), []
    relay = Prefetching("depot", tmp_path, orders, SimpleNamespace(prefetch=wanted.append), north)

    def listed(*gone):
        relay.handle_north(mqtt.Received("", pack(ReportWanted(gone=gone))), 0.0)
        relay.tick(0.0)
        return wanted[-1], unpack(north.sent[-1].frame).numbers

    order = Assignment(node="car", number=4, jobs=tuple(jobs), releases=frames)
    orders.handle_north(mqtt.Received("", pack(order)), 0.0)
    assert listed()[1] == {"car": 0}, "its write has not been seen to end"
    orders.tick(0.0)
    assert listed() == ([D, E, F, A, C], {"car": 4})
    assert listed("car") == ([], {})
    orders.tick(0.0)
    assert not list(orders.stored())


class Gateway:
    """One gateway's files, and a cloud that has only ``FILE``."""

    def __init__(self, directory: Path, name: str) -> None:
        self.north, self.south, self.answers = [], [], []
        (cloud := directory / "cloud").mkdir(exist_ok=True)
        (cloud / FILE).write_bytes(CONTENT)
        self.cloud = FileServer(cloud, self.answers.extend)
        uplink = Uplink(make_state(name, role="edge"), TIERS["t4"], is_connected=True)
        links = (SimpleNamespace(publish=each.extend) for each in (self.north, self.south))
        self.files = CellFiles(directory / name, uplink, *links, silent_logger())

    def run(self, start: int, end: int) -> int:
        """Return how many requests it has sent to the cloud."""
        num = 0
        for now in range(start, end):
            self.files.tick(now)
            while self.north:
                asked, num = self.north.pop(), num + 1
                self.cloud.receive(asked.topic, asked.frame)
            while self.answers:
                self.files.handle_north(mqtt.Received("", self.answers.pop().frame), now)
        return num

    def ask(self) -> list[bytes]:
        asked = FileRequest(node="car", file=FILE, start=0, num_bytes=99, chunk_bytes=256)
        self.files.handle_south(mqtt.Received(topics.files("car", "x"), pack(asked)), 0.0)
        return [bytes(unpack(each.frame).payload) for each in self.south]


def test_a_file_crosses_the_uplink_once_for_all_gateways_of_a_depot(tmp_path: Path) -> None:
    keeper, other = Gateway(tmp_path, "keeper"), Gateway(tmp_path, "other")
    other.files.serve_from(tmp_path / "keeper")
    keeper.files.prefetch([FILE])
    assert (other.ask(), other.run(0, 5), keeper.run(0, 5)) == ([], 0, 1)
    assert other.ask() == [CONTENT]
    keeper.files.prefetch([])
    assert not list((tmp_path / "keeper").iterdir())


def test_a_damaged_file_is_fetched_again(tmp_path: Path) -> None:
    keeper = Gateway(tmp_path, "keeper")
    (tmp_path / "keeper").mkdir()
    (tmp_path / "keeper" / FILE).write_bytes(b"worn")
    keeper.files.prefetch([FILE])
    assert (keeper.ask(), keeper.run(0, 5), keeper.ask()) == ([], 1, [CONTENT])


def test_a_file_that_the_cloud_has_lost_holds_up_no_other_and_costs_little(tmp_path: Path) -> None:
    keeper = Gateway(tmp_path, "keeper")
    keeper.files.prefetch([A, FILE])
    keeper.run(0, 600)
    assert keeper.ask() == [CONTENT]
    assert 0 < keeper.run(600, 600 + 3 * 3600) <= 12


def depot(directory: Path) -> CheckIns:
    given = {"node": "c", "control_url": "https://a", "advertised_host": "c", "depot": True}
    settings = ShardSettings(**given, state_directory=directory)
    settings.certificate_of("c_known").parent.mkdir(parents=True)
    settings.certificate_of("c_known").touch()
    return CheckIns(settings, lambda _: None, silent_logger(), lambda: 0.0)


def test_a_depot_checks_in_for_its_state_and_a_missing_certificate_only(tmp_path: Path) -> None:
    made = depot(tmp_path)

    def is_news(state, job="known", **figures) -> bool:
        made._is_due.clear()
        made.report(state, [GatewayFigures(job=job, **figures)])
        return made._is_due.is_set()

    assert is_news("serving")
    assert not is_news("serving", is_up=True, sessions=9, backlog_updates=4)
    assert is_news("serving", "unknown")
    assert is_news("drained", backlog_updates=4)
    assert is_news("drained")


def test_a_depot_retries_ever_less_often_and_paces_a_flood_of_news(tmp_path: Path) -> None:
    made = depot(tmp_path)  # It has no enrolment token, so it fails.
    waits = [made._attempt() or made.pauses()[1] for _ in range(6)]
    assert waits == [5, 10, 20, 40, 60, 60]
    made._enrol_and_check_in = lambda: None
    pauses = [made._attempt() or made.pauses() for _ in range(check_ins.DEPOT_BURST + 1)]
    assert pauses[-2:] == [(0.5, DEPOT_CHECK_IN_SECONDS), (60, DEPOT_CHECK_IN_SECONDS)]


def test_the_broker_that_an_enrolled_gateway_finds_is_pinged_rarely(tmp_path: Path) -> None:
    (file := tmp_path / "pem").touch()
    files = dict.fromkeys(("tls_ca_file", "tls_certificate_file", "tls_key_file"), str(file))
    settings = ShardGatewaySettings(
        is_depot=True, node="c", job="none", control_url="https://a", **files
    )
    endpoint = settings.broker_search("c").choose()
    assert (endpoint.is_quiet, endpoint.is_prompt) == (True, False)


def test_a_depot_checks_in_when_its_clock_is_set_or_its_disk_fills_up(tmp_path, monkeypatch):
    made, real = depot(tmp_path), time.time

    def is_news(free_mib, hours=0) -> bool:
        monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=free_mib << 20))
        monkeypatch.setattr(time, "time", lambda: real() + 3600 * hours)
        made._is_due.clear()
        made.report("starting", [])
        return made._is_due.is_set()

    assert [is_news(mib) for mib in (900, 60, 70, 60, 130)] == [False, True, False, False, True]
    assert [is_news(900, hours) for hours in (3, 3, 0)] == [True, False, True]
