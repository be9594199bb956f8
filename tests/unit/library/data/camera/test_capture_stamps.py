"""MCAP images and signals have their capture time where it is plausible, by one rule."""

import re

import numpy as np
import pytest

from hetertrain import read_frames, read_log, read_trips
from tests.support.logs.camera import SIZE, START, jpeg, write_stamped

SECOND, NUMBERS = 10**9, np.arange(100)
TAKEN = START * SECOND + NUMBERS * SECOND // 10
PROMPT = TAKEN + SECOND // 4
STALLED = np.where(NUMBERS < 20, PROMPT, np.maximum(PROMPT, TAKEN[90] + NUMBERS))


def bag(folder, logged, stamps, encoding="json"):
    image, messages = {"format": "jpeg", "data": jpeg(0)}, []
    for number, times in enumerate(zip(logged, stamps, strict=True)):
        messages += [("/front", *times, image), ("/wheel", *times, {"angle": float(number)})]
    return write_stamped(folder / "a.mcap", messages, encoding)


def times_and_warnings(path):
    frames, log = read_frames(path, size=SIZE), read_log(path, ["angle"])
    assert frames.times.tolist() == log["angle"].times.tolist()
    assert ("stamps of /front" in str(frames.skipped)) == ("stamps of /wheel" in str(log.warnings))
    return frames.times.tolist(), log.warnings


@pytest.mark.parametrize("encoding", ["cdr", "protobuf", "json"])
def test_a_signal_labels_the_image_with_its_stamp_through_a_stall(tmp_path, encoding):
    path = bag(tmp_path, STALLED, TAKEN, encoding)
    frames = read_frames(path, read_trips(path, ["angle"], rate=10), size=SIZE)
    assert frames.labels[:, 0].tolist() == NUMBERS.tolist()
    assert times_and_warnings(path) == ((TAKEN / 1e9).tolist(), ())


@pytest.mark.parametrize(
    "stamps",
    [
        0 * TAKEN,
        0 * TAKEN + TAKEN[0],
        TAKEN // SECOND * SECOND,
        TAKEN - TAKEN[0],
        *(TAKEN + seconds * SECOND for seconds in (-3600, -37, -5, 1, 37)),
    ],
)
def test_implausible_stamps_give_way_to_the_log_time(tmp_path, stamps):
    times, warnings = times_and_warnings(bag(tmp_path, PROMPT, stamps))
    assert times == (PROMPT / 1e9).tolist()
    assert len(warnings) == stamps.any()


@pytest.mark.parametrize("error_seconds", [-START, -37, -3, 3600])
@pytest.mark.parametrize(
    ("logged", "bad"), [(STALLED, [50]), (PROMPT, slice(60)), (PROMPT, slice(30, None))]
)
def test_some_bad_stamps_spoil_no_time(tmp_path, logged, bad, error_seconds):
    (stamps := TAKEN.copy())[bad] += error_seconds * SECOND
    times, (warning,) = times_and_warnings(bag(tmp_path, logged, stamps))
    np.testing.assert_allclose(times, TAKEN / 1e9, rtol=0, atol=1e-6)
    assert warning.startswith("Some stamps")


@pytest.mark.parametrize("delay", [-0.3, 1.5, NUMBERS / 30], ids=["ahead", "behind", "drifting"])
def test_a_lasting_delay_gets_a_warning(tmp_path, delay):
    _, (warning,) = times_and_warnings(bag(tmp_path, TAKEN + np.int64(delay * SECOND), TAKEN))
    assert re.search(r"\d\.\d s .*clocks", warning)


def test_stamps_follow_a_recorder_whose_clock_is_set_back(tmp_path):
    back = (NUMBERS >= 50) * 100 * SECOND
    found = times_and_warnings(bag(tmp_path, PROMPT - back, TAKEN - back))
    assert found == (((TAKEN - back) / 1e9).tolist(), ())


def test_an_array_entry_has_its_own_stamp_and_an_unstamped_field_its_log_time(tmp_path):
    entry = {"header": {"stamp": {"sec": START, "nanosec": 0}}, "x": 1}
    fields = {"timestamp": None, "transforms": [entry], "count": 1}
    log = read_log(write_stamped(tmp_path / "a.mcap", [("/tf", PROMPT[0], 0, fields)], "json"))
    assert (*log["transforms[0].x"].times, *log["count"].times) == (START, PROMPT[0] / 1e9)


def test_stamps_do_not_change_a_drives_key_in_the_split(tmp_path):
    (trip,) = read_trips(bag(tmp_path, TAKEN + SECOND, TAKEN), ["angle"], rate=10)
    assert (trip.start, trip.key) == (START, str(START + 1))
