"""Signals from a CAN bus, on python-can's virtual one, and how often a source reports."""

from __future__ import annotations

import json
import queue
from types import SimpleNamespace

import can
import pytest

from hetertrain.errors import SettingsError
from hetertrain.live import can_bus
from hetertrain.live.sources import open_source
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
        return values == {"Speed": 50, "First": 3, "Second": 4, "Drive.Counter": 7} | expected

    with can.Bus(tmp_path.name, "virtual", ignore_config=True) as bus:
        wait_until(lambda: hears({"EngineSpeed": 1000}, frame(EEC1_OF_ENGINE, "000000401f")), "all")
        not_available = frame(EEC1_OF_ENGINE, "000000ffff")
        wait_until(lambda: hears({"EngineSpeed": None}, not_available), "an unknown value")
        assert bus.recv(0) is None
    assert (units["Speed"], units["EngineSpeed"]) == ("km/h", "rpm")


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
        ("can://virtual/a?fd=1", "only"),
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
