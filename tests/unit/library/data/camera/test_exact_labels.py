"""A label is the latest valid sample at the frame's own time, whatever the trips' rate."""

import pickle
from dataclasses import replace

import numpy as np
import pytest

from hetertrain import read_frames, read_trips
from hetertrain_core.base.errors import LogError
from tests.support.logs.camera import SIZE, START, VARIABLE, write_images, write_video


def write_samples(path, milliseconds, values=None, start=START):
    pairs = zip(milliseconds, milliseconds if values is None else values, strict=True)
    rows = "".join(f"{start * 10**9 + round(time * 1e6)},{value}\n" for time, value in pairs)
    path.write_text(f"time [ns],angle\n{rows}")


def labels_of(folder, rate=50, **arguments):
    frames = read_frames(folder, read_trips(folder, ["angle"], rate=rate, **arguments), size=SIZE)
    assert not frames.skipped
    return frames.labels[:, 0].tolist()


@pytest.mark.parametrize("rate", [0.25, 7, 50, 1000])
@pytest.mark.parametrize("lead", [0, 3])
def test_a_sample_with_or_just_before_a_frame_labels_it_from_the_first_to_the_last(
    tmp_path, rate, lead
):
    times = [time + 11 for time in VARIABLE]
    write_samples(tmp_path / "log.csv", [time - lead for time in times], times)
    write_images(tmp_path, times)
    assert labels_of(tmp_path, rate) == times


@pytest.mark.parametrize("unit", [1, 10**3, 10**6], ids=["ns", "us", "ms"])
def test_nanosecond_stamps_label_images_that_are_named_after_them(tmp_path, unit):
    stamps = np.cumsum(np.random.default_rng(2).integers(4e7, 6e7, 60)).tolist()
    write_samples(tmp_path / "log.csv", [each / 1e6 for each in stamps], range(60))
    for stamp, path in zip(stamps, write_images(tmp_path, range(60), "_{}.jpg"), strict=True):
        path.rename(tmp_path / f"{(START * 10**9 + stamp) // unit}.jpg")
    assert labels_of(tmp_path) == list(range(60))


def test_a_videos_rounded_timestamps_keep_their_samples(tmp_path):
    times = [1000 * number / 30 for number in range(45)]
    write_samples(tmp_path / "log.csv", times, range(45))
    write_video(tmp_path / f"{START}.mkv", list(map(round, times)))
    assert labels_of(tmp_path) == list(range(45))


@pytest.mark.parametrize("delay", [0.01, 0.5, 1])
def test_a_later_sample_labels_no_frame(tmp_path, delay):
    write_samples(tmp_path / "log.csv", [time + delay for time in VARIABLE], VARIABLE)
    write_images(tmp_path, VARIABLE)
    assert labels_of(tmp_path) == VARIABLE[:-1]


@pytest.mark.parametrize("rate", [0.5, 3, 200])
def test_invalid_and_expired_samples_count_between_rows_too(tmp_path, rate):
    random = np.random.default_rng(5)
    times = np.cumsum([0, *random.choice([30, 70, 400], 80)])
    values = np.where(random.random(81) < 0.2, np.nan, times)
    write_samples(tmp_path / "log.csv", times, values)
    write_images(tmp_path, frames := range(5, times[-1], 90))
    latest = [values[times <= time][-1] for time in frames]
    expected = [value for time, value in zip(frames, latest, strict=True) if time - value <= 200]
    assert labels_of(tmp_path, rate, hold_seconds=0.2) == expected


def test_frames_between_two_files_of_a_drive_have_labels(tmp_path):
    write_samples(tmp_path / "1.csv", [0, 100, 200])
    write_samples(tmp_path / "2.csv", [260, 360])
    write_images(tmp_path, [230, 270])
    assert labels_of(tmp_path) == [200, 260]


def test_the_trips_of_one_undated_drive_label_no_other_drives_frames(tmp_path):
    for name in ("1", "2"):
        write_images(tmp_path / name, [0])
        write_samples(tmp_path / name / "log.csv", [0, 100], [name, name], start=0)
    trips = read_trips(tmp_path, ["angle"], rate=10)
    second = replace(trips, trips=trips.trips[1:])
    assert read_frames(tmp_path, second, size=SIZE, time_of=lambda _: 0).labels.tolist() == [[2]]


def test_a_trip_gives_converted_samples_also_in_a_loaders_worker(drive):
    (trip,) = read_trips(drive, ["clock"], rate=1, offsets={"clock": 5})
    trip = pickle.loads(pickle.dumps(trip))  # As DataLoader does on macOS
    assert trip.at(START + 0.259, exact=True).tolist() == [245]
    assert np.isnan(trip.at([START - 1, START + 9, np.nan], exact=True)).all()


@pytest.mark.parametrize("change", ["values", "deleted", "overwritten"])
def test_without_their_samples_a_trips_rows_are_the_labels_with_a_warning(tmp_path, change):
    write_samples(log := tmp_path / "log.csv", range(0, 3000, 100))
    write_images(tmp_path, [1500])
    trips = read_trips(tmp_path, ["angle"], rate=1)
    if change == "values":
        trips = replace(trips, trips=(replace(trips[0], values=-trips[0].values),))
    elif change == "deleted":
        log.unlink()
    else:
        write_samples(log, range(0, 3000, 100), range(30))
    frames = read_frames(tmp_path, trips, size=SIZE)
    assert frames.labels.tolist() == [[-1000 if change == "values" else 1000]]
    assert "can be 1 s old" in str(frames.skipped)
    with pytest.raises(LogError, match="changed"):
        trips[0].at(START, exact=True)
