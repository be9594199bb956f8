"""A log, its recording and live inference give the same windows, and the same truths."""

import random
import struct

import numpy as np
import pytest

from hetertrain import read_trips
from hetertrain._data.live.can_decoder import CanDecoder
from hetertrain._data.logs import cache_files
from hetertrain._data.logs.files import read_frames
from hetertrain._data.signals.can import load_catalog
from hetertrain._inference.windows import LiveWindows, WindowBuffer
from hetertrain_core.base.logging import silent_logger
from hetertrain_core.protocol.rules.recording import RecordPlan
from hetertrain_core.protocol.signals.declaration import SignalInput, Target
from hetertrain_vehicle.recording.recorder import Recorder
from hetertrain_vehicle.settings import VehicleSettings

DBC = """VERSION ""
BU_: X
BO_ 256 Drive: 8 X
 SG_ Speed : 0|16@1+ (0.01,0) [0|300] "km/h" X
 SG_ Angle : 19|12@0- (0.5,0) [0|0] "deg" X
BO_ 257 Cells: 64 X
 SG_ Page M : 0|8@1+ (1,0) [0|2] "" X
 SG_ Cell m1 : 96|32@1- (1,0) [0|0] "V" X
BO_ 258 Slow: 2 X
 SG_ Outside : 0|8@1+ (1,-40) [0|0] "degC" X
 SG_ Gear : 8|8@1+ (1,0) [0|0] "" X
BO_ 2364540158 EEC1: 8 X
 SG_ Rpm : 0|16@1+ (0.125,0) [0|8031.875] "rpm" X
 SG_ Load : 16|8@1+ (1,0) [0|250] "%" X
BO_ 2348875518 TSC1: 8 X
 SG_ Limit : 0|8@1+ (1,-125) [-125|125] "%" X
BA_DEF_ "ProtocolType" STRING;
BA_DEF_ BO_ "GenMsgCycleTime" INT 0 60000;
BA_ "ProtocolType" "J1939";
BA_ "GenMsgCycleTime" BO_ 258 4000;
VAL_ 256 Speed 65535 "Invalid" 0 "Standstill" ;
SIG_VALTYPE_ 257 Cell : 1;
"""
SIGNALS = {
    "Speed": "m/s",
    "can0.Drive.Angle": "rad",
    "Cell": "",
    "Outside": "degF",
    "Gear": "",
    "SA0.Rpm": "rpm",
    "EEC1.SA1.Rpm": "",
    "Load": "%",  # The second sender marks it as not available.
    "DA15.Limit": "",
}
SECONDS = 100


def write_log(path, chance):
    """Write frames with jitter or on the grid, with silences of one sender and of the whole bus."""

    def value(limit, invalid):
        return invalid if chance.random() < 0.01 else chance.randrange(limit)

    def drive():
        data = struct.pack("<HH", value(30_000, 0xFFFF), chance.getrandbits(16))
        return data[: chance.choice([4] * 9 + [2])]

    senders = {
        "100#": (0.05, drive),
        "101##1": (0.1, lambda: struct.pack("<B11xf", chance.randrange(3), value(999, np.nan) / 7)),
        "102#": (4, lambda: chance.randbytes(2)),
        "0CF00400#": (0.1, lambda: struct.pack("<HB", value(9000, 0xFE00), value(100, 0xFF))),
        "18F00401#": (0.25, lambda: struct.pack("<HB", value(9000, 0xFFFF), 0xFF)),
        "0C000003#": (0.5, lambda: chance.randbytes(1)),
        "0C000F03#": (1, lambda: bytes([value(250, 0xFF)])),
        "7FF#": (0.5, lambda: b"\0"),
    }
    start = chance.choice([1.0, 1_780_000_000.0])
    pause_at, pause = chance.uniform(30, 60), chance.choice([1, 4, 20, 45, 200])
    lines = []
    for head, (cycle, data) in senders.items():
        silent_at, silence = chance.uniform(10, 80), chance.choice([0, 2, 2.5, 3, 6])
        jitter = chance.choice([0, cycle / 2])
        for number in range(round(SECONDS / cycle) + 1):
            at = min(number * cycle + chance.uniform(0, jitter), SECONDS)
            if not silent_at < at < silent_at + silence:
                lines.append((start + at + pause * (at > pause_at), head + data().hex()))
    path.write_text("".join(f"({at:.6f}) can0 {text}\n" for at, text in sorted(lines)))


class EveryWindow(WindowBuffer):
    """A consumer that is never too slow, and predicts 0."""

    def __init__(self, declared):
        super().__init__(declared)
        self.windows, self.times = [], []

    def add(self, *row):
        super().add(*row)
        if self.has_new_window:
            time, window, pairing = self.newest()
            pairing.predicted = 0.0
            self.windows.append(window)
            self.times.append(time)


def drive(log, dbc, declared, chance):
    """Give a log's frames to a recorder and to inference, on a computer with its own clock."""
    settings = VehicleSettings(
        node="car", state_directory=log.parent, signals="can:log", record_signals=("*",)
    )
    settings.directory.mkdir()
    names, holds = declared.signals, declared.hold_seconds
    recorder = Recorder(settings, {"job": 0}, silent_logger())
    recorder.follow({"job": RecordPlan(signals=names, rate=declared.rate, hold_seconds=holds)})
    live, now = LiveWindows(declared, frozenset(names), None, 0.0), 0.0
    live.buffer = EveryWindow(declared)

    def on_signals(heard):
        arrival = now + chance.uniform(0, 0.4)
        recorder.on_signals(heard, arrival)
        live.add(heard, arrival)

    decoder, frames = CanDecoder(load_catalog(dbc), on_signals), list(read_frames(log))
    decoder.want(frozenset([*names, "Angle"]), [declared.rate, 7])  # With another job's.
    for frame in frames:
        while (now := now + chance.uniform(0, 0.3)) < frame.timestamp - frames[0].timestamp:
            decoder.advance(frames[0].timestamp + now)
        now = frame.timestamp - frames[0].timestamp
        decoder.add(frame)
    decoder.close(is_last=True)
    recorder.tick(now + 60, 1.8e9)
    return settings.recordings_directory / "job", live.buffer


@pytest.mark.filterwarnings("ignore:.*skipped")
@pytest.mark.parametrize("seed", range(12))
def test_a_log_its_recording_and_live_inference_have_the_same_windows(tmp_path, seed):
    chance, log, dbc = random.Random(seed), tmp_path / "trip.log", tmp_path / "car.dbc"
    dbc.write_text(DBC)
    write_log(log, chance)
    names = chance.sample(list(SIGNALS), chance.choice([3, 6, 9]))
    declared = SignalInput(
        signals=names,
        units=[SIGNALS[name] for name in names],
        rate=chance.choice([1, 3, 10, 25]),
        window=chance.randint(1, 8),
        target=Target(signal=names[0], horizon_seconds=1),
        hold_seconds={names[1]: chance.choice([5, 3600])},
        offsets={names[2]: 1000},
    )
    recordings, live = drive(log, dbc, declared, chance)
    options = declared.model_dump(include={"rate", "hold_seconds", "offsets"})
    with cache_files.using(tmp_path / "cache"):
        logged = read_trips(log, declared.columns, dbc=dbc, **options)
        recorded = read_trips(recordings, declared.columns, **options)

    windows = logged.windows(declared.window)[:]
    np.testing.assert_array_equal(live.windows, windows)
    # A recording has ten digits, which can change the last bit of a float32.
    np.testing.assert_allclose(recorded.windows(declared.window)[:], windows, 1.2e-7, 1e-7)
    times = np.concatenate([trip.times[declared.window - 1 :] for trip in logged])
    np.testing.assert_allclose(live.times, times, rtol=0, atol=1e-5)
    truths = logged.windows(declared.window + declared.horizon_rows)[:][:, -1, 0]
    assert [each.actual for each in live.outcomes()] == truths.tolist()
    assert len(logged) > 1, "the drive has gaps"
