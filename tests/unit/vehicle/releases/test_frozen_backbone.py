"""A vehicle downloads a frozen backbone once."""

from __future__ import annotations

import os
import struct
from dataclasses import replace
from random import Random

import pytest

from hetertrain_cloud.control.releases.create.packing import Packing
from hetertrain_cloud.control.releases.create.spans import find_spans
from hetertrain_cloud.store.file_store import FolderStore
from hetertrain_core.base.errors import PayloadError
from hetertrain_core.base.logging import silent_logger
from hetertrain_core.protocol.messages import Assignment, WantedJob
from hetertrain_core.releases.files import difference
from hetertrain_core.releases.files.difference import pack_file, unpack_file
from hetertrain_core.releases.files.ways import choose_ways, span_name
from hetertrain_core.releases.packages.packages import archive, digest_of, publish, sign_release
from hetertrain_core.releases.release import Manifest
from hetertrain_vehicle.releases import package_files
from hetertrain_vehicle.releases.assignment import JobChoice
from tests.support.nodes.car import Car
from tests.support.nodes.publishers import ANNA, LIST
from tests.support.nodes.releases import whole_number

LAYERS = [Random(layer).randbytes(4 * (3000 + layer)) for layer in range(12)]
BACKBONE_BYTES, SMALL_BYTES = sum(map(len, LAYERS)), 4000


def weights_file(seed, head=b""):
    """Return the layers in another order, between headers of any length."""
    chance = Random(seed)
    layers = chance.sample([*LAYERS, head], len(LAYERS) + 1)
    return b"".join(bytes(chance.randrange(1, 60)) + layer for layer in layers)


class Cloud:
    """A job whose package has the backbone, and whose releases have it in two formats."""

    def __init__(self, folder) -> None:
        self.folder, self.code, self.earlier = folder, folder / "task", []
        self.code.mkdir(parents=True)
        (self.code / "__init__.py").write_text("PACKAGE_FILES = ['backbone.pt']")
        (self.code / "backbone.pt").write_bytes(weights_file("checkpoint"))
        self.package = publish(archive(self.code), "anna", ANNA, LIST)

    def release(self, watch=""):
        number = len(self.earlier) + 1
        exported, head = self.folder / str(number), Random(-number - 99).randbytes(500)
        exported.mkdir()
        for name in ("model.safetensors", "model.pte"):
            (exported / name).write_bytes(weights_file(name, head))
        self.packing = Packing(
            exported, FolderStore(self.folder / "store"), self.earlier, self.code
        )
        files = self.packing.files
        self.earlier = [files, *self.earlier]
        manifest = Manifest(
            job="slope", number=number, version=1, files=files, watch=watch, reports=3
        )
        signed = sign_release(manifest.text().encode(), "anna", ANNA, LIST)
        return replace(signed, packed=tuple(self.packing.ways))


class Vehicle(Car):
    def __init__(self, directory, cloud, **settings) -> None:
        super().__init__(directory)
        self.cloud = cloud
        self.settings = self.settings.model_copy(update={"allow_weak_sandbox": True} | settings)
        self.choice = JobChoice(self.settings, silent_logger())
        self.store.mkdir(parents=True)
        self.start()

    def train(self) -> None:
        job = WantedJob(job="slope", task="task:A", package=digest_of(self.cloud.package))
        self.choice.take(Assignment(node="car", number=1, jobs=(job,)))
        (self.store.parent / "package").write_bytes(self.cloud.package)
        self.choice.install(self.store.parent / "package")

    def leave_job(self, number=2) -> None:
        self.choice.take(Assignment(node="car", number=number))
        assert not list((self.settings.directory / "packages").iterdir())

    def download(self, release) -> int:
        """Take a release; return the bytes that this has cost."""
        self.order(release)
        num_bytes = 0
        for _ in range(4):
            self.look(20.0)
            for file in self.releases.lacks:
                if not (self.store / file).exists():
                    content = (self.cloud.folder / "store" / file).read_bytes()
                    num_bytes += (self.store / file).write_bytes(content)
        for path in self.store.iterdir():
            path.unlink()
        return num_bytes


@pytest.fixture
def cloud(tmp_path):
    return Cloud(tmp_path / "cloud")


@pytest.fixture
def car(tmp_path, cloud):
    return Vehicle(tmp_path / "car", cloud)


@pytest.mark.parametrize("has_job_ended", [False, True])
def test_a_release_is_rebuilt_from_the_package_as_announced(cloud, car, has_job_ended):
    car.train()
    if has_job_ended:
        car.leave_job()
    num_bytes = car.download(cloud.release())
    assert (whole_number(car.folder), num_bytes < SMALL_BYTES) == (1, True)
    announced = {each["having"]: each["bytes"] for each in cloud.packing.downloads("")}
    assert announced["the job's package"] == num_bytes


def test_without_the_package_the_backbone_comes_once_for_all_formats_and_releases(cloud, car):
    num_bytes = car.download(cloud.release())
    assert BACKBONE_BYTES < num_bytes < BACKBONE_BYTES + 2 * SMALL_BYTES
    assert cloud.packing.downloads("")[0]["bytes"] == num_bytes
    assert car.download(cloud.release()) < SMALL_BYTES
    cloud.release()  # It misses this one.
    assert car.download(cloud.release()) < SMALL_BYTES
    assert whole_number(car.folder) == 4


def test_a_single_format_needs_no_other_file(tmp_path, cloud):
    car = Vehicle(tmp_path / "car", cloud, model_formats=("pte",))
    assert car.download(cloud.release()) == cloud.packing.downloads("")[0]["formats"]["pte"]
    assert {p.name for p in (car.folder / "current").glob("[!.]*")} == {
        "manifest.json",
        "model.pte",
    }


def test_whole_files_replace_a_damaged_backbone(cloud, car):
    car.train()
    (car.choice.code / "task" / "backbone.pt").write_bytes(weights_file("damaged"))
    assert car.download(cloud.release()) > BACKBONE_BYTES
    assert whole_number(car.folder) == 1


def test_the_backbone_of_an_ended_job_is_deleted_in_time(car):
    car.train()
    car.leave_job()
    (kept,) = (car.settings.directory / "bases").iterdir()
    os.utime(kept, (0, kept.stat().st_mtime - package_files.KEPT_SECONDS - 1))
    car.leave_job(3)
    assert not kept.exists()


def test_an_older_agent_is_offered_no_spans_whichever_files_it_has(cloud):
    cloud.release()
    ways, store = cloud.release().packed, cloud.folder / "store"
    here = {path.name for path in store.iterdir()} | {digest_of(weights_file("checkpoint"))}
    taken = [(base, packed) for _, base, packed in ways if base is None or base in here]
    assert sum(base is None for base, _ in taken) == 2 < len(taken) < len(ways)
    assert {(store / packed).read_bytes()[:4] for _, packed in taken} == {b"\x28\xb5\x2f\xfd"}


def test_a_pinned_vehicles_downloads_are_small_whatever_its_verdicts(tmp_path, cloud):
    releases = [cloud.release("error <= 0.2 for 3s") for _ in range(3)]
    costs = []
    for errors in ((0.1, 0.1, 0.1, 0.1), (0.1, 9.0, 9.0, 0.1)):
        car = Vehicle(tmp_path / str(errors), cloud)
        car.train()
        car.settings = car.settings.model_copy(update={"key_holder_fingerprint": "0" * 64})
        car.start()
        costs.append([])
        for release, error in zip([*releases, releases[0]], errors, strict=True):
            costs[-1].append(car.download(release))
            car.drive(6, error)
        assert whole_number(car.folder) == 1
    assert costs[0] == costs[1]
    assert 0 < min(costs[0]) <= max(costs[0]) < SMALL_BYTES


def test_files_that_are_differences_to_each_other_come_whole():
    ways = [
        ("a", None, "A"),
        ("a", span_name("b"), "1"),
        ("b", None, "B"),
        ("b", span_name("a"), "2"),
    ]
    assert choose_ways(ways, "ab", ()) == {"a": (None, "A"), "b": (None, "B")}


def test_spans_cross_blocks(tmp_path, monkeypatch):
    monkeypatch.setattr(difference, "BLOCK_BYTES", 5000)
    file, base, packed, out = (tmp_path / name for name in "abcd")
    num_bytes = file.write_bytes(weights_file(1, b"head"))
    base.write_bytes(weights_file(2))
    assert pack_file(file, base, packed, find_spans(file, base)) < SMALL_BYTES
    unpack_file(packed, base, out, num_bytes)
    assert out.read_bytes() == file.read_bytes()


@pytest.mark.parametrize(
    ("num_bytes", "spans"),
    [(24, (0, 1 << 63, 4)), (48, (0, 0, 8, 4, 0, 8)), (23, (0, 0, 4)), (1 << 31, (0, 0, 4))],
)
def test_malformed_spans_are_refused(tmp_path, num_bytes, spans):
    packed, base = tmp_path / "packed", tmp_path / "base"
    base.write_bytes(bytes(16))
    packed.write_bytes(struct.pack(f"<II{len(spans)}Q", 0x184D2A50, num_bytes, *spans))
    with pytest.raises(PayloadError, match="spans"):
        unpack_file(packed, base, tmp_path / "out", 16)
