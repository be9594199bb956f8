"""How an agent follows the cloud's orders to record, and what it reports."""

from __future__ import annotations

import json
from dataclasses import replace
from types import SimpleNamespace

import pytest

from hetertrain._cli import main
from hetertrain._data.live import table as table_module
from hetertrain._data.live.table import SignalsHeard
from hetertrain_core.base.errors import SettingsError
from hetertrain_core.base.logging import silent_logger
from hetertrain_core.protocol.frames import pack
from hetertrain_core.protocol.messages import Assignment, Begin, NodeState, WantedJob
from hetertrain_core.protocol.private import PRIVATE_NEED
from hetertrain_core.protocol.rules.recording import RecordPlans
from hetertrain_vehicle.recording import orders as orders_module
from hetertrain_vehicle.recording import recorder as recorder_module
from hetertrain_vehicle.recording.orders import RecordOrders
from hetertrain_vehicle.settings import VehicleSettings
from tests.support.nodes.recording import PLAN, WALL, Car, settings_in
from tests.support.nodes.virtual_agent import JOB, Data, Run
from tests.support.nodes.virtual_agent import plan as private_plan
from tests.support.waiting import WAIT_SECONDS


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


def test_recording_goes_on_after_a_restart_without_the_cloud(orders):
    orders().on_order(order(5, job=PLAN))
    car = orders()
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
def test_a_pinned_vehicle_hides_how_much_it_has_recorded_and_does_not_fail_in_a_loop(tmp_path):
    pauses = []
    runs, signed = [virtual_run(tmp_path / str(each), each) for each in (0, 10, 40)], private_plan()
    for run in runs:
        run.sleep = pauses.append
        run.invite(10, signed)
        run.invite(100, signed)
        run.live(200)
    assert runs[0].sent(Begin)
    assert runs[0].transcript == runs[1].transcript == runs[2].transcript
    assert {state.recording for state in runs[0].sent(NodeState)} == {None}
    assert runs[0].trainers.cpu_seconds == 4, "one trainer has started"
    assert pauses == [orders_module.DISK_SECONDS] * 6, "each start and stop takes a fixed time"


def test_a_trip_ends_while_the_computer_is_suspended(tmp_path, orders, monkeypatch):
    awake, asleep = [0.0], [0.0]
    clock = SimpleNamespace(
        monotonic=lambda: awake[0],
        clock_gettime=lambda _: awake[0] + asleep[0],
        time=lambda: WALL,
    )
    for module in (recorder_module, table_module):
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


def test_a_vehicle_tells_its_spans_unless_a_private_job_records(orders):
    own = orders(record_days=90)
    own.on_order(plain := order(job=PLAN))
    assert own.spans() == {"job": (0, 90)}
    both = order(2, (PRIVATE_NEED,), job=PLAN, secret=PLAN)
    own.on_order(replace(both, jobs=(plain.jobs[0], both.jobs[1])))
    assert own.spans() == {}
