"""Each frame gets the signals of its own time."""

import numpy as np
import pytest

from hetertrain import read_frames, read_trips
from hetertrain._data.camera.names import time_in
from hetertrain_core.base.errors import NoDataError, SettingsError
from tests.support.logs.camera import (
    COLOUR,
    SIZE,
    START,
    STEADY,
    VARIABLE,
    all_shown,
    jpeg,
    labelled,
    shown,
    write_images,
    write_log,
    write_mcap,
    write_video,
)

WRITERS = {
    "mp4": lambda f, t: write_video(f / f"{START}.MP4", t),
    "mkv": lambda f, t: write_video(f / f"{START}.mkv", t),
    "fragments": lambda f, t: write_video(
        f / f"{START}.mp4", t, movflags="frag_keyframe+empty_moov"
    ),
    "short fragments": lambda f, t: write_video(
        f / f"{START}.mp4", t, movflags="frag_keyframe", g="3"
    ),
    "open groups": lambda f, t: write_video(f / f"{START}.mp4", t, x264opts="open-gop=1:b-adapt=0"),
    "no b-frames": lambda f, t: write_video(f / f"{START}.mp4", t, bf="0"),
    "hevc": lambda f, t: write_video(f / f"{START}.mp4", t, codec="libx265", preset="ultrafast"),
    "mjpeg": lambda f, t: write_video(f / f"{START}.mov", t, codec="mjpeg"),
    "images": lambda f, t: write_images(f / "frames", t, "cam1_{}.JPG"),
    "ros2": lambda f, t: write_mcap(f / "a.mcap", t),
    "protobuf": lambda f, t: write_mcap(f / "a.mcap", t, "protobuf"),
    "json": lambda f, t: write_mcap(f / "a.mcap", t, "json", use_chunking=False),
}


@pytest.mark.combinations
@pytest.mark.variations
@pytest.mark.parametrize("times", [STEADY, VARIABLE], ids=["steady", "variable"])
@pytest.mark.parametrize("kind", WRITERS)
def test_labels_match_the_time_in_the_pixels_within_one_frame(drive, kind, times):
    WRITERS[kind](drive, times)
    frames = labelled(drive)
    (images, labels), *_ = frames.loader(100, shuffle=True)

    assert all_shown(frames) == sorted(map(shown, images)) == times
    assert labels[:, 0].tolist() == [shown(image) // 10 * 10 for image in images]
    assert [shown(frames[n][0]) for n in (57, 19, -1)] == [times[n] for n in (57, 19, -1)]
    np.testing.assert_allclose(1000 * (frames.times - START), times, atol=0.01)
    np.testing.assert_allclose(images[:, :, -2].float().mean((0, 2)), COLOUR, atol=6)
    assert not frames.skipped


def test_a_trip_gives_its_latest_row_and_nothing_outside_itself(drive):
    (trip,) = read_trips(drive, ["clock"], rate=10)
    found = trip.at(START + np.array([-0.01, 0, 0.099, 0.1, 7.9, 7.95, np.nan]))
    np.testing.assert_array_equal(found[:, 0], [np.nan, 0, 0, 100, 7900, np.nan, np.nan])
    np.testing.assert_array_equal(trip.at(trip.times), trip.values)
    assert trip.at(START + 1).tolist() == [1000]


def test_frames_get_no_label_from_an_invalid_or_expired_sample(tmp_path):
    rows = zip((0, 1, 2, 7, 8), (1, "NaN", 2, 3, 4), strict=True)
    (tmp_path / "a.csv").write_text("time,clock\n" + "".join(f"{START + t},{v}\n" for t, v in rows))
    write_images(tmp_path, [500, 1500, 4400, 4600, 7500, 8500])
    frames = labelled(tmp_path)
    assert (all_shown(frames), frames.num_unlabelled) == ([500, 4400, 7500], 3)


def test_a_camera_on_local_time_is_told_its_offset(drive):
    write_video(drive / f"{START + 7200}.mp4")
    with pytest.raises(NoDataError, match=r"starts 7,200.0 s before .* pass offset_seconds"):
        labelled(drive)
    assert labelled(drive, offset_seconds=-7200).labels[:, 0].tolist() == STEADY


def test_frames_without_a_time_are_told_to_pass_time_of(drive):
    for number in range(3):
        (drive / f"frame{number}.jpg").write_bytes(jpeg(100 * number))
    with pytest.raises(NoDataError, match=r"has no time.*time_of.*3 images"):
        labelled(drive)
    frames = labelled(drive, time_of=lambda path: START + int(path.stem[5:]) / 10)
    assert frames.labels[:, 0].tolist() == all_shown(frames) == [0, 100, 200]
    with pytest.raises(SettingsError, match="time_of must return seconds"):
        labelled(drive, time_of=lambda path: path.stem)


def test_a_wrong_offset_that_leaves_some_overlap_gets_a_warning(drive):
    write_images(drive, range(0, 100_000, 10_000))
    assert "pass offset_seconds" in str(labelled(drive).skipped)


@pytest.mark.parametrize("digits", [2, 3])
def test_a_counter_is_not_taken_for_milliseconds(drive, digits):
    for number in range(10):
        (drive / f"20260921_141320_{number:0{digits}}.jpg").write_bytes(jpeg(0))
    with pytest.raises(NoDataError, match="milliseconds"):
        labelled(drive)


def test_a_video_without_a_time_in_its_name_starts_at_its_creation_time(drive):
    created = {"creation_time": "2026-09-21T14:13:20Z"}
    write_video(drive / "a.mp4", prepare=lambda stream: stream.container.metadata.update(created))
    write_video(drive / "b.mp4")
    frames = labelled(drive)
    assert frames.labels[:, 0].tolist() == STEADY
    assert "b.mp4: skipped the file: its name has no time" in str(frames.skipped[0])
    assert "creation time is taken as its start" in str(frames.skipped[1])


@pytest.mark.parametrize(
    ("name", "seconds"),
    [
        ("1790000000.25.jpg", 0.25),
        ("1790000000250000000.png", 0.25),
        ("000017_1790000000_250000.jpg", 0.25),
        ("20260921141320250.jpg", 0.25),
        ("2026-09-21T16:13:20.250+02:00.jpg", 0.25),
        ("2026-09-21_14-13-20-front.mp4", 0),
        ("2026_0921_141320_017F.MP4", 0),
        ("20260921141320_000123.MP4", 0),
        ("20260921T091320-0500.mp4", 0),
        ("20260921-141320-0100.MP4", 0),
        ("NO20260921-141320-000123F.MP4", 0),
    ],
)
def test_names_give_their_time(name, seconds):
    assert time_in(name, is_image=name.endswith("g")) == START + seconds


def test_frames_are_split_with_their_trips(tmp_path):
    for number in range(12):
        write_log(tmp_path, START + 1000 * number, seconds=1, first=1000 * number)
        write_images(tmp_path, [10**6 * number, 10**6 * number + 500])
    trips = read_trips(tmp_path, ["clock"], rate=100)
    for side, frames in zip(trips.split(0.4), labelled(tmp_path).split(0.4), strict=True):
        assert frames.times[::2].tolist() == [trip.start for trip in side] != []


def test_undated_drives_label_only_their_own_frames(tmp_path):
    write_mcap(tmp_path / "a.mcap", STEADY[:10], start=0)
    write_mcap(tmp_path / "b.mcap", STEADY[10:30], start=0)
    frames = read_frames(tmp_path, read_trips(tmp_path, ["own_clock"], rate=25), size=SIZE)
    assert frames.labels[:, 0].tolist() == all_shown(frames) == STEADY[:30]


def test_of_logs_that_disagree_the_closest_labels_a_frame_or_none_does(drive):
    write_images(drive, [100, 200])
    other = write_log(drive.parent / "other", first=5)
    assert labelled(drive.parent).labels[:, 0].tolist() == [100, 200]
    other.rename(drive / "other.csv")
    with pytest.raises(NoDataError, match="Several logs give different signals"):
        labelled(drive.parent)


@pytest.mark.parametrize("kind", ["video", "images", "mcap"])
def test_two_cameras_get_a_warning_until_one_is_chosen(drive, kind):
    times = STEADY[:6]
    for side in ("front", "rear"):
        if kind == "video":
            write_video(drive / side / f"{START}.mp4", times)
        elif kind == "images":
            write_images(drive, times, side + "_{}.jpg")
        else:
            write_mcap(drive / "a.mcap", times, topics=("/front", "/rear"))
    assert "pass camera" in str(labelled(drive).skipped[0])
    front = labelled(drive, camera="Front")
    assert (all_shown(front), front.skipped) == (times, ())
    with pytest.raises(NoDataError, match="matches camera='left'"):
        labelled(drive, camera="left")
