"""Signals from a CAN bus, on python-can's virtual one, and how often a source reports."""

from __future__ import annotations

import json
import queue
from types import SimpleNamespace

import can
import pytest

from hetertrain._data.live import can_bus
from hetertrain._data.live.sources import open_source
from hetertrain._data.live.table import SignalTable
from hetertrain_core.base.errors import SettingsError
from tests.support.logs.can_bus import DBC, frame
from tests.support.waiting import WAIT_SECONDS, wait_until

EEC1_OF_ENGINE = 0x18F00400
"""Another priority and sender than in the DBC file."""


@pytest.fixture
def listen(tmp_path):
    sources, heard = [], queue.Queue()
    (tmp_path / "car.dbc").write_text(DBC)

    def start(url, *names, seconds=0.01):
        sources.append(open_source(url, None, heard.put, dbc_file=str(tmp_path / "car.dbc")))
        sources[-1].want(frozenset(names), seconds)
        return heard

    yield start
    for source in sources:
        source.stop()


def test_a_bus_gives_the_wanted_signals_with_units_and_is_never_written_to(listen, tmp_path):
    names = ("Speed", "First", "Second", "EngineSpeed", "Counter", "Drive.Counter", "Nothing")
    heard, values, units = listen(f"can://virtual/{tmp_path.name}", *names), {}, {}
    frames = [frame(256, "881307"), frame(257, "000309"), frame(257, "010409"), frame(257, "05")]
    frames += [frame(999, "ff"), frame(256, "ffff", is_error_frame=True)]

    def hears(expected, *more):
        for each in (*frames, *more):
            bus.send(each)
        while not heard.empty():
            values.update((said := heard.get()).values)
            units.update(said.units)
        usual = {"Speed": 50, "First": 3, "Second": 4, "Drive.Counter": 7, "Counter": None}
        return values == usual | expected

    with can.Bus(tmp_path.name, "virtual", ignore_config=True) as bus:
        wait_until(lambda: hears({"EngineSpeed": 1000}, frame(EEC1_OF_ENGINE, "000000401f")), "all")
        not_available = frame(EEC1_OF_ENGINE, "000000ffff")
        wait_until(lambda: hears({"EngineSpeed": None}, not_available), "an unknown value")
        assert bus.recv(0) is None
    assert (units["Speed"], units["EngineSpeed"]) == ("km/h", "rpm")


@pytest.fixture
def adapter(monkeypatch, tmp_path):
    """Put a virtual bus in place of any interface; give its other end, and the options."""
    opened, make = queue.Queue(), can.Bus

    def open_bus(_channel, _interface, ignore_config, **options):
        bus = make(tmp_path.name, "virtual", ignore_config=ignore_config)
        bus.set_filters = lambda _: None  # The kernel's filters let error frames pass.
        opened.put(options)
        return bus

    monkeypatch.setattr(can, "Bus", open_bus)
    with make(tmp_path.name, "virtual", ignore_config=True) as bus:
        yield bus, lambda: opened.get(timeout=WAIT_SECONDS)


@pytest.mark.parametrize(
    ("url", "options"),
    [
        ("can://socketcan/can0", {"fd": True}),
        ("can://kvaser/0?data_bitrate=2000000", {"fd": True, "data_bitrate": 2_000_000}),
        ("can://kvaser/0?fd=1&bitrate=500000", {"fd": True, "bitrate": 500_000}),
        ("can://kvaser/0", {}),
    ],
)
def test_a_bus_is_opened_for_fd_frames(adapter, listen, url, options):
    listen(url, "Speed")
    assert adapter[1]() == options


def test_values_of_a_silent_bus_expire_by_default_and_those_of_a_failed_one_at_once(
    adapter, listen
):
    (bus, await_open), heard = adapter, listen("can://socketcan/can0", "Speed")
    await_open()
    bus.send(frame(256, "8813" * 32, is_fd=True))
    reports = iter(lambda: heard.get(timeout=WAIT_SECONDS), None)
    said = next(each for each in reports if each.values)
    usual, patient, at = SignalTable(None), SignalTable(3600), 0
    for table in (usual, patient):
        table.take(said, at)
    assert (usual.known(at + 2.4), usual.known(at + 2.6)) == ({"Speed": 50}, {})
    assert patient.known(at + 60) == {"Speed": 50}
    bus.send(frame(0x40, "", is_error_frame=True))
    patient.take(next(each for each in reports if "bus-off" in each.failure), at)
    assert not patient.known(at)


def test_a_log_is_replayed_to_its_last_frame_and_then_nothing_is_known(listen, tmp_path):
    with can.Logger(tmp_path / "trip.log") as log:
        for number in range(5):
            log(frame(256, f"{100 * (number // 2):02x}", timestamp=1e9 + number / 50))
    heard, reports = listen(f"can:{tmp_path / 'trip.log'}", "Speed"), []
    while not (said := heard.get(timeout=WAIT_SECONDS)).is_whole:
        reports += said.values.values()
    assert (reports[0], reports[-1], said.values) == (0, 2, {})


@pytest.mark.parametrize(
    ("stamps", "expected"), [((0, 1, 5), [0, 60, 64]), ((0, 1, -100, 5), [0, 60, 60, 64])]
)
def test_a_replay_keeps_its_pauses_through_a_stall_and_a_frame_out_of_order(
    tmp_path, monkeypatch, stamps, expected
):
    (tmp_path / "car.dbc").write_text(DBC)
    (tmp_path / "trips.log").write_text("".join(f"({1e9 + at}) can0 100#00\n" for at in stamps))
    clock = SimpleNamespace(now=0.0, monotonic=lambda: clock.now)
    monkeypatch.setattr(can_bus, "time", clock)
    url, dbc = f"can:{tmp_path / 'trips.log'}", str(tmp_path / "car.dbc")
    source, given_at = open_source(url, None, print, dbc_file=dbc), []
    monkeypatch.setattr(source._stopping, "wait", lambda _: False)

    for each in source._replay():
        if each is None:
            clock.now += 1
        else:
            given_at.append(clock.now)
            clock.now = clock.now or 60  # The stall, after the first frame.

    assert given_at == expected


@pytest.mark.parametrize(
    ("url", "text"),
    [
        ("can://sockets/can0", "no interface"),
        ("can://virtual/a?fd=maybe", "only"),
        ("can://socketcan/a?data_bitrate=2000000", "ip link"),
        ("can://virtual", "none of"),
    ],
)
def test_a_wrong_address_of_a_bus_is_refused(listen, url, text):
    with pytest.raises(SettingsError, match=text):
        listen(url, "Speed")


def test_a_file_is_polled_as_often_as_a_recording_needs(tmp_path):
    (tmp_path / "signals.json").write_text(json.dumps({"Speed": 1}))
    source, waits = open_source(f"file:{tmp_path / 'signals.json'}", None, lambda _: None), []
    source._stopping.wait = lambda seconds: (waits.append(seconds), source.stop())
    source.want(frozenset(), 0.05)
    wait_until(lambda: waits, "a poll")
    assert waits == [0.05]
