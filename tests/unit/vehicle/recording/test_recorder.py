"""Which rows and files a vehicle's recorder writes, in virtual time."""

from __future__ import annotations

import errno
from dataclasses import replace

import pytest

import hetertrain
from hetertrain._data.live.table import SignalsHeard
from hetertrain_core.protocol.rules.recording import RecordingStatus
from hetertrain_vehicle.recording import recorder as recorder_module
from hetertrain_vehicle.recording import sampler as sampler_module
from hetertrain_vehicle.trainer.process.trainer_process import node_of
from tests.support.nodes.recording import PLAN, WALL, Car, rows


def test_each_trip_is_a_file_that_gzip_and_the_reader_open(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    car = Car(tmp_path).drive(20, units={"Speed": "km/h"}).park().drive(12).park()
    first, second = map(rows, car.files())
    assert first[0] == ["time", "Speed [km/h]", "Rpm"]
    assert (len(first), len(second)) == (200, 120)
    assert all(0 <= float(t) - float(speed) < 0.11 for t, speed, _ in first[1:]), "no future"
    node = node_of(car.settings.model_copy(update={"job": "job"}))
    trips = hetertrain.read_trips(node, ["Speed", "Rpm"], rate=10)
    assert [len(trip.values) for trip in trips] == [199, 119]


def test_a_task_sees_no_file_change_while_the_car_drives_all_day(tmp_path, monkeypatch):
    monkeypatch.setattr(recorder_module, "FILE_SECONDS_MAX", 60.0)
    car = Car(tmp_path).drive(50)
    assert not car.files()
    (file,) = car.drive(30).files()
    content = file.read_bytes()
    car.drive(100).park()
    assert file.read_bytes() == content
    times = [float(row[0]) for each in car.files() for row in rows(each)[1:]]
    assert (len(car.files()), times) == (3, [n / 10 for n in range(1, 1800)])


@pytest.mark.parametrize("tail", [b"", b"\x1f\x8b\x08\0\0", bytes(5000)])
@pytest.mark.parametrize("seconds", [18, 19, 19.1, 31])
def test_a_power_cut_loses_at_most_ten_seconds(tmp_path, seconds, tail):
    (path,) = Car(tmp_path).drive(seconds).recorder.archive.open_paths()
    path.write_bytes(path.read_bytes() + tail)
    car = Car(tmp_path)
    (file,) = car.files()
    last = float(rows(file)[-1][0])
    assert (file.name, seconds - last <= 9.1) == (path.name, True)
    assert car.recorder.archive.amount("job", PLAN) == (pytest.approx(last), 1)


def test_a_condition_records_the_seconds_before_and_after_it(tmp_path):
    plan = replace(PLAN, rate=1, when=("Rpm > 3000",), before_seconds=3, after_seconds=2)
    car = Car(tmp_path, {"job": plan}).drive(8)
    assert car.status(plan) is RecordingStatus.CONDITION_UNMET
    car.drive(52, lambda t: {"Speed": 1.0, "Rpm": 4000.0 if t // 1 in (20, 23, 40) else 800.0})
    (file,) = car.park().files()
    assert [int(row[0]) for row in rows(file)[1:] if row[1]] == [*range(17, 26), *range(37, 43)]


def test_values_that_are_reported_only_on_change_stand_until_the_source_falls_silent(tmp_path):
    said = {0.0: {"Speed": 1.0, "Rpm": 2.0}, 4.05: {"Speed": 3.0}, 8.05: {"Speed": 5.0}}
    car = Car(tmp_path, {"job": replace(PLAN, rate=1)})
    for now, values in said.items():
        car.recorder.on_signals(SignalsHeard(values, is_whole=False), now)
    car.recorder.tick(500.0, WALL)
    assert [row[1:] for row in rows(car.files()[0])[1:]] == (
        [["1", "2"]] * 4 + [["3", "2"]] * 4 + [["5", "2"]]
    )


def test_a_stale_file_of_signals_is_no_trip(tmp_path):
    assert not Car(tmp_path).drive(0.1).park(30).files()


@pytest.mark.parametrize(("holds", "last"), [(None, 10.9), ({}, 3.4), ({"Rpm": 6}, 6.9)])
def test_a_signal_that_is_no_longer_reported_expires_as_the_job_declares(tmp_path, holds, last):
    car = Car(tmp_path, {"job": replace(PLAN, hold_seconds=holds)})
    (file,) = car.drive(1).drive(10, lambda _: {"Speed": 1.0}).park().files()
    assert max(float(time) for time, _, rpm in rows(file)[1:] if rpm) == last
    assert car.status(replace(PLAN, hold_seconds=holds)) is RecordingStatus.COLLECTING


def test_a_car_with_a_broken_sensor_never_has_enough(tmp_path):
    car = Car(tmp_path).drive(40, lambda _: {"Speed": 1.0}).park()
    assert car.status() is RecordingStatus.SIGNALS_MISSING
    assert car.drive(20).park().status() is RecordingStatus.COLLECTING
    assert car.drive(20).park().status() is RecordingStatus.ENOUGH
    assert car.status(replace(PLAN, min_trips=3)) is RecordingStatus.COLLECTING


def test_truths_texts_and_long_numbers_are_kept(tmp_path):
    values = {"On": True, "Gear": 'R,"1"\n', "Latitude": 48.13715421, "Clock": 1.8e12 + 1}
    plan = replace(PLAN, signals=tuple(values), when=("On == true",))
    (file,) = Car(tmp_path, {"job": plan}).drive(2, lambda _: values).park().files()
    assert rows(file)[1][1:] == ["1", 'R,"1" ', "48.13715421", "1800000000001.0"]


def test_a_changed_plan_begins_a_new_file_and_counts_the_files_that_have_its_signals(tmp_path):
    fewer, others = replace(PLAN, signals=("Rpm",)), replace(PLAN, signals=("Rpm", "Oil"))
    car = Car(tmp_path).drive(20)
    car.recorder.follow({"job": fewer})
    car.drive(10).park()
    assert [rows(each)[0][1:] for each in car.files()] == [["Speed", "Rpm"], ["Rpm"]]
    amounts = [car.recorder.archive.amount("job", plan) for plan in (PLAN, fewer, others)]
    assert amounts == [(19.9, 1), (pytest.approx(29.8, abs=0.11), 2), (0, 0)]


@pytest.mark.parametrize("error", [OSError(errno.EIO, "I/O error"), MemoryError()])
def test_the_recorders_thread_reports_any_error_and_goes_on(tmp_path, monkeypatch, error):
    car, seen = Car(tmp_path), []

    def tick(_now, _wall):
        seen.append(car.status())
        if len(seen) == 1:
            raise error
        car.recorder._stopping.set()

    monkeypatch.setattr(recorder_module, "TICK_SECONDS", 0.0)
    monkeypatch.setattr(car.recorder, "tick", tick)
    car.recorder._run()
    assert seen[:2] == [RecordingStatus.SIGNALS_MISSING, RecordingStatus.DISK_FULL]


def test_a_disk_that_hangs_costs_the_newest_rows_and_no_more_memory(tmp_path, monkeypatch):
    monkeypatch.setattr(sampler_module, "WAITING_SECONDS_MAX", 20)
    car = Car(tmp_path)
    for step in range(1000):
        car.recorder.on_signals(SignalsHeard({"Speed": 1.0, "Rpm": 2.0}, False), step / 10)
    car.steps = 1000
    times = [float(row[0]) for row in rows(car.drive(5).park().files()[0])[1:] if row[1]]
    assert times == [n / 10 for n in (*range(1, 201), *range(1000, 1050))]


@pytest.mark.parametrize("pause", [2, 20])
def test_the_reader_invents_no_row_where_the_condition_did_not_hold(tmp_path, pause):
    car = Car(tmp_path, {"job": replace(PLAN, when=("Rpm > 3000",))})
    car.drive(8 + pause, lambda t: {"Speed": t, "Rpm": 800.0 if 4 <= t < 4 + pause else 4000.0})
    car.park()
    node = node_of(car.settings.model_copy(update={"job": "job"}))
    trips = hetertrain.read_trips(node, ["Speed", "Rpm"], rate=10)
    assert [len(trip.values) for trip in trips] == [39, 40]


def test_no_row_is_invented_for_the_time_in_which_a_source_was_late(tmp_path):
    car = Car(tmp_path, {"job": replace(PLAN, gap_seconds=60)}).drive(4)
    car.steps += 200
    late = SignalsHeard({"Speed": 5.0, "Rpm": 800.0}, False, late_seconds=20.0)
    car.recorder.on_signals(late, car.steps / 10 - 0.05)
    car.drive(4).park(62)
    node = node_of(car.settings.model_copy(update={"job": "job"}))
    trips = hetertrain.read_trips(node, ["Speed", "Rpm"], rate=10)
    assert sum(len(trip.values) for trip in trips) == pytest.approx(80, abs=2)
