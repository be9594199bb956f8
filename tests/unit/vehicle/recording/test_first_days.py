"""A vehicle spends no privacy budget until it has had time to record, whatever its data."""

from dataclasses import replace
from types import SimpleNamespace

import pytest

from hetertrain_core.base.logging import silent_logger
from hetertrain_core.protocol.frames import pack
from hetertrain_core.protocol.messages import Assignment, Begin, WantedJob
from hetertrain_core.protocol.private import PRIVATE_NEED, PrivateState
from hetertrain_core.protocol.rules.recording import RecordPlans
from hetertrain_vehicle.recording.first_days import FILE
from hetertrain_vehicle.recording.orders import RecordOrders
from tests.support.nodes.recording import PLAN, Car, settings_in
from tests.support.nodes.virtual_agent import JOB, Data, Run, plan

WAITING = replace(PLAN, wait_seconds=100)
STOPPED = replace(WAITING, is_active=False)


def order(wanted):
    job = WantedJob(job=JOB, task="numpy:Task", needs=(PRIVATE_NEED,))
    frame = pack(RecordPlans(plans={JOB: wanted}))
    return Assignment(node="car", number=1, jobs=(job,), releases=(frame,))


def started(settings, now):
    return RecordOrders(settings, silent_logger(), SimpleNamespace(wall_seconds=lambda: now))


@pytest.mark.parametrize(
    ("orders", "ready_at"),
    [
        ({0: WAITING}, 100),
        ({5000: WAITING}, 5100),
        ({0: WAITING, 50: replace(WAITING, min_trips=2)}, 100),
        ({0: WAITING, 50: replace(WAITING, signals=("Rpm",))}, 100),
        ({0: WAITING, 10: replace(WAITING, wait_seconds=30)}, 30),
        ({0: WAITING, 500: replace(WAITING, signals=("Rpm", "Gear"))}, 600),
        ({0: WAITING, 500: replace(WAITING, instance=2)}, 600),
        ({0: WAITING, 10: STOPPED, 500: WAITING}, 600),
        ({0: STOPPED, 500: WAITING}, 600),
        ({0: WAITING, 200: STOPPED, 500: WAITING}, 100),
    ],
)
def test_the_wait_begins_when_the_vehicle_is_told_to_record_what_the_task_reads(
    tmp_path, orders, ready_at
):
    settings = settings_in(tmp_path)
    settings.directory.mkdir()
    for now, each in orders.items():
        started(settings, now).on_order(order(each))

    waits = [started(settings, now).is_in_first_days(JOB) for now in (ready_at - 1, ready_at)]
    assert waits == [True, False]


@pytest.mark.parametrize("content", [None, b"", b"[]", b'{"a": null}'])
def test_a_recording_without_a_known_beginning_does_not_hold_the_vehicle(tmp_path, content):
    settings = settings_in(tmp_path)
    settings.directory.mkdir()
    started(settings, 0).on_order(order(WAITING))
    (path := settings.directory / FILE.name).unlink()
    if content is not None:
        path.write_bytes(content)

    assert not started(settings, 1).is_in_first_days(JOB)


@pytest.mark.slow
def test_an_invited_vehicle_reports_only_after_its_wait_whatever_it_has_recorded(tmp_path):
    runs, signed = [], plan()
    for seconds, allowed in ((0, ("*",)), (40, ("*",)), (0, ("Other",))):
        state = tmp_path / str(len(runs))
        data = Data(failure="" if seconds else "load")
        runs.append(run := Run(state, data, record_signals=allowed, signals="file:none"))
        Car(state, {JOB: PLAN}, {JOB: 0}).drive(seconds).park()
        started(run.choice.owner_settings, 0).on_order(order(WAITING))
        run.sleep = lambda _seconds: None
        run.invite(10, signed)
        run.live(160)

    sent = [(at, each) for at, _, each in runs[0].transcript]
    assert min(at for at, each in sent if isinstance(each, Begin)) > 100
    early = [each for at, each in sent if at < 100 and isinstance(each, PrivateState)]
    assert early
    assert not any(each.ready or each.epsilon_spent for each in early)
    assert runs[0].transcript == runs[1].transcript == runs[2].transcript
