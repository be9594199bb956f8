"""No damaged copy of a package is run or passed on: in a vehicle, a gateway or the cloud."""

from __future__ import annotations

import os
import shutil
from collections.abc import Callable
from pathlib import Path

import pytest

from hetertrain_cloud.control.alerts import alerts
from hetertrain_cloud.control.stored_package import StoredPackage
from hetertrain_core.base.errors import TaskError
from hetertrain_core.base.logging import silent_logger
from hetertrain_core.protocol import topics
from hetertrain_core.protocol.exchanges.files import FileChunk, FileRequest
from hetertrain_core.protocol.frames import pack, unpack_as
from hetertrain_core.releases.files.file_server import FileServer
from hetertrain_core.releases.packages.packages import archive, digest_of, publish
from hetertrain_core.transport import mqtt
from hetertrain_edge.relay.cell_files import CellFiles
from hetertrain_vehicle.releases.assignment import REPAIRS_MAX, JobChoice
from tests.support.cloud.control import control_plane
from tests.support.machine.kernels import cap_landlock
from tests.support.nodes.assignments import choice, order
from tests.support.nodes.files import CONTENT, NAME, South, Wire, uplink
from tests.support.nodes.publishers import ANNA, FINGERPRINT, LIST

ASKED = pack(FileRequest(node="car", file=NAME, start=3, num_bytes=70_000, chunk_bytes=4096))


def flip(file: Path) -> None:
    content = bytearray(file.read_bytes())
    content[4] ^= 4
    file.write_bytes(content)


def started(folder: Path) -> JobChoice:
    return choice(folder, fleet_key=FINGERPRINT, allow_weak_sandbox=True)


@pytest.fixture
def package(tmp_path: Path) -> Path:
    """The file of a package that the vehicle has installed."""
    (tmp_path / "loss.py").write_text("A = 2")
    content = publish(archive(tmp_path / "loss.py"), "anna", ANNA, LIST)
    file = tmp_path / digest_of(content)
    file.write_bytes(content)
    made = started(tmp_path)
    made.take(order(1, "air", package=file.name, task="loss:A"))
    made.install(file)
    assert not made.take_damage()
    return file


@pytest.mark.parametrize(
    "damage",
    [
        lambda code: flip(code / "loss.py"),
        lambda code: (code / "loss.py").unlink(),
        lambda code: (code / "torch.py").touch(),
        lambda code: flip(code.with_suffix(".json")),
        lambda code: code.with_suffix(".json").write_bytes(b"\xff"),
        shutil.rmtree,
    ],
)
def test_damaged_code_is_reported_and_fetched_again(
    tmp_path: Path, package: Path, damage: Callable[[Path], None]
) -> None:
    damage(started(tmp_path).code)
    made = started(tmp_path)
    assert made.lacks == package.name
    assert made.take_damage().startswith("package_damaged: ")
    made.install(package)
    assert not started(tmp_path).lacks
    assert [file.read_text() for file in made.code.iterdir()] == ["A = 2"]


def test_code_without_checksums_is_fetched_once_though_publishers_have_changed(
    tmp_path: Path, package: Path
) -> None:
    started(tmp_path).code.with_suffix(".json").unlink()
    (tmp_path / "car-1" / "publishers").write_text("9")
    made = started(tmp_path)
    assert (made.lacks, made.take_damage()) == (package.name, "")
    made.install(package)
    assert not made.refused
    assert not started(tmp_path).lacks


def test_a_damaged_download_is_dropped_and_the_job_stays(tmp_path: Path, package: Path) -> None:
    shutil.rmtree(tmp_path / "car-1" / "packages")
    flip(package)
    made = started(tmp_path)
    made.install(package)
    assert made.lacks == package.name
    assert not package.exists()


def test_a_broken_disk_is_not_repaired_for_ever(tmp_path: Path, package: Path) -> None:
    made = started(tmp_path)
    for _ in range(REPAIRS_MAX + 1):
        made.install(package)
        flip(made.code / "loss.py")
        made.verify()
    assert "check the disk" in made.refused["air"]


def test_checksums_stay_and_go_with_their_package(tmp_path: Path, package: Path) -> None:
    made = started(tmp_path)
    made.take(order(2, "air", package=package.name, task="loss:A"))
    assert not started(tmp_path).lacks
    made.take(order(3))
    assert not list((tmp_path / "car-1" / "packages").iterdir())
    made.take(order(4, "air", package=package.name, task="loss:A"))
    assert made.lacks


@pytest.mark.parametrize("was_served", [False, True])
def test_a_gateway_replaces_its_damaged_copy_though_the_cloud_has_lost_another_file(
    tmp_path: Path, was_served: bool
) -> None:
    for name in ("cloud", "edge"):
        (tmp_path / name).mkdir()
        (tmp_path / name / NAME).write_bytes(CONTENT)
    lost = tmp_path / "edge" / ("0" * 64)
    lost.touch()
    os.utime(lost, (0, 0))  # The oldest is fetched first.
    down, north, south = Wire(), South(), South()
    cloud = FileServer(tmp_path / "cloud", down.publish)
    gateway = CellFiles(tmp_path / "edge", uplink("edge-1"), north, south, silent_logger())

    def served() -> bytes:
        gateway.handle_south(mqtt.Received(topics.files("car", "edge-1"), ASKED), 0.0)
        return b"".join(unpack_as(FileChunk, each.frame).payload for each in south.take())

    lost.unlink()
    assert not was_served or served()
    flip(tmp_path / "edge" / NAME)
    assert not served()
    for now in range(0, 2000, 10):
        gateway.tick(now)
        for asked in north.take():
            cloud.receive(asked.topic, asked.frame)
        for chunk in down.take():
            gateway.handle_north(mqtt.Received(chunk.topic, chunk.frame), now)
        cloud.disconnected()
    assert served() == CONTENT[3:70_003]
    assert [path.name for path in (tmp_path / "edge").iterdir()] == [NAME]


def test_the_cloud_alerts_until_its_damaged_copy_is_replaced(tmp_path: Path) -> None:
    with control_plane(tmp_path) as bench:
        client, folder, wire = bench.client(), bench.plane.files_directory, Wire()
        client.put(f"/api/v1/files/{NAME}", content=CONTENT)
        flip(folder / NAME)
        server = FileServer(folder, wire.publish)
        server.receive(topics.files("car", "cloud"), ASKED)
        assert not wire.frames
        assert ("file_damaged", NAME) in {(each.code, each.name) for each in alerts(bench.plane)}
        client.put(f"/api/v1/files/{NAME}", content=CONTENT)
        server.receive(topics.files("car", "cloud"), ASKED)
        assert wire.frames
        assert "file_damaged" not in {each.code for each in alerts(bench.plane)}


def test_the_cloud_runs_only_an_intact_package_on_an_accepted_kernel(
    tmp_path: Path, package: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    cap_landlock(monkeypatch, tmp_path, 1)
    with pytest.raises(TaskError, match="allow_older_landlock"):
        StoredPackage(package, allow_older_landlock=False).unpack(tmp_path / "code")
    stored = StoredPackage(package, allow_older_landlock=True)
    stored.unpack(tmp_path / "code")
    flip(package)
    with pytest.raises(TaskError, match="is damaged"):
        stored.unpack(tmp_path / "code")


@pytest.mark.parametrize("is_from_0_6_0", [False, True])
@pytest.mark.parametrize("changed", [{"accept_publishers": ("berta",)}, {"fleet_key": "b" * 64}])
def test_installed_code_stops_when_the_owner_no_longer_trusts_its_signer(
    tmp_path, package, changed, is_from_0_6_0
):
    if is_from_0_6_0:
        started(tmp_path).code.with_suffix(".signer").unlink()
    assert not started(tmp_path).lacks
    made = choice(tmp_path, allow_weak_sandbox=True, **{"fleet_key": FINGERPRINT} | changed)
    assert made.lacks == package.name
    made.install(package)
    assert made.refused["air"].startswith("package refused")


def test_code_from_0_6_0_of_an_accepted_publisher_survives_a_newer_list(tmp_path, package):
    started(tmp_path).code.with_suffix(".signer").unlink()
    (tmp_path / "car-1" / "publishers.sealed").unlink()
    (newest := tmp_path / "car-1" / "publishers").write_text("9")
    made = choice(
        tmp_path, fleet_key=FINGERPRINT, allow_weak_sandbox=True, accept_publishers=("anna",)
    )
    made.install(package)
    made.verify()
    assert (made.refused, made.lacks, newest.read_text()) == ({}, "", "9")
