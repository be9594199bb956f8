"""The date in a log's header places its signals for dated frames."""

import time

import can
import pytest

from hetertrain import read_frames, read_trips
from hetertrain_core.base.errors import NoDataError
from tests.support.logs.camera import SIZE, START, all_shown, write_images

DBC = 'VERSION ""\nBO_ 1 Clock: 2 ECU\n SG_ Now : 0|16@1+ (1,0) [0|0] "" ECU\n'
pytestmark = pytest.mark.parametrize("suffix", ["asc", "blf", "log", "trc", "mf4"])


@pytest.fixture(autouse=True)
def utc(monkeypatch):
    """python-can writes a header's date in local time."""
    with monkeypatch.context() as patch:
        patch.setenv("TZ", "UTC")
        time.tzset()
        yield
    time.tzset()


def trips_of(folder, suffix, second=20_250):
    """Write and read two drives, whose signal is the milliseconds since the first began."""
    (folder / "car.dbc").write_text(DBC)
    for first in (0, second):
        with can.Logger(folder / f"drive{first}.{suffix}") as log:
            for now in range(first, first + 3000, 50):
                data = now.to_bytes(2, "little")
                log(can.Message(START + now / 1000, 1, is_extended_id=False, data=data, channel=0))
    return read_trips(folder, ["Now"], rate=10, dbc=folder / "car.dbc")


def test_each_dated_frame_gets_the_sample_of_its_own_drive(tmp_path, suffix):
    write_images(tmp_path, [100, 1350, 10_000, 20_350, 21_600])
    frames = read_frames(tmp_path, trips_of(tmp_path, suffix), size=SIZE)
    assert frames.labels[:, 0].tolist() == all_shown(frames) == [100, 1350, 20_350, 21_600]


@pytest.mark.variations
@pytest.mark.parametrize("second", [20_005, 20_045, 20_095])
def test_a_header_may_have_less_than_100_milliseconds(tmp_path, suffix, second):
    write_images(tmp_path, [second + 1005])
    frames = read_frames(tmp_path, trips_of(tmp_path, suffix, second), size=SIZE)
    assert frames.labels[:, 0].tolist() == [second + 1000]


def test_a_clock_that_is_an_hour_off_is_named(tmp_path, suffix):
    write_images(tmp_path, [0, 100])
    with pytest.raises(NoDataError, match=r"starts 3,600\.0 s after"):
        read_frames(tmp_path, trips_of(tmp_path, suffix), size=SIZE, offset_seconds=-3600)


def test_frames_that_count_from_the_logs_own_start_keep_their_labels(tmp_path, suffix):
    write_images(tmp_path, [100, 1350])
    trips_of(tmp_path, suffix)
    trips = read_trips(tmp_path / f"drive0.{suffix}", ["Now"], rate=10, dbc=tmp_path / "car.dbc")
    frames = read_frames(tmp_path, trips, size=SIZE, offset_seconds=trips[0].start - START)
    assert frames.labels[:, 0].tolist() == [100, 1350]
