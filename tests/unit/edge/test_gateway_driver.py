"""A gateway with its stores, and no broker."""

from __future__ import annotations

import resource
import sqlite3
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import pytest

from hetertrain_core.protocol import topics
from hetertrain_core.protocol.exchanges.model_content import VersionFloor
from hetertrain_core.protocol.frames import pack, unpack
from hetertrain_core.storage.store import FILE, WAIT_SECONDS
from hetertrain_core.transport import mqtt
from tests.support.builders import SlowDisk, make_state
from tests.support.nodes.gateway import USUAL, Gateway


def test_heartbeats_and_versions_go_on_while_a_gateways_disk_does_not_answer(
    tmp_path: Path,
) -> None:
    gateway, disk = Gateway(tmp_path), SlowDisk()
    driver = gateway.driver
    gateway.give_version(1, 1.0)
    driver.store.writer = disk
    gateway.send("n0", 1, 1, 2.0)
    gateway.north.sent.clear()
    for moment in range(3, 33):
        driver.tick(float(moment))
    gateway.give_version(2, 33.0)

    beats = [unpack(item.frame) for item in gateway.north.sent if item.retain]
    assert len(beats) > 4
    assert "the disk has not answered for" in beats[-1].waiting_for
    assert driver.cell.downlink.broadcaster.model.version == 2
    assert (gateway.verdicts(), gateway.forwarded()) == ([], 0)
    while disk.jobs:
        driver.written(disk.perform(disk.jobs[0].lane), 34.0)
    assert (gateway.verdicts(), gateway.forwarded()) == ([("n0", 1, "merged")], 1)


def test_only_acknowledgements_wait_for_a_slow_disk(tmp_path: Path) -> None:
    gateway, disk = Gateway(tmp_path), SlowDisk()
    gateway.give_version(1, 1.0)
    gateway.driver.store.writer = disk
    gateway.send("n0", 1, 1, 2.0)
    while any(job.lane == "write" for job in disk.jobs):
        gateway.driver.written(disk.perform("write"), 2.1)
    assert (gateway.verdicts(), gateway.forwarded()) == ([], 1)
    while disk.jobs:
        gateway.driver.written(disk.perform("sync"), 9.0)
    assert gateway.verdicts() == [("n0", 1, "merged")]


@contextmanager
def full_disk() -> Iterator[None]:
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (0, limits[1]))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)


def test_a_gateway_on_a_full_disk_says_so_acknowledges_nothing_and_goes_on_when_there_is_room(
    tmp_path: Path,
) -> None:
    gateway = Gateway(tmp_path)
    driver = gateway.driver
    gateway.give_version(1, 1.0)
    with full_disk():
        gateway.send("n0", 1, 1, 2.0)
        for moment in range(3, 60):
            driver.tick(float(moment))
            assert driver.wakes_at > moment, "it does not wake without rest"
        gateway.send("n0", 1, 1, 60.0)
        gateway.give_version(2, 61.0)
        status = driver.status(62.0)
        assert status is not None
        assert status.waiting_code == "store"
        assert "disk" in driver.uplink.state.waiting_for
        assert gateway.verdicts() == []
        assert driver.cell.downlink.broadcaster.model.version == 2

    driver.tick(130.0)
    gateway.send("n0", 1, 1, 131.0)
    gateway.send("n1", 1, 2, 132.0)
    assert gateway.verdicts() == [("n0", 1, "merged"), ("n1", 1, "merged")]
    assert gateway.forwarded() == 1
    assert driver.status(133.0).version == 2


def test_a_partial_that_is_on_its_way_when_the_disk_fills_is_settled_once(tmp_path: Path) -> None:
    gateway = Gateway(tmp_path)
    driver = gateway.driver
    gateway.give_version(1, 1.0)
    gateway.send("n0", 1, 1, 2.0)
    assert gateway.forwarded() == 1
    seq = driver.offered
    with full_disk():
        gateway.settle("merged", 3.0)
        driver.tick(3.0 + WAIT_SECONDS)
        assert driver.status(9.0).waiting_code == "store"
    driver.tick(70.0)
    assert driver.offered == seq, "after a restart of the stores it goes up once more"
    gateway.settle("duplicate", 71.0)
    assert len(driver.stores.backlog) == 0
    assert driver.stores.backlog.outbox.pending() is None


def test_an_update_keeps_its_weight_through_two_power_cuts_without_the_cloud(
    tmp_path: Path,
) -> None:
    gateway = Gateway(tmp_path)
    for version in (1, 100, 101):
        gateway.give_version(version, 1.0)
    gateway.send("n0", 1, 101, 2.0)

    gateway = Gateway(tmp_path)
    assert gateway.driver.cell.downlink.broadcaster.model.version == 1
    gateway.send("n1", 1, 1, 3.0)
    assert gateway.verdicts() == [("n1", 1, "merged")]

    combiner = Gateway(tmp_path).driver.machine
    assert combiner.statistics[1] == USUAL


def test_a_node_with_a_newer_version_than_its_cell_is_not_refused_after_a_full_disk(
    tmp_path: Path,
) -> None:
    gateway = Gateway(tmp_path)
    gateway.give_version(1, 1.0)
    gateway.give_version(2, 2.0)
    gateway.send("n0", 1, 2, 3.0)

    gateway = Gateway(tmp_path)
    assert gateway.driver.cell.downlink.broadcaster.model.version == 1
    with full_disk():
        gateway.send("n1", 1, 2, 4.0)
    gateway.driver.tick(70.0)
    gateway.send("n1", 1, 2, 71.0)
    assert gateway.verdicts() == [("n1", 1, "merged")]


def test_a_cell_with_versions_of_its_own_is_served_after_a_restart_though_the_cloud_has_its_work(
    tmp_path: Path,
) -> None:
    gateway = Gateway(tmp_path, local_after_seconds=1.0)
    gateway.give_version(1, 1.0)
    gateway.driver.take("north", mqtt.Disconnected("gone"), 2.0)
    gateway.send("n0", 1, 1, 3.0)
    gateway.driver.tick(60.0)
    assert gateway.driver.status(60.0).local == 1
    gateway.settle("merged", 61.0)

    gateway = Gateway(tmp_path, local_after_seconds=1.0)
    gateway.send("n0", 2, 1, 1.0)
    assert gateway.verdicts() == [("n0", 2, "merged")]

    damage_notes(tmp_path / FILE, b"{", "local")
    gateway = Gateway(tmp_path, local_after_seconds=1.0)
    assert gateway.driver.cell.downlink.broadcaster.model.version == 1


def damage_notes(path: Path, text: bytes, name: str = "%") -> None:
    with closing(sqlite3.connect(path)) as database, database:
        changed = database.execute(
            "UPDATE notes SET text = CAST(? AS TEXT) WHERE name LIKE ?", (text, name)
        )
        assert changed.rowcount


def flip_a_bit(path: Path, table: str) -> None:
    """Damage the oldest content of a store."""
    with closing(sqlite3.connect(path)) as database, database:
        (content,) = database.execute(f"SELECT content FROM {table}").fetchone()
        flipped = content[:-1] + bytes([content[-1] ^ 1])
        database.execute(f"UPDATE {table} SET content = ? WHERE content = ?", (flipped, content))


def test_a_flipped_bit_in_a_gateways_backlog_costs_one_update_at_most_and_no_start(
    tmp_path: Path,
) -> None:
    gateway = Gateway(tmp_path)
    gateway.give_version(1, 1.0)
    for node in ("n0", "n1", "n2"):
        gateway.send(node, 1, 1, 2.0)
    flip_a_bit(tmp_path / FILE, "records")
    gateway.settle("rejected", 3.0)
    gateway.driver.tick(70.0)
    gateway.driver.tick(100.0)
    assert gateway.forwarded() == 2
    flip_a_bit(tmp_path / FILE, "pending")
    assert Gateway(tmp_path).driver.machine.nodes() == {"n1", "n2"}


@pytest.mark.parametrize("damaged", [b"{", b"\xff", b"aGV0", b""])
def test_a_gateway_whose_notes_are_damaged_brings_up_what_it_has_acknowledged(
    tmp_path: Path, damaged: bytes
) -> None:
    """Also what started from a version that the cloud does not name any more."""
    gateway = Gateway(tmp_path)
    gateway.give_version(1, 1.0)
    for node in ("n0", "n1", "n2"):
        gateway.send(node, 1, 1, 2.0)
    assert len(gateway.verdicts()) == 3
    gateway.driver.uplink.version_floor = VersionFloor("run", 1, 4)
    gateway.driver.keep(3.0)
    gateway.driver.close(3.0)
    damage_notes(tmp_path / FILE, damaged)

    gateway = Gateway(tmp_path)
    assert gateway.driver.uplink.version_floor is None
    gateway.give_version(9, 4.0)
    gateway.settle("merged", 5.0)
    gateway.driver.tick(8.0)

    assert gateway.forwarded() == 2
    assert gateway.driver.machine.nodes() == {"n1", "n2"}
    # The cloud takes them if they are weighed as is usual now.
    assert gateway.driver.machine.statistics[1] == USUAL


@pytest.mark.parametrize(("resting", "at_work"), [(0, 3), (2, 1), (3, 0)])
def test_a_gateway_stands_for_those_of_its_cell_that_take_part(
    tmp_path: Path, resting: int, at_work: int
) -> None:
    driver = Gateway(tmp_path).driver
    for number in range(3):
        state = make_state(f"car-{number}", cell="edge", active=int(number >= resting))
        driver.take(
            "south",
            mqtt.Received(topics.state(state.node, state.job, state.cell), pack(state)),
            1.0,
        )
    driver.tick(2.0)
    assert driver.uplink.state.active == at_work
