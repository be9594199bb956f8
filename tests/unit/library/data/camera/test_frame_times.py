"""Times come from names, which are judged as a series, or from a list."""

import numpy as np
import pytest

from hetertrain import read_frames
from hetertrain_core.base.errors import NoDataError, SettingsError
from tests.support.logs.camera import SIZE, START, VARIABLE, all_shown, jpeg, labelled, write_video


def read_named(folder, names, **arguments):
    for number, name in enumerate(names):
        (folder / f"{name}.jpg").write_bytes(jpeg(number))
    return read_frames(folder, size=SIZE, **arguments)


NAMES = {
    "unpadded ns": lambda s, ns: f"image_{START + s}.{ns}",
    "unpadded us": lambda s, ns: f"{START + s}_{ns // 1000}",
    "unpadded ms": lambda s, ns: f"2026-09-21_14-13-{20 + s}-{ns // 10**6}",
    "shortest decimals": lambda s, ns: str(START + s + ns / 1e9),
    "shortest ms": lambda s, ns: str(round(START + s + ns / 1e9, 3)),
    "decimals without a point": lambda s, ns: str(round(START + s + ns / 1e9, 6)).replace(".", "_"),
    "long decimals": lambda s, ns: f"{START + s + ns / 1e9:.12f}",
    "drive first": lambda s, ns: f"n8-2026-09-21-10-13-00-0400__CAM__{START + s}{ns // 1000:06}",
    "drive last": lambda s, ns: f"{START + s}{ns:09}_20260921_141300",
    "two dates": lambda s, ns: f"20260921_141300_20260921_1413{20 + s}_{ns // 10**6:03}",
    "afternoon": lambda s, ns: f"2026-09-21 at 2.13.{20 + s}.{ns // 10**6:03}\u202fPM",
}


@pytest.mark.variations
@pytest.mark.parametrize(
    ("first", "step"), [(7_654_321, 66_700_013), (0, 125_000_000), (12_345_671, 10**8)]
)
@pytest.mark.parametrize("kind", NAMES)
def test_a_series_of_names_gives_the_true_times(tmp_path, kind, first, step):
    stamps = first + step * np.arange(30)
    frames = read_named(tmp_path, [NAMES[kind](*divmod(each, 10**9)) for each in stamps.tolist()])
    np.testing.assert_allclose(frames.times - START, stamps / 1e9, atol=0.001)
    assert (all_shown(frames), frames.skipped) == (list(range(30)), ())


@pytest.mark.parametrize(
    "names",
    [
        [f"{START}.9123456", f"{START}.249123456"],
        [f"{START}_{START + 60}"],
        [f"{START}_{5 * n}" for n in range(30)],
        [f"2026-09-21 14:13:{20 + n}:{n * 370 % 1000:03}" for n in range(12)],
        [f"2026-09-21_02-13-{20 + n}_PM_{n * 370 % 1000:03}" for n in range(12)],
        [f"sec{START + n}_nsec{n * 370_000_001 % 10**9}" for n in range(12)],
    ],
)
def test_ambiguous_names_are_told_to_pass_time_of(tmp_path, names):
    assert "pass time_of" in str(read_named(tmp_path, names).skipped)
    assert not read_named(tmp_path, names, time_of=lambda path: names.index(path.stem)).skipped


def test_a_cameras_number_or_a_counter_after_the_seconds_is_no_fraction(tmp_path):
    frames = read_named(tmp_path, [f"{START + n}_{side}" for side in (0, 1) for n in range(6)])
    assert (frames.times - START).tolist() == 2 * list(range(6))
    frames = read_named(tmp_path, [f"c{START + n}_{95 + n}" for n in range(9)], camera="c")
    assert (frames.times - START).tolist() == list(range(9))


@pytest.mark.parametrize(
    "name",
    [
        lambda n: f"{START + n}_frame{980 + n}",
        lambda n: f"{START + n}_id{100 + n % 2}",
        lambda n: f"202609{10 + n}_14{40 - n}00",
    ],
)
def test_a_counter_a_class_or_a_time_of_day_raises_no_doubt(tmp_path, name):
    frames = read_named(tmp_path, list(map(name, range(20))))
    assert (len(frames), frames.skipped) == (20, ())


@pytest.mark.parametrize("mark", ["", "_"])
def test_milliseconds_that_rise_in_ones_are_no_counter(tmp_path, mark):
    frames = read_named(tmp_path, [f"{START + n}{mark}{700 + n}" for n in range(20)])
    np.testing.assert_allclose(frames.times - START, 0.7 + 1.001 * np.arange(20), atol=1e-6)


def test_a_dozen_cameras_may_share_their_times(tmp_path):
    assert len(read_named(tmp_path, [f"cam{n % 12}_{START + n // 12}" for n in range(36)])) == 36


def test_a_list_follows_the_values_of_decimals_in_names(tmp_path):
    frames = read_named(tmp_path, [9.95, 10, 10.05, 10.1, 10.15], time_of=lambda _: range(5))
    assert all_shown(frames) == list(range(5))


def test_videos_start_at_the_time_that_differs_between_their_names(tmp_path):
    for clock in ("12.13.20 AM", "12.13.20 PM", "02.13.20 PM"):
        write_video(tmp_path / f"20260921_000000 2026-09-21 {clock}.mp4", [0])
    frames = read_frames(tmp_path, size=SIZE)
    assert (((frames.times - START) / 3600).tolist(), frames.skipped) == ([-14, -2, 0], ())


@pytest.mark.parametrize("form", [lambda ms: list(ms / 1000), lambda ms: ms.astype("M8[ms]")])
def test_a_list_gives_each_cameras_images_their_times_in_numeric_order(drive, form):
    for number, time in enumerate(times := VARIABLE[:12]):
        for side in (1, 2):
            (drive / f"{number}_cam{side}.jpg").write_bytes(jpeg(time))
    frames = labelled(drive, time_of=lambda _: form(1000 * START + np.array(times)))
    assert all_shown(frames) == 2 * times
    assert frames.labels[:, 0].tolist() == 2 * [time // 10 * 10 for time in times]


@pytest.mark.parametrize(
    ("time_of", "error", "text"),
    [
        (lambda _: [0, 1], NoDataError, "2 times for 3 images"),
        (lambda _: [0, np.nan, 2], NoDataError, "a time is missing"),
        (lambda path: np.loadtxt(path.parent / "times.txt"), NoDataError, "cannot read its times"),
        (lambda _: [START * 10**9] * 3, SettingsError, "must return seconds"),
        (lambda _: np.eye(3), SettingsError, "must return seconds"),
        ([0, 1, 2], SettingsError, "time_of is a function"),
    ],
)
def test_a_list_that_does_not_fit_is_refused(tmp_path, time_of, error, text):
    with pytest.raises(error, match=text):
        read_named(tmp_path, "123", time_of=time_of)
