"""Resampling, trips, windows, the split and the cache."""

import gzip
import os
import shutil
from pathlib import Path

import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from hetertrain import Node, is_held_out, read_trips
from hetertrain._data.logs import cache_files, request
from hetertrain._data.logs.log import Signal
from hetertrain._data.logs.resampling import resample
from hetertrain._data.logs.split import trip_key
from hetertrain_core.base.errors import NoDataError, SettingsError, SignalError
from tests.support.machine.descriptors import open_files

START = 1_700_000_000


def write(path, times, values=None, heading="Speed [km/h]", *, is_old=True):
    path.parent.mkdir(parents=True, exist_ok=True)
    rows = zip(times, times if values is None else values, strict=True)
    path.write_text(f"time [s],{heading}\n" + "".join(f"{t},{v}\n" for t, v in rows))
    if is_old:
        os.utime(path, (START, START))
    return path


def read(source, **options):
    return read_trips(source, options.pop("signals", ["Speed"]), **{"rate": 1} | options)


def rows(trips):
    return [trip["Speed"].tolist() for trip in trips]


@pytest.fixture
def decoded(monkeypatch):
    names, real = [], request.read_log
    monkeypatch.setattr(
        request, "read_log", lambda p, *a, **k: names.append(p.name) or real(p, *a, **k)
    )
    return names


def entries():
    return list(Path(os.environ["XDG_CACHE_HOME"]).rglob("*.rows"))


@given(st.lists(st.integers(0, 400), min_size=1, unique=True), st.sampled_from([0.3, 1, 7]))
def test_a_row_has_the_latest_sample_if_that_is_recent_and_else_there_is_none(ticks, rate):
    times = np.sort(ticks) / 8
    stretches, values = resample([Signal("a", "", times, times)], rate, [2.0])
    grid = [start + n / rate for _, start, size in stretches for n in range(size)]
    every = (n / rate for n in range(400) if times[0] <= n / rate <= times[-1] + 1e-9)
    latest = {at: times[times <= at + 1e-9][-1] for at in every}
    expected = {at: time for at, time in latest.items() if at - time <= 2 + 1e-9}
    np.testing.assert_allclose(grid, list(expected))
    assert values[:, 0].tolist() == list(expected.values())


def test_a_trip_ends_at_silence_an_invalid_value_and_a_jump_back(tmp_path):
    write(tmp_path / "a.csv", [0, 1, 9, 10, 11, 12, 2, 3], [0, 1, 9, "nan", 11, 12, 2, 3])
    assert rows(read(tmp_path)) == [[0, 1, 1, 1], [9], [11, 12], [2, 3]]
    assert rows(read(tmp_path, hold_seconds={"Speed": 60}))[0] == [0, *[1] * 8, 9]


def test_samples_slightly_out_of_order_are_sorted(tmp_path):
    write(tmp_path / "a.csv", [0, 1.125, 0.875, 2])
    assert rows(read(tmp_path)) == [[0, 0.875, 2]]


def test_a_pause_of_years_costs_nothing_and_too_many_rows_are_refused(tmp_path):
    write(tmp_path / "a.csv", [0, 1, START, START + 1])
    write(tmp_path / "b.csv", range(0, 100_000, 200))
    trips = read(tmp_path, rate=1000)
    assert [len(trip) for trip in trips] == [1001, 1001]
    assert "lower the rate" in trips.skipped[0].reason


@pytest.mark.parametrize(
    "options",
    [
        {"rate": 0},
        {"rate": float("nan")},
        {"rate": 1e9},
        {"signals": []},
        {"signals": {"Speed"}},
        {"hold_seconds": {"Sped": 1}},
        {"dbc": "none.dbc"},
    ],
)
def test_wrong_arguments_are_refused(tmp_path, options):
    with pytest.raises(SettingsError):
        read(tmp_path, **options)


def test_windows_stay_within_a_trip_and_a_loader_with_workers_takes_them(tmp_path):
    write(tmp_path / "a.csv", range(6))
    write(tmp_path / "b.csv", range(6, 8))
    write(tmp_path / "c.csv", range(8, 11))
    windows = read(tmp_path).windows(3, step=2)
    shutil.rmtree(os.environ["XDG_CACHE_HOME"])
    (batch,) = torch.utils.data.DataLoader(windows, batch_size=8, num_workers=1, timeout=60)
    assert (
        batch[..., 0].tolist() == windows[:][..., 0].tolist() == [[0, 1, 2], [2, 3, 4], [8, 9, 10]]
    )
    assert (batch.dtype, windows.locate(-1)[0].path.name) == (torch.float32, "c.csv")


def test_units_are_converted_if_they_are_named_and_else_must_agree(tmp_path):
    write(tmp_path / "a.csv", [0], [36])
    write(tmp_path / "b.csv", [0], [10], "Speed [m/s]")
    with pytest.raises(SignalError, match=r"'m/s' in .*b\.csv, and in 'km/h'"):
        read(tmp_path)
    write(tmp_path / "c.csv", [0], [212], "Speed [°F]")
    trips = read(tmp_path, signals={"Speed": "km/h"})
    assert (rows(trips), trips.units) == ([[36], [36]], ("km/h",))
    assert "cannot be converted" in trips.skipped[0].reason
    assert rows(read(tmp_path, signals={"Speed": "degC"})) == [[100]]


def test_an_unknown_signal_gets_a_suggestion(tmp_path):
    write(tmp_path / "a.csv", range(3))
    with pytest.raises(SignalError, match=r"'sped'.*Speed"):
        read(tmp_path, signals=["sped"])


def test_without_a_trip_a_vehicle_tries_again_later(tmp_path):
    with pytest.raises(NoDataError, match="no log or recording on this node yet"):
        read(Node(id="car", data_directory=tmp_path / "none"))
    (tmp_path / "a.mf4").touch()
    with pytest.raises(NoDataError, match=r"1 of 1 files: .*a\.mf4"):
        read(tmp_path)


def test_damaged_files_and_cells_are_named_at_each_read(tmp_path, reports, decoded):
    write(tmp_path / "a.csv", range(4), [0, "?", 2, 3])
    (tmp_path / "b.blf").write_text("no log")
    (tmp_path / "notes.txt").touch()
    os.mkfifo(tmp_path / "pipe.log")
    for _ in range(2):
        cells, damaged, pipe = read(tmp_path).skipped
        assert str(cells).endswith("a.csv: skipped 1 cell")
        assert "b.blf: skipped the file: it does not begin" in str(damaged)
    assert reports == [cells, damaged, pipe] * 2
    assert decoded == ["a.csv", "b.blf", "pipe.log"]


def test_the_split_is_the_same_in_every_release():
    assert [n for n in range(20) if is_held_out(str(n))] == [8, 9]
    assert 1900 < sum(is_held_out(str(n)) for n in range(10_000)) < 2100


def test_a_vehicles_second_recording_is_held_out_and_then_at_least_one_in_eight():
    names = (f"wheels/{n:08}-2026030{n % 7 + 1}T080000Z.csv.gz" for n in range(1, 1001))
    held_out = [n for n, name in enumerate(names, 1) if is_held_out(trip_key(name, 0))]
    assert held_out[:4] == [2, 7, 12, 15]
    assert 195 <= len(held_out) <= 205
    assert np.diff(held_out).max() == 8


@pytest.mark.parametrize("start", [0, START])
def test_a_trip_keeps_its_side_when_files_come_go_grow_move_or_are_compressed(tmp_path, start):
    def sides(folder):
        parts = enumerate(read(folder).split(0.5))
        return {int(trip["Speed"][0]): side for side, trips in parts for trip in trips}

    def drive(n, size):
        first = start and start + 1000 * n
        return write(tmp_path / "a" / f"{n}.csv", range(first, first + size), [n] * size)

    paths = [drive(n, 2) for n in range(12)]
    before = sides(tmp_path / "a")
    paths[0].unlink(), drive(12, 2)
    for n, path in enumerate(paths[1:], 1):
        name = f"old-{n}" if start else n
        path.with_name(f"{name}.csv.gz").write_bytes(gzip.compress(drive(n, 90).read_bytes()))
        path.unlink()
    after = sides((tmp_path / "a").rename(tmp_path / "b"))
    assert set(before.values()) == {0, 1}
    assert [after[n] for n in range(1, 12)] == [before[n] for n in range(1, 12)]


def test_short_gaps_keep_a_drive_on_one_side_and_an_empty_side_says_why(tmp_path):
    write(tmp_path / "a.csv", [0, 100, 200, 900])
    trips = read(tmp_path)
    assert [trip.key for trip in trips] == ["a.csv@0"] * 3 + ["a.csv@15"]
    assert len(trips.split(0)[1].windows(1)) == 0
    with pytest.raises(NoDataError, match="every trip so far is held out"):
        trips.split(1)[0].windows(1)
    with pytest.raises(NoDataError, match="has 50 rows"):
        trips.windows(50)


def test_only_a_new_file_or_another_request_is_decoded(tmp_path, decoded):
    dbc = tmp_path / "car.dbc"
    dbc.write_text("one")
    for name in "ab":
        write(tmp_path / f"{name}.csv", range(3))
        read(tmp_path, dbc=dbc)
    assert decoded == ["a.csv", "b.csv"]
    dbc.write_text("two")
    read(tmp_path, dbc=dbc), read(tmp_path, dbc=dbc, rate=2)
    assert len(decoded) == 6


def test_a_torn_entry_is_decoded_again(tmp_path):
    write(tmp_path / "a.csv", range(1, 4))
    read(tmp_path)
    whole = (entry := entries()[0]).read_bytes()
    for torn in (b"", whole[:-5], whole[:-20] + bytes(8) + whole[-12:], bytes(len(whole))):
        entry.write_bytes(torn)
        assert rows(read(tmp_path)) == [[1, 2, 3]]
        assert entry.read_bytes() == whole


def test_a_growing_file_is_read_anew_and_stored_once_it_rests(tmp_path, decoded):
    for size in (100, 200, 300):
        write(tmp_path / "a.csv", range(size), is_old=False)
        trips = read(tmp_path)
        assert len(trips[0]) == len(read(tmp_path)[0]) == size
    assert (len(decoded), entries()[0].stat().st_size < 400) == (3, True)
    write(tmp_path / "a.csv", range(300))
    read(tmp_path)
    assert entries()[0].stat().st_size > 1200


def test_an_entry_goes_with_its_source(tmp_path):
    paths = [write(tmp_path / "data" / f"{name}.csv", range(3)) for name in "abc"]
    with cache_files.using(folder := tmp_path / "decoded" / "job"):
        read(tmp_path / "data")
        cache_files.forget(tmp_path, paths[0])
        assert len(list(folder.iterdir())) == 2
        paths[1].unlink()
        read(paths[2])
        assert len(list(folder.iterdir())) == 1


def test_a_nodes_data_stays_out_of_the_users_cache(tmp_path):
    write(tmp_path / "recorded" / "a.csv", range(2))
    assert rows(read(Node(id="car", recordings=tmp_path / "recorded"))) == [[0, 1]]
    assert not entries()


def test_a_full_cache_drops_other_requests_and_then_keeps_rows_in_memory(tmp_path, decoded):
    for name in "abc":
        write(tmp_path / "data" / f"{name}.csv", range(2))
    with cache_files.using(tmp_path / "cache", 2 << 16):
        read(tmp_path / "data", rate=2)
        read(tmp_path / "data")
        assert rows(read(tmp_path / "data")) == [[0, 1]] * 3
    assert (len(list((tmp_path / "cache").iterdir())), decoded[6:]) == (2, ["c.csv"])


def test_rows_are_mapped_without_open_files_and_released_with_their_trips(tmp_path):
    def count():
        folders = (os.environ["XDG_CACHE_HOME"] + "/", f"{tmp_path}/")
        mapped = Path("/proc/self/maps").read_text().count(folders[0])
        return mapped, sum(target.startswith(folders) for _, target in open_files())

    for n in range(20):
        write(tmp_path / f"{n}.csv", range(2))
    read(tmp_path)
    trips = read(tmp_path)
    assert (count(), trips[0].values.flags.writeable) == ((20, 0), False)
    with (tmp_path / "0.csv").open():
        assert count() == (20, 1)
    del trips
    assert count() == (0, 0)


def test_a_jobs_trainer_finds_no_other_jobs_entries_and_follows_no_link(tmp_path):
    own, other = (write(tmp_path / "decoded" / job / "a.rows", [0]) for job in ("own", "other"))
    data = write(tmp_path / "data" / "a.csv", [0])
    (tmp_path / "decoded" / "link").symlink_to(data.parent)
    cache_files.reserve(own.parent)
    assert (own.exists(), other.exists(), data.exists()) == (True, False, True)
    shutil.rmtree(tmp_path / "decoded")
    (tmp_path / "decoded").symlink_to(data.parent)
    cache_files.reserve(own.parent)
    assert data.exists()
