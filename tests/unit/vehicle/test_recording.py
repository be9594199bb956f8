"""A vehicle's recorder in virtual time, with real files."""

from __future__ import annotations

import csv
import errno
import gzip
import json
import os
import shutil
import tempfile
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path
from types import SimpleNamespace

import pytest

import hetertrain
from hetertrain.cli import main
from hetertrain.core.frames import pack
from hetertrain.core.messages import Assignment, Begin, NodeState, WantedJob
from hetertrain.core.private import PRIVATE_NEED
from hetertrain.core.rules.recording import RecordPlan, RecordPlans, Status
from hetertrain.errors import SettingsError
from hetertrain.live import table as table_module
from hetertrain.live.table import SignalsHeard
from hetertrain.logging import silent_logger
from hetertrain_vehicle.recording import orders as orders_module
from hetertrain_vehicle.recording import recorder as recorder_module
from hetertrain_vehicle.recording import sampler as sampler_module
from hetertrain_vehicle.recording import trip_file
from hetertrain_vehicle.recording.archive import DAY_SECONDS, Archive, num_expired
from hetertrain_vehicle.recording.orders import RecordOrders
from hetertrain_vehicle.recording.recorder import Recorder
from hetertrain_vehicle.rules.budgets import Ledger, Limits
from hetertrain_vehicle.running_settings import publish_settings
from hetertrain_vehicle.settings import VehicleSettings
from hetertrain_vehicle.training.trainer_process import node_of
from tests.support.nodes.virtual_agent import JOB, Data, Run
from tests.support.nodes.virtual_agent import plan as private_plan
from tests.support.waiting import WAIT_SECONDS

PLAN = RecordPlan(signals=("Speed", "Rpm"), rate=10, gap_seconds=5, min_seconds=30, min_trips=1)
GRANTED = {"job": 0, "other": 0}
WALL = 1_800_000_000.0


def settings_in(directory, **more):
    usual = {"signals": "file:signals.json", "record_signals": ("*",), "record_days": 10_000}
    return VehicleSettings(node="car", state_directory=directory, **usual | more)


class Car:
    """One life of a recorder. Dropping it without ``park`` is a power cut."""

    def __init__(self, directory, plans=None, granted=None, private=(), **more):
        plans = {"job": PLAN} if plans is None else plans
        granted = granted or GRANTED | {job: plan.instance for job, plan in plans.items()}
        self.settings = settings_in(directory, **more)
        self.settings.directory.mkdir(exist_ok=True)
        self.recorder, self.steps = Recorder(self.settings, granted, silent_logger(), plans), 0
        self.recorder._upkeep_at = 0.0
        self.recorder.follow(plans, private)

    def drive(self, seconds, values=lambda t: {"Speed": t, "Rpm": 800.0}, units=None):
        for _ in range(round(seconds * 10)):
            now = self.steps / 10
            if said := values(now):
                self.recorder.on_signals(SignalsHeard(said, False, units=units or {}), now)
            if not self.steps % 10:
                self.recorder.tick(now, WALL + now)
            self.steps += 1
        return self

    def park(self, seconds=7):
        return self.drive(seconds, lambda _: None)

    def files(self, job="job"):
        return sorted((self.settings.recordings_directory / job).glob("*.csv.gz"))

    def status(self, plan=PLAN):
        return self.recorder.status("job", plan)


def rows(path):
    with gzip.open(path, "rt") as file:
        return list(csv.reader(file))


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
    assert car.status(plan) is Status.CONDITION_UNMET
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
    assert car.status(replace(PLAN, hold_seconds=holds)) is Status.COLLECTING


def test_inspect_shows_the_consent_of_the_running_agent(tmp_path, capsys):
    words = f"vehicle inspect --node car --state-directory {tmp_path} --recordings --json"

    def shown():
        assert main(words.split()) == 0
        report = json.loads(capsys.readouterr().out)["recordings"]
        return [report[key] for key in ("is_of_agent", "record_signals", "predict_signals")]

    with publish_settings(settings_in(tmp_path, broker_password="hush"), silent_logger()):
        assert shown() == [True, ["*"], ["*"]]
        (config := tmp_path / "car.toml").write_text("[vehicle]\nrecord_signals = []")
        main([*words.split(), "--config", str(config)])
        assert "record_signals differs: restart" in capsys.readouterr().err
    assert shown() == [False, [], []]
    assert not any("password" in path.read_text() for path in tmp_path.rglob("*.json"))


def test_a_car_with_a_broken_sensor_never_has_enough(tmp_path):
    car = Car(tmp_path).drive(40, lambda _: {"Speed": 1.0}).park()
    assert car.status() is Status.SIGNALS_MISSING
    assert car.drive(20).park().status() is Status.COLLECTING
    assert car.drive(20).park().status() is Status.ENOUGH
    assert car.status(replace(PLAN, min_trips=3)) is Status.COLLECTING


def test_truths_texts_and_long_numbers_are_kept(tmp_path):
    values = {"On": True, "Gear": 'R,"1"\n', "Latitude": 48.13715421, "Clock": 1.8e12 + 1}
    plan = replace(PLAN, signals=tuple(values), when=("On == true",))
    (file,) = Car(tmp_path, {"job": plan}).drive(2, lambda _: values).park().files()
    assert rows(file)[1][1:] == ["1", 'R,"1" ', "48.13715421", "1800000000001.0"]


def test_two_jobs_get_only_their_own_signals(tmp_path):
    plans = {"job": PLAN, "other": replace(PLAN, signals=("Rpm",), rate=2)}
    car = Car(tmp_path, plans).drive(10).park()
    found = rows(car.files("other")[0])
    assert (found[0], len(found), len(rows(car.files()[0]))) == (["time", "Rpm"], 21, 100)
    reads = car.settings.model_copy(update={"job": "other"}).sandbox(None).reads
    assert not any(car.files()[0].is_relative_to(folder) for folder in reads)
    assert any(car.files("other")[0].is_relative_to(folder) for folder in reads)


def test_a_changed_plan_begins_a_new_file_and_counts_the_files_that_have_its_signals(tmp_path):
    fewer, others = replace(PLAN, signals=("Rpm",)), replace(PLAN, signals=("Rpm", "Oil"))
    car = Car(tmp_path).drive(20)
    car.recorder.follow({"job": fewer})
    car.drive(10).park()
    assert [rows(each)[0][1:] for each in car.files()] == [["Speed", "Rpm"], ["Rpm"]]
    amounts = [car.recorder.archive.amount("job", plan) for plan in (PLAN, fewer, others)]
    assert amounts == [(19.9, 1), (pytest.approx(29.8, abs=0.11), 2), (0, 0)]


@pytest.mark.parametrize("listed", [("Rpm",), ()])
def test_a_revoked_signal_is_out_of_a_tasks_reach_until_it_is_listed_again(tmp_path, listed):
    car = Car(tmp_path).drive(10).park().drive(12)
    copy = car.settings.directory / "scratch" / "decoded" / "copy"
    copy.parent.mkdir(parents=True)
    copy.touch()
    (car.settings.recordings_directory / ".handed").unlink()
    narrowed = Car(tmp_path, {}, record_signals=listed)
    assert (narrowed.files(), copy.exists()) == ([], False)
    assert narrowed.recorder.archive.amount("job", PLAN) == (0, 0)
    assert len(Car(tmp_path).files()) == 2


def test_a_new_job_cannot_read_the_recordings_of_a_deleted_one_of_its_name(tmp_path):
    car = Car(tmp_path).drive(10).park()
    car.recorder.granted = {}
    assert not car.park(1).files()
    assert not Car(tmp_path, {}, granted={"job": 1}).files()
    assert len(Car(tmp_path, {}).files()) == 1, "a job that ends, or comes back, has its own"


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
        Ledger(car.settings.directory, Limits(disk_mib=1), silent_logger()).room_bytes(0) == 1 << 20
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
        assert car.drive(20).status() is Status.DISK_FULL
        assert {path: path.read_bytes() for path in tmp_path.rglob("*.gz")} == before
    assert car.drive(10).status() is Status.COLLECTING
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


def order(number=1, needs=(), **plans):
    jobs = tuple(WantedJob(job=job, task="numpy:Task", needs=needs) for job in plans)
    return Assignment(
        node="car", number=number, jobs=jobs, releases=(pack(RecordPlans(plans=plans)),)
    )


@pytest.fixture
def orders(tmp_path):
    made = []

    def start(**more):
        made.append(RecordOrders(settings_in(tmp_path, **more), silent_logger()))
        made[-1].start("job")
        return made[-1]

    yield start
    for each in made:
        each.stop()


def test_the_owner_has_the_last_word_and_allows_nothing_by_default(orders, tmp_path):
    car = orders(record_signals=VehicleSettings(node="car").record_signals)
    car.on_order(order(job=PLAN))
    assert (car.poll(), car.names) == ({"job": "not_allowed"}, set())
    assert not (tmp_path / "car" / "recordings").exists()
    car = orders(record_signals=("R*",), accept_jobs=("job", "rpm", "done"))
    rpm = replace(PLAN, signals=("Rpm",))
    car.on_order(order(2, job=PLAN, rpm=rpm, other=rpm, done=replace(rpm, is_active=False)))
    codes = {"job": "not_allowed", "rpm": "signals_missing", "other": "declined", "done": "stopped"}
    assert (car.poll(), car.names) == (codes, {"Rpm"})


def test_recording_goes_on_after_a_restart_without_the_cloud_and_ignores_old_orders(orders):
    orders().on_order(order(5, job=PLAN))
    car = orders()
    car.on_order(Assignment(node="car", number=4))
    assert (car.poll(), car.rates) == ({"job": "signals_missing"}, {10})
    car.on_order(Assignment(node="car", number=6))
    assert orders().poll() == car.poll() == {}


def test_nothing_is_said_of_a_private_job(orders):
    car = orders()
    car.on_order(order(needs=(PRIVATE_NEED,), job=PLAN))
    assert (car.poll(), car.names) == ({}, {"Speed", "Rpm"})


def test_an_order_whose_condition_uses_another_signal_is_refused(orders):
    plan = replace(PLAN)
    object.__setattr__(plan, "when", ("Latitude > 48",))
    car = orders(record_signals=PLAN.signals)
    car.on_order(order(job=plan))
    assert (car.poll(), car.names) == ({}, set())


def test_a_vehicle_with_data_of_its_own_does_not_wait_for_recordings(orders, tmp_path):
    car = orders()
    car.on_order(order(job=PLAN))
    car.poll()
    assert (car.lacks_data("job"), car.lacks_data("another")) == (True, False)
    (tmp_path / "car" / "data").mkdir()
    (tmp_path / "car" / "data" / "trips.csv").touch()
    assert not car.lacks_data("job")


def test_an_owner_lists_and_erases_and_a_sold_car_records_no_more(orders, tmp_path, capsys):
    def run(*command):
        flags = ["--node=car", f"--state-directory={tmp_path}", "--record-signals=*"]
        assert main(["vehicle", *command, *flags]) == 0
        return capsys.readouterr().out

    orders().on_order(order(job=PLAN))
    car = Car(tmp_path).drive(10).park().drive(12)
    foreign = car.files()[0].with_name("notes.csv.gz")
    foreign.touch()
    listed = json.loads(run("inspect", "--recordings", "--json"))["recordings"]
    assert [each["state"] for each in listed["files"]] == ["finished", "open"]
    assert "10 of 30 s, 1 of 1 trips" in run("inspect", "--recordings")

    assert "Erased 2 recordings" in run("erase")
    car.drive(20).park()
    assert list(tmp_path.rglob("*.gz")) == [foreign]
    restarted = orders()
    assert restarted.poll() == {"job": "stopped"}
    restarted.on_order(order(job=PLAN))
    assert restarted.poll() == {"job": "signals_missing"}


@pytest.mark.parametrize(
    ("given", "text"),
    [
        ({"signals": None}, "record_signals needs signals"),
        ({"signals": "can://socketcan/can0"}, "signals_dbc_file"),
        ({"signals_dbc_file": "car.dbc"}, "signals_dbc_file"),
    ],
)
def test_settings_without_effect_are_refused(tmp_path, given, text):
    with pytest.raises(SettingsError, match=text):
        settings_in(tmp_path, **given).state()


def virtual_run(directory, seconds, **more):
    """Return an agent that is to record, and has recorded so long; its task needs recordings."""
    data = Data(failure="" if seconds else "load")
    run = Run(
        directory / "state", data, **{"record_signals": ("*",), "signals": "file:none"} | more
    )
    Car(directory / "state", {JOB: PLAN}, {JOB: 0}).drive(seconds).park()
    needs = (PRIVATE_NEED,) * run.settings.is_pinned
    RecordOrders(run.choice.owner_settings, silent_logger()).on_order(
        order(needs=needs, **{JOB: PLAN})
    )
    return run


@pytest.mark.slow
def test_a_pinned_vehicle_hides_how_much_it_has_recorded_and_does_not_fail_in_a_loop(
    tmp_path, monkeypatch
):
    pauses = []
    monkeypatch.setattr(
        orders_module, "time", SimpleNamespace(monotonic=lambda: 0.0, sleep=pauses.append)
    )
    runs, signed = [virtual_run(tmp_path / str(each), each) for each in (0, 10, 40)], private_plan()
    for run in runs:
        run.invite(10, signed)
        run.invite(100, signed)
        run.live(200)
    assert runs[0].sent(Begin)
    assert runs[0].transcript == runs[1].transcript == runs[2].transcript
    assert {state.recording for state in runs[0].sent(NodeState)} == {None}
    assert runs[0].trainers.cpu_seconds == 4, "one trainer has started"
    assert pauses == [orders_module.DISK_SECONDS] * 6, "each start and stop takes a fixed time"


@pytest.mark.parametrize("fate", ["withheld", "expired"])
def test_a_tasks_copy_of_a_revoked_signal_goes_though_its_recording_went_earlier(tmp_path, fate):
    car = Car(tmp_path).drive(10).park()
    copy = car.settings.directory / "scratch" / "copy"
    copy.parent.mkdir()
    copy.touch()
    if fate == "expired":
        car.files()[0].unlink()
    Car(tmp_path, {}, granted={}, record_signals=PLAN.signals)
    assert copy.exists(), "a shorter list that revokes nothing costs no task its state"
    Car(tmp_path, {}, granted={}, record_signals=("Rpm",))
    assert not copy.exists()
    copy.touch()
    Car(tmp_path, {}, granted={}, record_signals=("Rpm",))
    assert copy.exists(), "only the first start empties the folder"


@pytest.fixture
def own_folder():
    """A folder of a user whom permissions bind, as they do not bind root."""
    user = os.geteuid()
    os.seteuid(user or 65534)
    try:
        with tempfile.TemporaryDirectory(dir="/tmp") as folder:
            yield Path(folder)
    finally:
        os.seteuid(user)


def test_a_tasks_read_only_folder_does_not_keep_an_owner_from_revoking(own_folder):
    scratch = Car(own_folder).drive(10).park().settings.directory / "scratch"
    (scratch / "copied" / "inner").mkdir(parents=True)
    (scratch / "copied" / "inner" / "copy").touch()
    (elsewhere := own_folder / "elsewhere").mkdir(0o500)
    (scratch / "copied" / "link").symlink_to(elsewhere)
    (scratch / "copied" / "inner").chmod(0)
    (scratch / "copied").chmod(0o500)
    Car(own_folder, {}, record_signals=("Rpm",))
    assert (list(scratch.iterdir()), elsewhere.stat().st_mode & 0o777) == ([], 0o500)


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
    assert seen[:2] == [Status.SIGNALS_MISSING, Status.DISK_FULL]


def test_a_disk_that_hangs_costs_the_newest_rows_and_no_more_memory(tmp_path, monkeypatch):
    monkeypatch.setattr(sampler_module, "WAITING_SECONDS_MAX", 20)
    car = Car(tmp_path)
    for step in range(1000):
        car.recorder.on_signals(SignalsHeard({"Speed": 1.0, "Rpm": 2.0}, False), step / 10)
    car.steps = 1000
    times = [float(row[0]) for row in rows(car.drive(5).park().files()[0])[1:] if row[1]]
    assert times == [n / 10 for n in (*range(1, 201), *range(1000, 1050))]


def test_a_trip_ends_while_the_computer_is_suspended(tmp_path, orders, monkeypatch):
    awake, asleep = [0.0], [0.0]
    clock = SimpleNamespace(
        monotonic=lambda: awake[0],
        clock_gettime=lambda _: awake[0] + asleep[0],
        time=lambda: WALL,
    )
    for module in (orders_module, recorder_module, table_module):
        monkeypatch.setattr(module, "time", clock)
    monkeypatch.setattr(orders_module, "DISK_SECONDS", WAIT_SECONDS)
    car = orders()
    car.on_order(order(job=PLAN))
    car.poll()
    for second in range(10):
        awake[0], asleep[0] = second, 3600.0 * (second >= 5)
        car.on_signals(SignalsHeard({"Speed": 1.0, "Rpm": 2.0}, False))
    car.stop()
    assert len(list((tmp_path / "car" / "recordings" / "job").iterdir())) == 2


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


def test_the_time_before_a_vehicle_may_train_does_not_count_against_its_gateway(tmp_path):
    rules = {"signals": "file:none", "train_when": ("Speed < 1",)}
    run = Run(tmp_path / "state", Data(), cell="edge", **rules)
    for seconds, speed in ((100, 0.0), (130, 50.0), (200, 0.0)):
        run.put(SignalsHeard({"Speed": speed}, is_whole=True), seconds)
    states = [(at, each) for at, _, each in run.live(300).transcript if isinstance(each, NodeState)]
    left_at = next(at for at, state in states if state.cell == "cloud")
    assert left_at == pytest.approx(230, abs=5), "after a minute of waiting in all"


@pytest.mark.parametrize(("listed", "taken"), [(("*",), JOB), (("Rpm",), "other")])
def test_a_job_that_can_never_have_data_does_not_hold_up_the_next(tmp_path, listed, taken):
    run = virtual_run(tmp_path, 0, key_holder_fingerprint=None, record_signals=listed)
    jobs = tuple(replace(run.choice.job, job=name, needs=()) for name in (JOB, "other"))
    run.choice.take(Assignment(node="car", number=2, jobs=jobs))
    assert run.live(30).choice.job.job == taken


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


LATER = replace(PLAN, instance=1, min_seconds=10)


def sharing(directory, plans, **more):
    return Car(directory, plans, share_recordings=True, **more)


def test_a_new_job_has_another_jobs_trips_at_once_and_no_trip_is_stored_twice(tmp_path):
    Car(tmp_path).drive(12).park()
    assert not Car(tmp_path, {"job": PLAN, "new": LATER}).files("new"), "not by default"
    car = sharing(tmp_path, {"job": PLAN, "new": LATER})
    assert car.recorder.status("new", LATER) is Status.ENOUGH
    car.drive(12).park()
    pairs = list(zip(car.files(), car.files("new"), strict=True))
    assert [(one.name == two.name, one.samefile(two)) for one, two in pairs] == [(True, True)] * 2
    assert len(Archive(car.settings).files) == 2


@pytest.mark.parametrize(
    ("change", "is_shared"),
    [
        ({"signals": ("Rpm",)}, True),
        ({"signals": ("Rpm", "Speed", "Gear")}, False),
        ({"rate": 5}, False),
        ({"when": ("Rpm > 3000",)}, False),
        ({"hold_seconds": {}}, False),
    ],
)
def test_a_job_gets_only_files_that_were_recorded_as_it_asks(tmp_path, change, is_shared):
    Car(tmp_path).drive(10).park()
    car = sharing(tmp_path, {"job": PLAN, "new": replace(LATER, **change)})
    assert len(car.files("new")) == is_shared


def test_a_trip_that_several_jobs_have_recorded_is_read_once(tmp_path):
    plans = {"job": PLAN, "other": PLAN}
    Car(tmp_path, plans).drive(10).park()
    car = sharing(tmp_path, plans | {"new": replace(LATER, signals=("Rpm",))}).drive(10).park()
    assert [len(car.files(job)) for job in ("job", "other", "new")] == [2, 2, 2]


@pytest.mark.parametrize("heir", ["new", "job"])
def test_shared_trips_outlive_their_job_but_not_the_owners_consent(tmp_path, heir):
    Car(tmp_path).drive(10).park()
    for withdrawn in ({"record_signals": ("Speed",), "share_recordings": True}, {}):
        plans = {heir: replace(LATER, signals=("Speed",))}
        car = sharing(tmp_path, plans, granted={heir: 1}).park(11)
        assert (len(car.files(heir)), len(car.recorder.archive.files)) == (1, 1)
        assert not Car(tmp_path, plans, granted={heir: 1}, **withdrawn).files(heir)


@pytest.mark.parametrize("end", ["erase", "expire"])
def test_a_deleted_trip_is_deleted_for_every_job(tmp_path, end):
    car = sharing(tmp_path, {"job": PLAN, "new": LATER}).drive(10).park()
    assert len(list(tmp_path.rglob("*.gz"))) == 2
    archive = Archive(car.settings)
    archive.erase() if end == "erase" else archive.expire(WALL + 10_100 * DAY_SECONDS)
    assert not list(tmp_path.rglob("*.gz"))


def test_no_job_reads_a_private_jobs_files_but_a_private_job_reads_others(tmp_path):
    sharing(tmp_path, {"job": PLAN}, private={"job"}).drive(10).park()
    car = sharing(tmp_path, {"job": PLAN, "new": LATER}, private={"job"})
    assert not car.files("new")
    car.drive(10).park()
    assert (len(car.files()), len(car.files("new"))) == (2, 1)


def test_without_hard_links_each_job_records_for_itself(tmp_path, monkeypatch):
    def refuse(*_):
        raise OSError(errno.EPERM, "Operation not permitted")

    Car(tmp_path).drive(10).park()
    monkeypatch.setattr(os, "link", refuse)
    car = sharing(tmp_path, {"job": PLAN, "new": LATER}).drive(10).park()
    assert (len(car.files()), len(car.files("new"))) == (2, 1)


def test_a_vehicle_tells_its_spans_unless_a_private_job_records(orders):
    own = orders(record_days=90)
    own.on_order(plain := order(job=PLAN))
    assert own.spans() == {"job": (0, 90)}
    both = order(2, (PRIVATE_NEED,), job=PLAN, secret=PLAN)
    own.on_order(replace(both, jobs=(plain.jobs[0], both.jobs[1])))
    assert own.spans() == {}
