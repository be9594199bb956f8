"""Each frame of any kind of video has its own time, however it is reached and whatever is lost."""

import av
import numpy as np
import pytest

from hetertrain import read_frames
from hetertrain_core.base.errors import NoDataError
from tests.support.logs.camera import (
    SIZE,
    START,
    STEADY,
    VARIABLE,
    all_shown,
    cut,
    labelled,
    noisy,
    shown,
    write_video,
)

NOMINAL, TRUE = STEADY[:40], START + np.array(VARIABLE[:40]) / 1000
OPEN_GOP = {"x264opts": "open-gop=1:b-adapt=0"}
HEVC = {"codec": "libx265", "preset": "ultrafast", "x265-params": "log-level=none:pools=none"}
KINDS = {
    "plain.mp4": {"bf": "0", "movflags": "faststart"},
    "open.mp4": OPEN_GOP | {"movflags": "faststart"},
    "open.mkv": OPEN_GOP,
    "jpeg.avi": {"codec": "mjpeg"},
    "raw.avi": {"codec": "rawvideo"},
    "mpeg4.avi": {"codec": "mpeg4"},
    "mpeg4-b.avi": {"codec": "mpeg4", "bf": "2", "sc_threshold": "1000000000"},
    "open.avi": OPEN_GOP,
    "plain.h264": {"profile": "baseline"},
    "closed.264": {"x264opts": "b-adapt=0"},
    "open.h264": OPEN_GOP,
    "plain.h265": HEVC | {"bf": "0"},
    "open.hevc": HEVC,
    "jpeg.mjpeg": {"codec": "mjpeg"},
}
AVI = [each for each in KINDS if each.endswith(".avi")]


@pytest.fixture(scope="module")
def contents():
    return {}


@pytest.fixture
def path(kind, tmp_path, contents):
    path = tmp_path / kind
    if kind not in contents:
        contents[kind] = write_video(path, NOMINAL, draw=noisy, g="10", **KINDS[kind]).read_bytes()
    path.write_bytes(contents[kind])
    return path


def timed(path, times=TRUE):
    return read_frames(path, size=SIZE, time_of=lambda _: times)


def checked(frames, times=TRUE):
    """Return the frames' numbers, after checking that each has its own time."""
    numbers = [each // 40 for each in all_shown(frames)]
    assert frames.times.tolist() == times[numbers].tolist()
    return numbers


def spans(path):
    with av.open(path) as container:
        return [(each.pos, each.pos + each.size) for each in container.demux() if each.size]


def erase(path, start, end):
    with path.open("r+b") as file:
        file.seek(start)
        file.write(bytes(end - start))


@pytest.mark.variations
@pytest.mark.parametrize("kind", KINDS)
def test_a_frame_has_its_given_time_and_the_pixels_of_sequential_decoding(path):
    assert checked(timed(path)) == list(range(40))
    frames = read_frames(path, size=(80, 128), time_of=lambda _: TRUE)
    with av.open(path) as container:
        right = [each.to_ndarray(format="rgb24") for each in container.decode()]
    for number in (39, 9, 20, 19, 0, 31):
        np.testing.assert_array_equal(frames[number][0].transpose(1, 2, 0), right[number])
    assert frames.skipped == ()


@pytest.mark.parametrize("count", [0, 39, 41])
@pytest.mark.parametrize("kind", ["open.mkv", "jpeg.avi", "plain.h264", "open.hevc"])
def test_another_number_of_times_is_refused_with_both_numbers(path, count):
    with pytest.raises(NoDataError, match=f"40 frames, but time_of gave {count} times: return one"):
        timed(path, START + np.arange(count) / 20)


@pytest.mark.parametrize("times", [TRUE // 1, TRUE.astype("f4"), TRUE[np.arange(40) ^ 1]])
@pytest.mark.parametrize("kind", ["jpeg.avi"])
def test_times_that_are_coarse_or_out_of_order_are_refused(path, times):
    with pytest.raises(NoDataError, match="float64"):
        timed(path, times)


@pytest.mark.parametrize("kind", ["jpeg.avi"])
def test_a_clock_may_be_set_back_during_a_video(path):
    assert len(timed(path, TRUE - 5 * (np.arange(40) > 20))) == 40


@pytest.mark.parametrize("content", [b"", b"0 1790000000.1\n1", b"0 1790000000.1\n1 \0\0"])
@pytest.mark.parametrize("load", [np.load, lambda path: np.loadtxt(path)[:, 1]])
@pytest.mark.parametrize("kind", ["jpeg.avi"])
@pytest.mark.filterwarnings("ignore:loadtxt")
def test_an_unfinished_list_of_times_costs_only_its_video(path, content, load):
    (cut_short := path.with_stem("last")).write_bytes(path.read_bytes())
    (times := path.with_name("last.times")).write_bytes(content)
    frames = read_frames(
        path.parent, size=SIZE, time_of=lambda each: load(times) if each == cut_short else TRUE
    )
    assert (len(frames), "time_of" in str(frames.skipped)) == (40, True)


@pytest.mark.parametrize("time", [None, START])
@pytest.mark.parametrize("kind", ["plain.h264", "jpeg.mjpeg"])
def test_a_raw_stream_gets_no_guessed_rate(path, time):
    path.with_name("preview.png").touch()
    with pytest.raises(NoDataError, match=r"time_of.*array"):
        read_frames(path.parent, size=SIZE, time_of=lambda each: time if each == path else None)


@pytest.mark.variations
@pytest.mark.parametrize("kind", KINDS)
def test_a_truncated_video_is_matched_from_its_start(path):
    path.write_bytes(path.read_bytes()[: sum(spans(path)[26]) // 2])
    frames = timed(path)
    assert 22 <= len(checked(frames)) <= 26
    assert "unfinished or truncated" in str(frames.skipped)
    assert checked(timed(path, TRUE[:15])) == list(range(15))


@pytest.mark.parametrize("kind", [*AVI, "open.hevc", "jpeg.mjpeg"])
def test_a_video_that_ends_in_unwritten_sectors_keeps_its_times(path):
    cut(path, is_padded=True)
    assert 20 <= len(checked(timed(path))) < 35


@pytest.mark.parametrize("kind", ["plain.h264", "open.h264", "open.hevc"])
def test_frames_before_the_first_keyframe_keep_their_places(path):
    path.write_bytes(path.read_bytes()[spans(path)[5][0] :])
    frames = timed(path, TRUE[5:])
    assert (checked(frames), frames.skipped[0].frames) == (list(range(10, 40)), 5)


@pytest.mark.parametrize("kind", ["plain.h264"])
def test_a_late_frame_needs_only_its_group_and_the_first_parameter_sets(path):
    content = path.read_bytes()
    sets = content[: content.index(b"\0\0\1\6")]
    assert content.count(sets) == 4
    path.write_bytes(sets + content.replace(sets, b""))
    frames, places = timed(path), spans(path)
    erase(path, places[10][0], places[29][1])
    assert shown(frames[35][0]) == NOMINAL[35]
    assert all_shown(frames[:30]) == NOMINAL[:10]
    assert "overwritten" in str(frames.skipped)


@pytest.mark.parametrize("kind", ["plain.h264", "open.hevc", "jpeg.mjpeg"])
def test_a_raw_stream_has_no_times_after_a_hole_that_hides_frames(path):
    erase(path, spans(path)[14][0] + 50, spans(path)[17][1] - 50)
    assert 10 <= len(checked(frames := timed(path))) <= 14
    assert "but time_of gave 40 times" in str(frames.skipped)


@pytest.mark.parametrize("has_index", [True, False])
@pytest.mark.parametrize("kind", ["jpeg.avi", "open.avi", "mpeg4-b.avi"])
def test_destroyed_chunks_shift_no_other_frame(path, has_index):
    erase(path, spans(path)[14][0] - 8, spans(path)[15][1])
    if not has_index:
        path.write_bytes(path.read_bytes().rpartition(b"idx1")[0])
    numbers = checked(frames := timed(path))
    assert numbers[:10] == list(range(10))
    assert (numbers[-1] == 39) == has_index
    assert frames.skipped[0].frames >= 2


@pytest.mark.parametrize("kind", AVI)
def test_dropped_frames_of_an_avi_file_leave_a_gap_in_time(drive, kind):
    times = NOMINAL[:7] + NOMINAL[10:20]
    path = write_video(drive / f"{START}.avi", times, **KINDS[kind])
    frames = labelled(drive)
    assert frames.labels[:, 0].tolist() == all_shown(frames) == times
    numbers = [each // 40 for each in times]
    assert checked(timed(path, TRUE[numbers])) == checked(timed(path, TRUE[:20])) == numbers


def test_packed_b_frames_give_the_same_images(tmp_path):
    options = KINDS["mpeg4-b.avi"] | {"bf": "1", "g": "10"}
    plain, start = write_video(tmp_path / "a.avi", NOMINAL, draw=noisy, **options), b"\0\0\1\xb6"
    with av.open(plain) as source, av.open(tmp_path / "b.avi", "w") as target:
        stream, packets = target.add_stream_from_template(source.streams[0]), list(source.demux())
        stream.time_base, chunks = packets[0].time_base, [bytes(each) for each in packets[:-1]]
        chunks[0] = chunks[0].replace(start, b"\0\0\1\xb2DivX503b1393p" + start)
        for n in range(1, 39, 2):
            chunks[n : n + 2] = chunks[n] + chunks[n + 1], start + b"\x50\x4f"
        for n, packet in enumerate(map(av.Packet, chunks)):
            packet.stream, packet.pts, packet.is_keyframe = stream, n, packets[n].is_keyframe
            target.mux(packet)
    np.testing.assert_equal(list(timed(tmp_path / "b.avi")), list(timed(plain)))


def test_a_transport_stream_is_refused_with_the_command_that_converts_it(tmp_path):
    with pytest.raises(NoDataError, match="ffmpeg -i"):
        timed(write_video(tmp_path / "a.ts", NOMINAL[:2]))
