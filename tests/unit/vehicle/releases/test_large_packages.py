"""An agent fetches a package once, as a stream, and only if it can use and afford it."""

import tracemalloc
from dataclasses import replace
from random import Random

import pytest

from hetertrain_core.base.logging import silent_logger
from hetertrain_core.protocol.exchanges.files import FileRequest
from hetertrain_core.protocol.frames import unpack
from hetertrain_core.protocol.messages import Assignment, NodeState, WantedJob
from hetertrain_core.releases.files.file_server import FileServer
from hetertrain_core.releases.packages.package_outline import Libraries, read_outline
from hetertrain_core.releases.packages.packages import files_of, write_package
from hetertrain_core.storage.files import sha256_of
from hetertrain_vehicle.releases.assignment import INSTALLING_SECONDS, JobChoice
from hetertrain_vehicle.releases.package_gate import FIRST_BYTES
from tests.support.nodes.assignments import choice, order
from tests.support.nodes.publishers import ANNA, FINGERPRINT, LIST
from tests.support.nodes.virtual_agent import JOB, NODE, Data, Run

SIZE = 6_000_000


def make_package(folder, code="A = 1", size_bytes=SIZE, random_bytes=SIZE, **needed):
    (folder / "code").mkdir(exist_ok=True)
    (folder / "code" / "task.py").write_text(f"PACKAGE_FILES = ['weights.bin']\n{code}")
    with (folder / "code" / "weights.bin").open("wb") as file:
        file.write(Random(0).randbytes(random_bytes))
        file.truncate(size_bytes)
    write_package(
        folder / "new", files_of(folder / "code"), Libraries(**needed), ("anna", ANNA, LIST)
    )
    return (folder / "new").rename(folder / sha256_of(folder / "new"))


class Trip(Run):
    """An agent's life on a link of 2 Mbit/s with a round trip of 1 s, which may stall once."""

    def __init__(self, package, number=1, stall_seconds=0.0, **settings):
        self._package, self._number, self._stall_seconds = package, number, stall_seconds
        self._server, self._free_at = FileServer(package.parent, self._carry), 0.0
        self.num_bytes = 0
        super().__init__(package.parent, Data(), key_holder_fingerprint=None, **settings)

    def _assigned(self, settings):
        settings.directory.mkdir(exist_ok=True)
        needs = ("package_format >= 2",)  # As in a stored job.
        job = WantedJob(job=JOB, task="task:A", package=self._package.name, needs=needs)
        made = JobChoice(settings, silent_logger())
        made.take(Assignment(node=NODE, number=self._number, jobs=(job,)))
        return made

    def publish(self, outgoing):
        super().publish(outgoing)
        for each in outgoing:
            if isinstance(unpack(each.frame), FileRequest):
                self._server.receive(each.topic, each.frame)
                self._server.disconnected()

    def _carry(self, outgoing):
        for each in outgoing:
            self.num_bytes += len(each.frame)
            self._free_at = max(self._free_at, self.now + 1) + len(each.frame) * 8 / 2e6
            if self.num_bytes > SIZE / 3:
                self._free_at, self._stall_seconds = self._free_at + self._stall_seconds, 0.0
            self.send(self._free_at - self.now, each.frame)


@pytest.mark.variations
@pytest.mark.parametrize(("tier", "stall_seconds"), [("t2", 0), ("t3", 0), ("t4", 30)])
def test_a_slow_link_carries_a_package_once(tmp_path, tier, stall_seconds):
    trip = Trip(make_package(tmp_path), tier=tier, stall_seconds=stall_seconds).live(70)
    assert (trip.choice.code / "weights.bin").exists()
    assert trip.num_bytes < 1.005 * SIZE


def test_a_missing_library_is_named_before_the_download_and_awaited(tmp_path, monkeypatch):
    trip = Trip(make_package(tmp_path, libraries=("numpy", "lidar_kit"))).live(20)
    assert trip.choice.refused == {JOB: "task_unsupported: lidar_kit is missing"}
    assert trip.num_bytes < 2 * FIRST_BYTES
    trip.choice.take(replace(trip.choice.order, number=trip.choice.order.number + 1))
    assert trip.choice.job is None, "a new release is no reason to try again"

    (tmp_path / "lidar_kit.py").touch()
    monkeypatch.syspath_prepend(tmp_path)
    trip.choice.poll(60.0)
    trip.choice.poll(60.0 + INSTALLING_SECONDS)
    assert trip.choice.job.job == JOB


def test_a_version_is_checked_before_the_download_and_at_each_start(tmp_path, monkeypatch):
    (file := tmp_path / "kit-1.dist-info" / "METADATA").parent.mkdir()
    monkeypatch.syspath_prepend(tmp_path)
    package = make_package(tmp_path, size_bytes=100_000, requirements=("kit>=2",))
    refused = {JOB: "task_unsupported: kit>=2 is missing (found 1)"}
    for version, is_fetched in ((1, False), (2, True), (1, False)):
        file.write_text(f"Name: kit\nVersion: {version}\n")
        trip = Trip(package).live(10)
        doctor = JobChoice.of_agent(trip.choice.owner_settings)
        assert trip.choice.refused == doctor.refused == ({} if is_fetched else refused)
        assert (trip.num_bytes > 2 * FIRST_BYTES) == is_fetched


def test_a_stored_package_keeps_running_whatever_its_requirements_file_says(tmp_path):
    (tmp_path / "code").mkdir()
    (tmp_path / "code" / "requirements.txt").write_text("av==999.0")
    assert (Trip(make_package(tmp_path, size_bytes=9)).live(10).choice.code / "task.py").exists()


def test_a_compressed_download_resumes_and_fits_a_budget_below_its_plain_size(tmp_path):
    package = make_package(tmp_path, random_bytes=500_000)
    settings = {"tier": "t2", "megabytes_per_month": {"any": 2}}
    first, last = (Trip(package, **settings).live(seconds) for seconds in (15, 25))
    assert last.num_bytes
    assert (last.choice.code / "weights.bin").stat().st_size == SIZE
    expected = sum(read_outline(package)[1].compressed)
    assert first.num_bytes + last.num_bytes == pytest.approx(expected, rel=0.05)


@pytest.mark.parametrize(
    ("budget", "reason"),
    [
        ({"disk_mib": 10}, "needs 12 MiB to install, more than disk_mib leaves"),
        ({"megabytes_per_month": {"any": 6.5}}, "is larger than what this month's 6.5 MB"),
    ],
)
def test_a_budget_holds_a_package_before_the_download(tmp_path, budget, reason):
    trip = Trip(make_package(tmp_path), **budget).live(20)
    assert any(f"of 6.0 MB {reason}" in each.waiting_for for each in trip.sent(NodeState))
    assert trip.num_bytes < 2 * FIRST_BYTES


def test_a_download_outlasts_restarts_and_a_link_that_is_too_dear(tmp_path):
    package = make_package(tmp_path)
    first = Trip(package, tier="t2").live(20)
    assert Trip(package, megabytes_per_month={"any": 1}).live(10).num_bytes == 0
    last = Trip(package, tier="t2").live(40)
    assert (last.choice.code / "weights.bin").exists()
    assert SIZE / 4 < first.num_bytes < 1.05 * SIZE - last.num_bytes


def test_unchanged_weights_count_against_no_budget_again(tmp_path):
    Trip(make_package(tmp_path), tier="t3").live(35)
    budgets = {"disk_mib": 13, "megabytes_per_month": {"any": 1}}
    trip = Trip(make_package(tmp_path, "A = 2"), 2, **budgets).live(10)
    assert (trip.choice.code / "task.py").read_text().splitlines()[1:] == ["A = 2"]
    assert trip.num_bytes < 2 * FIRST_BYTES
    assert not list((trip.settings.directory / "bases").iterdir())


@pytest.mark.slow
def test_earlier_weights_make_way_for_a_new_package(tmp_path):
    Trip(make_package(tmp_path), tier="t3").live(35)
    trip = Trip(make_package(tmp_path, size_bytes=SIZE + 1), 2, tier="t3", disk_mib=13).live(50)
    assert (trip.choice.code / "weights.bin").exists()


def test_an_outline_is_read_whole_or_not_at_all(tmp_path):
    package = make_package(tmp_path, libraries=("timm",), size_bytes=10)
    content, whole = package.read_bytes(), read_outline(package)
    assert (whole[0], whole[1].libraries) == (len(content), ("timm",))
    for length in range(len(content)):
        package.write_bytes(content[:length])
        assert read_outline(package) in (None, whole)


@pytest.mark.slow
def test_a_package_is_packed_and_installed_without_being_in_memory(tmp_path):
    made = choice(tmp_path, fleet_key=FINGERPRINT, allow_weak_sandbox=True)
    tracemalloc.start()
    try:
        package = make_package(tmp_path, size_bytes=65 << 20)
        made.take(order(1, JOB, package=package.name, task="task:A"))
        made.install(package)
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert (made.code / "weights.bin").stat().st_size == 65 << 20
    assert peak_bytes < 16 << 20
