"""The space and age limits of recordings, and thinning."""

from __future__ import annotations

import errno
import gzip
import os
import shutil
from dataclasses import replace
from datetime import UTC, datetime
from types import SimpleNamespace

import pytest

import hetertrain
from hetertrain_core.base.logging import silent_logger
from hetertrain_core.protocol.rules.recording import RecordingStatus
from hetertrain_vehicle.recording import recorder as recorder_module
from hetertrain_vehicle.recording import trip_file
from hetertrain_vehicle.recording.archive import DAY_SECONDS, Archive, num_expired
from hetertrain_vehicle.rules.budgets import BudgetLedger, BudgetLimits
from tests.support.nodes.recording import PLAN, WALL, Car, rows, settings_in


def noise(_seconds):
    return {"Speed": os.urandom(60).hex(), "Rpm": os.urandom(60).hex()}


@pytest.mark.slow
def test_the_bound_deletes_only_the_recorders_own_oldest_files(tmp_path):
    car = Car(tmp_path, record_mib=1).drive(10).park()
    (first,) = car.files()
    foreign = [first.with_name(n) for n in ("00000000-20200101T000000Z.csv.gz", "mine.csv.gz")]
    foreign.append(first.parents[1] / ".open" / "job" / "99999999-20200101T000000Z.csv.gz")
    for path in foreign:
        path.write_bytes(gzip.compress(b"time,Speed\n0,1\n"))
    shutil.copy(first, foreign[1])
    for _ in range(20):
        car.drive(50, noise)
        own = set(car.settings.recordings_directory.rglob("*.gz")) - set(foreign)
        assert sum(path.stat().st_size for path in own) <= 1 << 20
    numbers = sorted(int(path.name[:8]) for path in own)
    assert numbers == list(range(numbers[0], numbers[-1] + 1))
    assert (first.exists(), len(own) >= 7, all(map(os.path.exists, foreign))) == (False, True, True)


def test_flushes_allocate_nothing_and_a_finished_file_keeps_no_spare_blocks(tmp_path):
    car = Car(tmp_path).drive(10, noise)
    (path,) = car.recorder.archive.open_paths()
    before = path.stat()
    after = car.drive(30, noise) and path.stat()
    # A file system may add a block for its own list of the file's blocks.
    assert 512 * (after.st_blocks - before.st_blocks) <= 4096 < (after.st_size - before.st_size) / 2
    assert len(rows(path)) > 200
    Car(tmp_path).drive(10, noise).park()  # After a power cut.
    spare = [each.stat().st_blocks * 512 - each.stat().st_size for each in car.files()]
    assert (len(spare), max(spare) < 16_384) == (2, True)


def test_recordings_do_not_count_as_state(tmp_path):
    car = Car(tmp_path).drive(20, noise).park()
    assert (
        BudgetLedger(car.settings.directory, BudgetLimits(disk_mib=1), silent_logger()).room_bytes(
            0
        )
        == 1 << 20
    )


@pytest.mark.parametrize("is_sudden", [True, False])
def test_a_full_disk_loses_nothing_older_and_recording_resumes(tmp_path, monkeypatch, is_sudden):
    def fail(_descriptor):
        raise OSError(errno.ENOSPC, "No space left on device")

    car = Car(tmp_path).drive(10).park().drive(12)
    before = {path: path.read_bytes() for path in tmp_path.rglob("*.gz")}
    with monkeypatch.context() as patch:
        if is_sudden:
            patch.setattr(os, "fdatasync", fail)
        else:
            patch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=1 << 20))
        assert car.drive(20).status() is RecordingStatus.DISK_FULL
        assert {path: path.read_bytes() for path in tmp_path.rglob("*.gz")} == before
    assert car.drive(10).status() is RecordingStatus.COLLECTING
    assert rows(car.park().files()[1])[-1][0] == "41.9"


@pytest.mark.parametrize(
    ("written", "today", "expired"),
    [
        ([0, 10, 20], 35, 1),
        ([0, 10, 20], 150, 3),
        ([0, 10, 20], -WALL / DAY_SECONDS, 0),
        ([0, 10, 20], 365, 0),
        ([0, 10, 20], 3000, 0),
        ([-WALL / DAY_SECONDS, 10], 20, 0),
        ([-WALL / DAY_SECONDS, 10], 41, 2),
        ([0, 3000, 5], 20, 0),
        ([3000, 3010, 5], 30, 1),
    ],
)
def test_files_expire_by_age_but_not_by_a_wrong_clock(written, today, expired):
    times = [WALL + DAY_SECONDS * day for day in written]
    assert num_expired(times, WALL + DAY_SECONDS * today, days=30) == expired


def test_old_files_are_deleted_after_the_owner_has_ended_recording(tmp_path):
    (file,) = Car(tmp_path).drive(10).park().files()
    os.utime(file, (WALL - 3 * DAY_SECONDS,) * 2)
    Car(tmp_path, {}, record_signals=(), record_days=2).park(1)
    assert not list(tmp_path.rglob("*.gz"))


THIN = replace(PLAN, thin=True)


def write_trip(settings, number, day, *, job="job", trip=None, seconds=(0.1, 0.2)):
    """Write a finished file that takes one block of the disk."""
    wall = WALL + day * DAY_SECONDS
    name = f"{number:08}-{datetime.fromtimestamp(wall, UTC):%Y%m%dT%H%M%SZ}.csv.gz"
    path = settings.recordings_directory / job / name
    path.parent.mkdir(parents=True, exist_ok=True)
    first, last = (round(10 * each) for each in seconds)
    lines = [f"{row / 10},{number},800\n" for row in range(first, last + 1)]
    rows = trip_file.first_rows_member(lines, trip or number, job, "")
    footer = trip_file._member(b"", f"complete rows: {len(lines)}")
    path.write_bytes(trip_file.header_member(PLAN, {}) + rows + footer)
    os.utime(path, (wall, wall))


def archive_of(settings, plans, num_blocks):
    archive = Archive(settings)
    archive.bytes_max = num_blocks * trip_file.BLOCK_BYTES
    archive.share(plans, {})
    return archive


def keys_of(settings):
    trips = hetertrain.read_trips(settings.recordings_directory / "job", ["Speed"], rate=10)
    return {trip.path.name: trip.key for trip in trips}


def test_thinning_keeps_the_year_and_moves_no_trip_to_the_other_side(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    settings = settings_in(tmp_path, record_days=400)
    for week in range(52):
        # Two files each. Only the date tells that a trip does not continue that of two weeks ago.
        first, began = 2 * week + 1, 10 + 100 * (week % 2) + 2 * (week // 2)
        for part in (0, 1):
            seconds = began + part, began + part + 0.9
            write_trip(settings, first + part, 7 * week, trip=first, seconds=seconds)
    before, archive = keys_of(settings), archive_of(settings, {"job": THIN}, 41)
    archive.make_room(0)
    after = keys_of(settings)
    assert (len(set(before.values())), len(after)) == (52, 40)
    assert after == {name: before[name] for name in after}
    assert archive.span("job", THIN) == (357, 400)
    archive.expire(WALL + 500 * DAY_SECONDS)
    assert min(each.written_at for each in archive.files) >= WALL + 100 * DAY_SECONDS


def test_a_job_that_thins_and_one_that_does_not_each_keep_half_of_the_space(tmp_path):
    settings = settings_in(tmp_path, record_days=400)
    for day in range(40):
        write_trip(settings, 2 * day + 1, day)
        write_trip(settings, 2 * day + 2, day, job="other")
    archive = archive_of(settings, {"job": THIN, "other": PLAN}, 20)
    archive.make_room(0)
    assert [each.job for each in archive.files].count("job") == 10
    assert (archive.span("job", THIN), archive.span("other", PLAN)) == ((39, 400), (9, 9))


def test_a_vehicle_foresees_how_many_days_its_space_will_hold(tmp_path):
    settings = settings_in(tmp_path, record_days=400)
    for day in range(11):
        write_trip(settings, day + 1, day)
    assert archive_of(settings, {"job": PLAN}, 55).span("job", PLAN) == (10, 50)


def test_a_trip_that_is_larger_than_the_space_keeps_its_end(tmp_path):
    settings = settings_in(tmp_path)
    for number in range(1, 7):
        write_trip(settings, number, 0, trip=1)
    (archive := archive_of(settings, {"job": THIN}, 4)).make_room(0)
    assert [int(each.path.name[:8]) for each in archive.files] == [3, 4, 5, 6]


def test_the_files_of_one_trip_name_it_also_after_a_power_cut(tmp_path, monkeypatch):
    monkeypatch.setattr(recorder_module, "FILE_SECONDS_MAX", 10.0)
    Car(tmp_path).drive(30).park().drive(30)
    assert [each.trip for each in Car(tmp_path).recorder.archive.files] == [1, 1, 3, 3]
