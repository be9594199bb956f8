"""Files as cameras leave them give clean frames, or cost only their own."""

import os
import sys
from pathlib import Path

import av
import numpy as np
import pytest
from PIL import Image, ImageFile

from hetertrain import read_frames
from hetertrain._data.camera import video, video_file
from hetertrain_core.base.errors import LogError, NoDataError, SettingsError
from tests.support.logs.camera import (
    SIZE,
    START,
    STEADY,
    all_shown,
    cut,
    jpeg,
    labelled,
    noisy,
    picture,
    write_images,
    write_mcap,
    write_video,
)


@pytest.mark.parametrize("is_mirrored", [False, True])
@pytest.mark.parametrize("turns", range(4))
def test_a_rotated_video_is_upright(drive, turns, is_mirrored):
    write_video(
        drive / f"{START}.mp4",
        STEADY[:5],
        draw=lambda time: np.rot90(picture(time)[:, :: -1 if is_mirrored else 1], -turns),
        prepare=lambda stream: stream.set_display_rotation(90 * turns, hflip=is_mirrored),
    )
    assert all_shown(labelled(drive)) == STEADY[:5]


@pytest.mark.parametrize(("orientation", "turns"), [(3, 2), (6, 1), (8, 3)])
def test_an_image_with_an_exif_orientation_is_upright(drive, orientation, turns):
    (exif := Image.Exif())[0x112] = orientation
    Image.fromarray(np.rot90(picture(1234), turns)).save(drive / f"{START}.jpg", exif=exif)
    assert all_shown(labelled(drive)) == [1234]


@pytest.mark.parametrize("mode", ["L", "LA", "RGBA", "P", "I;16"])
def test_any_kind_of_pixel_gives_the_same_rgb_image(drive, mode):
    grey = picture(1234)[..., 1]
    Image.fromarray(grey).convert("RGB").save(drive / f"{START}.png")
    image = Image.fromarray(grey.astype(np.uint16) * 257 if mode == "I;16" else grey)
    image.convert(mode).save(drive / f"{START + 1}.PNG")
    (clean, _), (other, _) = labelled(drive)
    np.testing.assert_array_equal(other, clean)


@pytest.mark.variations
@pytest.mark.parametrize("is_padded", [False, True])
@pytest.mark.parametrize("kind", ["mkv", "faststart", "frag_keyframe+empty_moov", "mcap"])
def test_a_truncated_file_keeps_its_complete_frames_and_gives_the_rest_later(
    drive, kind, is_padded
):
    if kind == "mcap":
        path = write_mcap(drive / "a.mcap")
    else:
        path = write_video(drive / f"{START}.{'mkv' if kind == 'mkv' else 'mp4'}", movflags=kind)
    whole = path.read_bytes()
    cut(path, is_padded=is_padded)
    frames = labelled(drive)

    found = all_shown(frames)
    assert found == [labels[0] for _, labels in frames]
    assert 40 <= len(found) < 100
    assert [each.path for each in frames.skipped] == [str(path)]
    assert kind != "faststart" or frames.skipped[0].frames == 100 - len(found)
    path.write_bytes(whole)
    assert all_shown(labelled(drive)) == STEADY


def test_unreadable_files_cost_only_their_own_frames(drive):
    write_video(drive / f"{START}.mp4")
    cut(write_video(drive / f"{START + 1}.mp4"))
    (drive / f"{START + 2}.mp4").write_text(f"ffconcat version 1.0\nfile {START}.mp4\n")
    os.mkfifo(drive / f"{START + 3}.mkv")
    (drive / f"{START + 4}.avi").touch()
    (drive / f"._{START}.mp4").touch()
    frames = labelled(drive)
    assert all_shown(frames) == STEADY
    assert len(frames.skipped) == 4
    assert "record MKV or fragmented MP4" in frames.skipped[0].reason


def test_damage_in_a_video_costs_the_frames_up_to_the_next_keyframe(drive):
    path = write_video(drive / f"{START}.mp4", bf="0")
    with av.open(path) as container, path.open("r+b") as file:
        packet = list(container.demux())[50]
        file.seek(packet.pos)
        file.write(b"\xff" * packet.size)
    frames = labelled(drive)
    assert all_shown(frames) == STEADY[:50] + STEADY[60:]
    assert frames.skipped[0].frames == 10


@pytest.mark.parametrize("suffix", ["mp4", "mkv"])
@pytest.mark.parametrize(("codec", "back"), [("libx264", 600), ("libx265", 600), ("mjpeg", 40)])
def test_an_unwritten_sector_gives_no_wrong_pixels(drive, suffix, codec, back):
    options = {"bf": "0", "g": "4", "crf": "10", "preset": "ultrafast", "cluster_time_limit": "1"}
    path = write_video(drive / f"{START}.{suffix}", STEADY[:10], draw=noisy, codec=codec, **options)
    clean = {labels[0]: image for image, labels in labelled(drive)}
    with av.open(path) as container, path.open("r+b") as file:
        packet = list(container.demux())[2]
        file.seek(packet.pos + packet.size - back)
        file.write(bytes(512))
    frames = labelled(drive)
    assert all((image == clean[labels[0]]).all() for image, labels in frames)
    assert all_shown(frames) == STEADY[:2] + STEADY[4:10]
    assert frames.skipped[0].frames


def test_a_video_that_lacks_only_its_last_frames_is_reported(drive):
    cut(write_video(drive / f"{START}.mkv", STEADY[:10], draw=noisy))
    assert "unfinished or truncated" in str(labelled(drive).skipped)


@pytest.mark.parametrize("suffix", ["mp4", "mkv"])
def test_sound_may_begin_before_the_picture_and_end_after_it(drive, suffix):
    def add_sound(stream):
        sound = stream.container.add_stream("flac", 8000, layout="mono")
        frame = av.AudioFrame.from_ndarray(np.zeros((1, 24_000), np.int16), layout="mono")
        frame.sample_rate, frame.pts = 8000, 0
        stream.container.mux(sound.encode(frame) + sound.encode())

    write_video(drive / f"{START}.{suffix}", STEADY[25:30], prepare=add_sound)
    frames = labelled(drive)
    assert (frames.labels[:, 0].tolist(), frames.skipped) == (all_shown(frames), ())


def test_an_mp4_file_without_b_frames_is_indexed_without_reading_it(drive):
    def bytes_read():
        return int(Path("/proc/thread-self/io").read_text().split()[1])

    options = {"bf": "0", "crf": "1", "preset": "ultrafast"}
    path = write_video(drive / f"{START}.mp4", range(0, 8000, 20), draw=noisy, **options)
    read_frames(path, size=SIZE)  # This imports what it needs.
    os.utime(path, (0, 0))
    before = bytes_read()
    assert len(read_frames(path, size=SIZE)) == 400
    assert bytes_read() - before < path.stat().st_size / 2


def test_intra_refresh_gives_a_remedy_and_no_half_built_picture(drive):
    write_video(drive / f"{START}.mp4", x264opts="intra-refresh=1", bf="0")
    frames = labelled(drive)
    assert all_shown(frames) == STEADY[:20]
    assert "turn off intra refresh" in str(frames.skipped)


def test_an_mkv_file_that_has_just_begun_gets_no_advice_about_mp4(drive):
    path = write_video(drive / f"{START}.mkv", STEADY[:2])
    os.truncate(path, path.read_bytes().index(bytes.fromhex("1f43b675")))  # The first cluster.
    with pytest.raises(NoDataError, match=r"unfinished or damaged$"):
        labelled(drive)


@pytest.mark.parametrize("b_frames", ["0", "2"])
def test_an_edit_list_may_hide_the_first_keyframe(drive, b_frames):
    write_video(drive / f"{START}.mp4", [-80, -40, *STEADY[:25]], bf=b_frames)
    frames = labelled(drive)
    assert frames.labels[:, 0].tolist() == all_shown(frames) == STEADY[:25]


def test_thumbnails_are_no_frames(drive):
    write_video(drive / f"{START}.MP4", STEADY[:3])
    for name in (f"{START}.JPG", "thumb.png"):
        (drive / name).write_bytes(jpeg(999))
    frames = labelled(drive)
    assert (all_shown(frames), frames.skipped) == (STEADY[:3], ())


@pytest.mark.parametrize("fate", ["deleted", "overwritten"])
def test_loop_recording_costs_only_the_frames_that_it_removes(drive, reports, fate):
    oldest = write_video(drive / f"{START}.mp4", STEADY[:50])
    write_video(drive / f"{START + 2}.mkv", STEADY[50:])
    frames = labelled(drive)
    oldest.unlink()
    if fate == "overwritten":
        write_video(oldest, draw=lambda time: picture(time + 1))
    for _ in range(2):
        ((_, labels),) = frames.loader(100, shuffle=True)
        assert sorted(labels[:, 0].tolist()) == STEADY[50:]
    assert f"skipped 50 frames. The latest cause: it was {fate}" in str(reports[-1])
    with pytest.raises(LogError, match=fate):
        frames[0]
    with pytest.raises(NoDataError, match=fate):
        list(frames[:50])


def test_damaged_images_are_left_out_and_counted(drive):
    paths = write_images(drive, STEADY[:6])
    frames = labelled(drive)
    cut(paths[1])
    cut(paths[2], is_padded=True)
    paths[3].write_bytes(b"")
    paths[4].unlink()
    paths[5].write_bytes(jpeg(200) + bytes(512))
    assert all_shown(frames) == [0, 200]
    assert frames.skipped[0].frames == 4


def test_a_damaged_image_in_a_chunk_spares_its_neighbours(drive):
    write_mcap(
        drive / "a.mcap", STEADY[:3], draw=lambda time: jpeg(time)[: 9 if time == 40 else None]
    )
    frames = labelled(drive)
    assert (all_shown(frames), frames.skipped[0].frames) == ([0, 80], 1)


def test_an_oversized_image_is_refused_before_it_is_decoded(drive, monkeypatch):
    Image.new("1", (8000, 5001)).save(drive / f"{START}.png")
    monkeypatch.setattr(ImageFile.ImageFile, "load", lambda _: pytest.fail("it was decoded"))
    with pytest.raises(LogError, match="more than 40,000,000 pixels"):
        labelled(drive)[0]


def test_an_oversized_video_is_refused(drive, monkeypatch):
    write_video(drive / f"{START}.mp4", STEADY[:3])
    monkeypatch.setattr(video_file, "PIXELS_MAX", 10_000)
    monkeypatch.setattr(video, "PIXELS_MAX", 10_000)
    with pytest.raises(NoDataError, match="pixels"):
        labelled(drive)


def test_a_missing_library_names_the_extra(drive, monkeypatch):
    write_video(drive / f"{START}.mp4", STEADY[:3])
    monkeypatch.setitem(sys.modules, "av", None)
    monkeypatch.delitem(sys.modules, video.__name__)
    monkeypatch.delattr(video.__name__)
    with pytest.raises(SettingsError, match=r"needs av.*\[camera\]"):
        labelled(drive)
