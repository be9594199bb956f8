"""One job's aggregator with its stores, and no broker."""

from __future__ import annotations

import json
import shutil
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from queue import SimpleQueue

import pytest

from hetertrain_cloud.aggregator.driver import VERSIONS_AHEAD_MAX
from hetertrain_cloud.aggregator.replay import replay
from hetertrain_cloud.aggregator.run_id import run_id_at
from hetertrain_cloud.store.checkpoints import (
    ROLLBACK_FILE,
    CheckpointStore,
    checkpoint_path,
    write_model,
)
from hetertrain_cloud.store.history import NEWEST_FILE, JobHistory
from hetertrain_core.base.errors import SettingsError
from hetertrain_core.base.logging import configure, get_logger
from hetertrain_core.learning.tiers import TIERS
from hetertrain_core.link.uplink.uplink import Uplink
from hetertrain_core.protocol.exchanges.model_content import VersionFloor
from hetertrain_core.protocol.frames import pack
from hetertrain_core.protocol.model import Checkpoint
from hetertrain_core.storage.database import PAGE_BYTES
from hetertrain_core.storage.store import FILE
from hetertrain_core.storage.writer import Lane, WriterThreads
from hetertrain_core.transport import mqtt
from tests.support.builders import SlowDisk, make_state, make_update
from tests.support.cloud.jobs.job_driver import LAYOUT, NOW, TENSORS, make_versions, start
from tests.support.waiting import WAIT_SECONDS

YEAR = 365 * 86_400.0


def versions(directory: Path) -> list[int]:
    return [row["version"] for row in JobHistory(directory).after(0)]


def test_a_version_is_in_the_history_as_soon_as_it_is_written_and_no_sooner(tmp_path: Path) -> None:
    driver, disk = start(tmp_path), SlowDisk()
    driver.start(0.0, disk)
    make_versions(driver, 1)
    assert versions(tmp_path) == []
    written = disk.perform("write")
    assert versions(tmp_path) == [1]
    driver.store.abandon()  # As a kill does, before anybody hears of it.

    again = start(tmp_path)

    assert again.machine.checkpoint.version == 1
    assert (written.error, versions(tmp_path)) == (None, [1])


def test_versions_that_a_power_cut_may_have_taken_are_skipped(tmp_path: Path) -> None:
    driver = start(tmp_path)
    make_versions(driver, 3)
    before = driver.machine.checkpoint
    driver.store.note("boot", "the machine's life before")
    driver.store.commit(0.0)
    driver.store.abandon()

    driver = start(tmp_path)
    after = driver.machine.checkpoint
    assert after.version == 3 + VERSIONS_AHEAD_MAX
    assert after.digest() == before.digest()
    make_versions(driver, 1)
    newest = driver.machine.checkpoint
    driver.store.abandon()

    driver = start(tmp_path)
    assert driver.machine.checkpoint.version == after.version + 1
    assert driver.machine.checkpoint.digest() == newest.digest()


def test_versions_go_ahead_of_a_stalled_disk_in_order_and_no_further_than_are_skipped(
    tmp_path: Path,
) -> None:
    driver, disk, announced = start(tmp_path), SlowDisk(), list[int]()
    driver.start(0.0, disk)

    def go_on(lane: Lane) -> None:
        while any(job.lane == lane for job in disk.jobs):
            driver.written(disk.perform(lane), 1.0)
            assert driver.cell.downlink.broadcaster.model is not None
            announced.append(driver.cell.downlink.broadcaster.model.version)

    for _ in range(VERSIONS_AHEAD_MAX + 8):
        make_versions(driver, 1)
        go_on("write")
    assert max(announced) == VERSIONS_AHEAD_MAX - 1, "the next one is what a power cut skips to"
    driver.written(disk.perform("sync"), 1.0)  # The first versions are durable, not all.
    make_versions(driver, 1)
    go_on("write")
    go_on("sync")
    go_on("write")
    assert announced == sorted(announced)
    assert announced[-1] == driver.machine.checkpoint.version


def test_a_job_whose_log_lost_its_end_goes_on_as_another_run(tmp_path: Path) -> None:
    run_id = run_id_at(NOW, 0)
    driver = start(tmp_path, run_id=run_id)
    make_versions(driver, 3)
    log = tmp_path / f"{FILE}-wal"
    left = tmp_path / "left"
    left.mkdir()
    shutil.copytree(tmp_path / "checkpoints", left / "checkpoints")
    for name in (FILE, NEWEST_FILE):
        shutil.copy(tmp_path / name, left)
    whole = bytearray(log.read_bytes())
    whole[-PAGE_BYTES * 3] ^= 1
    (left / log.name).write_bytes(whole)

    again = start(left, run_id=run_id)

    assert again.store.damage == "", "it looks whole"
    assert again.machine.checkpoint.version < 3
    assert again.machine.gate.run_id > run_id


@pytest.mark.parametrize("keep_journal", [False, True])
def test_the_history_of_versions_is_bounded_unless_the_journal_is_kept(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, *, keep_journal: bool
) -> None:
    monkeypatch.setattr("hetertrain_cloud.store.history.VERSIONS_BYTES_MAX", 20_000)
    (tmp_path / "promoted").mkdir()
    checkpoint_path(tmp_path / "promoted", 7).touch()
    driver = start(tmp_path, keep_journal=keep_journal)
    make_versions(driver, 100)
    if keep_journal:
        assert versions(tmp_path) == list(range(1, 101))
        return
    promoted, first, *rest = JobHistory(tmp_path).after(0)
    assert promoted["version"] == 7
    assert [row["version"] for row in rest] == list(range(first["version"] + 1, 101))
    assert 19_000 < rest[-1]["bytes_until"] - first["bytes_until"] < 20_000


def test_the_newest_checkpoint_is_that_of_the_greatest_version(tmp_path: Path) -> None:
    """A file's name has eight digits, until there are more versions."""
    store = CheckpointStore(tmp_path, LAYOUT)
    for version in range(99_999_998, 100_000_003):
        store.save(Checkpoint(version, *LAYOUT.flatten(TENSORS)), {})
    newest = store.load()
    assert newest is not None
    assert newest.checkpoint.version == 100_000_002


def test_the_log_tells_a_new_job_from_one_that_goes_on_and_counts_what_was_merged(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    configure(json=True)
    driver = start(tmp_path, log=get_logger())
    make_versions(driver, 2)
    huge = replace(make_update("n1", 1, 500.0, base_version=2), layout=LAYOUT.digest, run_id="run")
    driver._take_cell(huge, 9.0)
    driver.tick(9.0)
    driver.close(9.0)
    start(tmp_path, log=get_logger()).close(9.0)

    logged = [json.loads(line) for line in capsys.readouterr().err.splitlines()]
    told = [(each["event"], each.get("version"), each.get("updates")) for each in logged]
    assert told[0] == ("job_began", 0, None)
    assert [each for each in told if each[0] == "version_cut"] == [
        ("version_cut", 1, 1),
        ("version_cut", 2, 1),
        ("version_cut", 3, 1),
    ]
    assert told[-1] == ("aggregator_recovered", 3, None)


def roll_back(directory: Path) -> None:
    write_model(directory / ROLLBACK_FILE, LAYOUT, Checkpoint(1, *LAYOUT.flatten(TENSORS)), {})


def lose_journal(directory: Path) -> None:
    (directory / FILE).unlink()


def lose_all_but_the_newest_version(directory: Path) -> None:
    lose_journal(directory)
    shutil.rmtree(directory / "checkpoints")


@pytest.mark.parametrize("change", [roll_back, lose_journal, lose_all_but_the_newest_version])
def test_a_later_run_has_a_greater_name_though_the_clock_went_back(
    tmp_path: Path, change: Callable[[Path], None]
) -> None:
    """Nodes that ask for signatures take no version of a run with a lesser name."""
    names = []
    for life in range(3):
        driver = start(tmp_path, run_id=run_id_at(NOW - life * YEAR, life))
        names.append(driver.machine.gate.run_id)
        make_versions(driver, 3)
        driver.close(9.0)
        change(tmp_path)
    assert names == sorted(set(names))


def heartbeat(node: str, newest: VersionFloor, **said: object) -> mqtt.Received:
    """Return what a node says first that knows a run of versions."""
    uplink = Uplink(make_state(node), TIERS["t2"], version_floor=newest)
    (sent,) = uplink.connected(0.0).send
    assert uplink.state.run_id == newest.run_id
    return mqtt.Received(sent.topic, pack(replace(uplink.state, **said)) if said else sent.frame)


def test_a_job_that_lost_its_disk_begins_a_run_that_its_nodes_take_for_a_later_one(
    tmp_path: Path,
) -> None:
    """By what the nodes know, where the clock went back too."""
    driver = start(tmp_path, run_id=run_id_at(NOW, 0))
    known = [VersionFloor(run_id_at(NOW + years * YEAR, 7), 28, 4) for years in (-1, 1, 2)]
    for number, newest in enumerate(known):
        driver.take(heartbeat(f"n{number}", newest), 1.0)
    assert all(newest.may_follow(driver.machine.gate.run_id, 0) for newest in known)

    # One node cannot have the run renamed for ever, nor use up the names.
    run_id = driver.machine.gate.run_id
    driver.take(heartbeat("n0", VersionFloor(run_id_at(NOW + 3 * YEAR, 7), 28, 4)), 2.0)
    driver.take(heartbeat("n9", VersionFloor("f" * 12, 28, 4)), 2.0)
    assert driver.machine.gate.run_id == run_id
    make_versions(driver, 1)
    driver.close(9.0)
    assert start(tmp_path, run_id=run_id_at(NOW, 1)).machine.gate.run_id == run_id


def test_a_new_job_whose_nodes_hold_versions_of_another_run_begins_on_demand_only(
    tmp_path: Path,
) -> None:
    """Its state is elsewhere, or on a disk that can be put back."""
    first = heartbeat("n0", VersionFloor(run_id_at(NOW - YEAR, 7), 28, 4), version=28)
    for life in range(2):
        driver = start(tmp_path, run_id=run_id_at(NOW, life))
        with pytest.raises(SettingsError, match=r"n0 holds version 28 .*--new-run"):
            driver.take(first, 1.0)
        driver.close(9.0)

    driver = start(tmp_path, run_id=run_id_at(NOW, 2), new_run=True)
    driver.take(first, 1.0)
    make_versions(driver, 1)
    driver.close(9.0)
    driver = start(tmp_path, run_id=run_id_at(NOW, 3))
    driver.take(first, 1.0)
    assert driver.machine.checkpoint.version == 1
    driver.close(9.0)
    lose_all_but_the_newest_version(tmp_path)
    start(tmp_path, run_id=run_id_at(NOW, 4)).take(first, 1.0)


def test_a_job_that_keeps_its_journal_replays_from_its_first_version(tmp_path: Path) -> None:
    driver = start(tmp_path, keep_journal=True)
    make_versions(driver, 100)
    driver.close(0.0)
    found = replay(tmp_path, LAYOUT)
    assert (found.first_version, found.last_version, found.is_clean) == (0, 100, True)


def test_a_job_ends_only_when_its_last_version_is_stored_and_so_offered_for_evaluation(tmp_path):
    driver, written = start(tmp_path), SimpleQueue()
    driver.start(0.0, WriterThreads(written.put))
    make_versions(driver, 1)
    assert driver.machine.checkpoint.version == 1
    assert not driver.finish()
    while not driver.finish():
        driver.tick(10.0)
        driver.written(written.get(timeout=WAIT_SECONDS), 10.0)
    assert driver.versions.history.row(1)
    driver.close(10.0)
