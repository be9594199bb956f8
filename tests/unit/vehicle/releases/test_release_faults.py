"""A vehicle keeps a working model, whatever its disk, its program or a restored cloud does."""

from __future__ import annotations

import fcntl
import math
import shutil

import pytest

from hetertrain._inference.released import find_release
from hetertrain_core.base.logging import silent_logger
from hetertrain_core.protocol.frames import pack, unpack
from hetertrain_core.releases.files.downloads import Downloads
from hetertrain_core.releases.files.file_server import FileServer
from hetertrain_core.transport import mqtt
from hetertrain_edge.relay.cell_files import CellFiles
from tests.support.nodes.car import Car
from tests.support.nodes.files import CONTENT, NAME, Wire, fetch, uplink
from tests.support.nodes.releases import make_release, whole_number

WATCH = "error <= 0.2 for 100s"


@pytest.fixture
def car(tmp_path):
    """On trial with release 2, after reporting with release 1."""
    car = Car(tmp_path)
    car.old, car.first, _ = make_release(car.store, 1)
    car.new, car.second, _ = make_release(car.store, 2, WATCH)
    car.order(car.first)
    car.look()
    car.drive(3, 0.1)
    car.order(car.second)
    car.look()
    return car


def flip(path, at=20):
    content = bytearray(path.read_bytes())
    content[at] ^= 1
    path.write_bytes(content)


def line(car, metrics):
    return f'{{"release": "{car.new}", "metrics": {metrics}}}\n'


def test_the_way_back_stays_while_the_next_release_waits(car):
    car.order(make_release(car.store, 3)[1])
    (car.folder / "reports").write_text(3 * line(car, '{"error": 0.1}'))
    car.look(refusal="it drives")
    (car.folder / "reports").write_text(50 * line(car, '{"error": 9}'))
    car.look(refusal="it drives")
    car.start()
    car.look()
    assert whole_number(car.folder) == 1


def test_without_a_way_back_a_bad_release_gives_way_to_the_next(car):
    shutil.rmtree(car.folder / car.old)
    car.start()
    assert car.drive(5, 9.0)[car.new].is_good is False
    car.order(make_release(car.store, 3)[1])
    car.look()
    assert whole_number(car.folder) == 3


@pytest.mark.parametrize("value", ["NaN", "-Infinity", "1e999", "-1e300", "null", "-nan", "inf"])
def test_values_that_are_mostly_not_finite_fail_a_trial_at_once(car, value):
    lines = 3 * line(car, f'{{"error": {value}}}') + 20 * line(car, '{"error": 0.1}')
    (car.folder / "reports").write_text(lines)
    assert car.look()[car.new].is_good is False
    assert whole_number(car.folder) == 1


@pytest.mark.parametrize("reports", [1, 5])
def test_a_program_that_falls_silent_fails_a_trial_in_powered_time(car, reports):
    car.drive(reports, 0.1)
    assert car.look(150)[car.new].is_good is None
    car.now += 30 * 86_400
    car.start()
    assert car.look()[car.new].is_good is None
    assert "no report" in car.look(90)[car.new].why
    assert whole_number(car.folder) == 1


def test_a_program_that_still_uses_the_release_before_fails_nothing(car):
    for _ in range(9):
        (car.folder / "reports").write_text(line(car, '{"error": 0.1}').replace(car.new, car.old))
        state = car.look(90)[car.new]
    assert state.is_good is None
    assert state.why.startswith("no reports lately")


@pytest.mark.parametrize(
    "metrics",
    [f'{{"error": {10**400}}}', "[" * 100_000, '{"\\ud800": 1}'],
    ids=["401 digits", "nested", "surrogate"],
)
def test_a_malformed_report_is_skipped(car, metrics):
    (car.folder / "reports").write_text(line(car, metrics) + line(car, '{"error": 0.1}'))
    assert unpack(pack(car.look()[car.new])).metrics == {"error": 0.1}


def test_a_program_that_holds_the_lock_holds_nothing_up(car):
    (car.folder / "reports").write_text(5 * line(car, '{"error": 900}'))
    with (car.folder / "reports").open("a") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        car.look()
        assert whole_number(car.folder) == 1
    car.start()
    assert car.look()[car.new].reports == 5


def test_an_order_that_leaves_a_job_out_removes_nothing(car):
    car.order()
    car.look()
    assert whole_number(car.folder) == 2


@pytest.mark.parametrize("file", ["model.onnx", "model.safetensors", "manifest.json"])
def test_a_flipped_bit_in_a_model_is_repaired(car, file):
    flip(car.folder / car.new / file)
    car.start()
    car.order(car.second)
    assert car.look()[car.new].state == "in_use"
    assert whole_number(car.folder) == 2


@pytest.mark.parametrize("file", ["state.json", "../../publishers"])
def test_a_damaged_note_loses_no_verdict_and_stops_no_agent(car, file):
    car.drive(5, 9.0)
    (car.folder / file).write_bytes(b"\xff")
    car.start()
    car.order(car.second)
    assert car.look()[car.new].state == "taken_back"


def test_the_state_of_a_newer_agent_is_left_alone(car, monkeypatch):
    with monkeypatch.context() as newer:
        newer.setattr("hetertrain_vehicle.releases.release_state.FORMAT", 3)
        car.look(90)
    before = (car.folder / "state.json").read_bytes()
    car.start()
    car.order(car.first)
    find_release(car.folder).report(error=math.nan)
    car.look(90)
    assert (car.folder / "state.json").read_bytes() == before
    assert whole_number(car.folder) == 2


def test_what_others_put_among_the_releases_stays(car):
    (car.folder / "cache").mkdir()
    (car.folder.parent / "README").touch()
    car.start()
    car.drive(5, 9.0)
    assert (car.folder / "cache").exists()


def test_an_idle_vehicle_writes_nothing(car):
    car.drive(5, 9.0)
    car.look(90)
    before = {path: path.lstat().st_mtime_ns for path in car.folder.iterdir()}
    car.look(3600)
    assert {path: path.lstat().st_mtime_ns for path in car.folder.iterdir()} == before


def test_a_download_is_still_wanted_after_a_restart_without_a_link(car):
    car.order(make_release(car.store / "elsewhere", 3)[1])
    car.look()
    (file,) = car.releases.lacks
    car.start()
    car.look()
    assert car.releases.lacks == [file]


@pytest.mark.parametrize("fault", ["failed write", "cut before the rename"])
def test_a_download_recovers(tmp_path, fault):
    (tmp_path / NAME).write_bytes(CONTENT)
    wire, node, made = Wire(), uplink(tier="t4"), Downloads(tmp_path / "car", silent_logger())
    server = FileServer(tmp_path, wire.publish)
    made.want([NAME])
    if fault == "failed write":
        made.folder.touch()
        fetch(made, node, server, wire, rounds=5)
        assert made.failure
        made.folder.unlink()
    else:
        made.folder.mkdir()
        (made.folder / f"{NAME}.part").write_bytes(CONTENT)
    fetch(made, node, server, wire, rounds=20)
    assert (made.find(NAME).read_bytes(), made.failure) == (CONTENT, "")


def test_a_gateway_fetches_a_damaged_file_again(tmp_path):
    (tmp_path / NAME).write_bytes(CONTENT[::-1])
    north, south, made = Wire(), Wire(), Downloads(tmp_path / "car", silent_logger())
    gateway = CellFiles(tmp_path, uplink("depot"), north, south, silent_logger())
    made.want([NAME])
    (asked,) = made.tick(uplink(cell="depot"), 0.0)
    gateway.handle_south(mqtt.Received(asked.topic, asked.frame), 0.0)
    gateway.tick(0.0)
    assert (len(north.frames), south.frames) == (1, [])
