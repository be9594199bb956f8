"""The parts of a drive share a key, different drives do not, and other keys stay as they were."""

import gzip
import shutil
from datetime import UTC, datetime

import numpy as np
import pytest

from hetertrain import is_held_out, read_trips
from hetertrain_bench.cost.log_files import write_frames
from hetertrain_core.base.errors import SettingsError
from tests.support.logs.drives import DBC, frame

START, BOOT = 1_780_000_000, 1_577_836_800


def write(path, start, value=0, size=20, step=1):
    path.parent.mkdir(parents=True, exist_ok=True)
    text = "time [s],Speed\n" + "".join(f"{start + n * step},{value + n}\n" for n in range(size))
    path.write_bytes(gzip.compress(text.encode()) if path.suffix == ".gz" else text.encode())
    return path


def keys(folder, **options):
    """Return the keys by each trip's first value."""
    trips = read_trips(folder, ["Speed"], **{"rate": 1, "hold_seconds": 300} | options)
    return dict(sorted((int(trip["Speed"][0]), trip.key) for trip in trips))


def test_keys_that_were_right_are_the_same_as_in_earlier_releases(tmp_path):
    files = [
        ("car-1/trip-1.csv", START, "1780000000"),
        ("car-1/trip-2.csv", START + 320, "1780000320"),
        ("car-1/van-1.csv", START + 400, "1780000400"),
        ("car-2/trip-1.csv", START, "1780000000"),
        ("car-3/trip-1.csv", START + 60, "1780000060"),
        ("day-1.csv", 0, "day-1.csv@0"),
        ("day-2.csv.gz", 0, "day-2.csv@0"),
        ("day-3.csv.1", 130, "day-3.csv@2"),
        ("job/00000001-20260601T100000Z.csv.gz", 0, "recording #00000001"),
        ("job/00000002-20260601T100022Z.csv.gz", 0, "recording #00000002"),
    ]
    for n, (name, start, _) in enumerate(files):
        write(tmp_path / name, start, n)
    assert list(keys(tmp_path).values()) == [key for *_, key in files]


@pytest.mark.parametrize(
    ("name", "start", "step", "key"),
    [
        ("part{}.csv", START, 20, "1780000000"),
        ("part{}.csv", START, 15, "1780000000"),
        ("part{}.csv", START, 200, "1780000000"),
        ("hour{}/log.csv", START, 20, "1780000000"),
        ("part{}.csv", 0, 20, "part0.csv@0"),
    ],
)
def test_rotated_files_take_the_key_of_the_first(tmp_path, name, start, step, key):
    for n in range(20):
        write(tmp_path / name.format(n), start + step * n, n)
    if start:
        write(tmp_path / "a copy.csv", start + step * 7, 7)
    assert set(keys(tmp_path).values()) == {key}


@pytest.mark.parametrize("suffix", [".asc", ".blf"])
def test_files_that_each_count_from_zero_are_joined_by_their_headers(tmp_path, suffix):
    (dbc := tmp_path / "car.dbc").write_text(DBC)
    for n, start in enumerate((0, 20, 4000)):
        write_frames(tmp_path / f"{n}{suffix}", [frame(start + t, 4, [n, 0]) for t in range(20)])
    assert list(keys(tmp_path, dbc=dbc).values()) == [f"{n}{suffix}@0" for n in (0, 0, 2)]


def test_vehicles_that_drive_at_the_same_time_keep_their_own_parts(tmp_path):
    for n in range(9):
        write(tmp_path / f"car{n // 3}-{n % 3}.csv", START + n // 3 + n % 3 * 20, n)
    assert keys(tmp_path) == {n: str(START + n // 3) for n in range(9)}


def test_a_recording_continues_only_within_its_trip(tmp_path):
    starts = [(0, 0), (20, 9000), (900, 9880), (950, 11_000), (0, 11_030)]  # The clock is set once.
    for n, (start, wall) in enumerate(starts):
        date = datetime.fromtimestamp(START + wall, UTC)
        write(tmp_path / f"{2 * n + 1:08}-{date:%Y%m%dT%H%M%SZ}.csv.gz", start, n)
    assert list(keys(tmp_path).values()) == [f"recording #{n:08}" for n in (1, 1, 1, 7, 9)]


def test_a_logger_that_never_stops_is_split_by_day(tmp_path):
    for n in range(6):
        write(tmp_path / f"{n}.csv", BOOT + n * 43_200, n, size=216, step=200)
    assert keys(tmp_path, rate=0.005) == {n: str(BOOT + n // 2 * 86_400) for n in range(6)}


@pytest.mark.parametrize(
    ("name", "start"), [("drive{}.csv", BOOT), ("{}/log.csv", BOOT), ("can.csv.{}", 0)]
)
def test_drives_with_the_same_start_get_distinct_keys_that_last(tmp_path, name, start):
    for n in range(20):
        write(tmp_path / "a" / name.format(n), start, n)
        write(tmp_path / "b" / f"{name.format(30 - n)}.gz", start, n + 1, size=40)
    before, after = keys(tmp_path / "a"), keys(tmp_path / "b", rate=2)
    assert len(set(before.values())) == 20
    assert [after[n] for n in range(1, 20)] == [before[n] for n in range(1, 20)]
    assert before[0].endswith("#293fe3b9635b")


@pytest.mark.parametrize("start", [0, BOOT])
def test_rotated_parts_find_their_drive_although_the_clock_restarts(tmp_path, start):
    for n in range(24):
        write(tmp_path / f"can.csv.{23 - n}".removesuffix(".0"), start + n % 2 * 20, n)
    found = list(keys(tmp_path).values())
    assert (found[::2], len(set(found))) == (found[1::2], 12)


def test_a_clock_that_restarts_leaves_drives_on_both_sides(tmp_path):
    for n in range(20):
        rows = "".join(f"2020-01-01 00:00:{second:02},{n}\n" for second in range(20))
        (tmp_path / f"drive{n}.csv").write_text(f"time,Speed\n{rows}")
    assert 0 < len(read_trips(tmp_path, ["Speed"], rate=1).split()[1]) < 10


def test_a_copy_and_an_export_keep_the_key_of_their_drive(tmp_path):
    shutil.copy(write(tmp_path / "a.csv", START), tmp_path / "copy.csv")
    write(tmp_path / "a.tsv", START, 0.01)
    assert [trip.key for trip in read_trips(tmp_path, ["Speed"], rate=1)] == [str(START)] * 3


def test_a_number_is_a_key_like_its_text():
    for kind in (int, float, np.int64, np.float32):
        assert [n for n in range(20) if is_held_out(kind(n))] == [8, 9]
    for key in (None, 0.5, float("nan"), ["a"]):
        with pytest.raises(SettingsError):
            is_held_out(key)


def test_times_of_day_that_meet_by_chance_do_not_join_drives(tmp_path):
    for n, start in enumerate((36_000, 50_000, 36_020)):
        write(tmp_path / f"day{n}.csv", start, n)
    assert list(keys(tmp_path).values()) == ["day0.csv@600", "day1.csv@833", "day2.csv@600"]
