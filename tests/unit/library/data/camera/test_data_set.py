"""Frames are a lazy data set, which a vehicle and ``data show`` understand."""

import json
import shutil
import sys

import av
import pytest
import torch
from torch.utils.data import DataLoader

from hetertrain import Node, read_frames
from hetertrain._cli import main
from hetertrain_core.base.errors import NoDataError, SettingsError
from hetertrain_vehicle.trainer.data.batches import Batches, ReadPosition
from tests.support.logs.camera import (
    SIZE,
    START,
    STEADY,
    all_shown,
    labelled,
    shown,
    write_mcap,
    write_video,
)


@pytest.fixture(scope="module")
def video(tmp_path_factory):
    return write_video(tmp_path_factory.mktemp("video") / f"{START}.mp4")


@pytest.fixture
def frames(drive, video):
    shutil.copy(video, drive)
    return labelled(drive)


def epoch(loader):
    return [shown(image) for images, _ in loader for image in images]


def test_a_later_start_opens_no_video_until_a_frame_is_used(drive, video, monkeypatch):
    shutil.copy(video, drive)
    labelled(drive)
    monkeypatch.setattr(av, "open", lambda *_, **__: pytest.fail("a video was opened"))
    assert len(labelled(drive).loader(8, shuffle=True)) == 13


@pytest.mark.slow
@pytest.mark.parametrize("num_workers", [0, 2])
def test_each_epoch_has_every_frame_once_in_a_seeded_order(frames, num_workers):
    context = "fork" if num_workers else None
    loader = frames.loader(
        8, shuffle=True, num_workers=num_workers, multiprocessing_context=context
    )
    torch.manual_seed(1)
    first, second = epoch(loader), epoch(loader)
    torch.manual_seed(1)
    assert epoch(loader) == first != second
    assert sorted(first) == sorted(second) == STEADY
    assert len({time // 800 for time in first[:8]}) > 1


def test_a_full_buffer_loses_no_frame(frames, monkeypatch):
    monkeypatch.setattr("hetertrain._data.camera.stream.BUFFER_BYTES_MAX", 100_000)
    ((images, labels),) = frames.loader(100, shuffle=True)
    assert [*map(shown, images)] == labels[:, 0].tolist()
    assert sorted(map(shown, images)) == STEADY


def test_runs_that_are_too_long_to_mix_get_a_remedy_that_works(frames, monkeypatch, reports):
    monkeypatch.setattr("hetertrain._data.camera.stream.BUFFER_BYTES_MAX", 40 * frames[0][0].nbytes)
    frames.loader(8)
    frames[::6].loader(8, shuffle=True)
    assert not any(reports)
    frames.loader(8, shuffle=True)
    assert "Train on frames[::6]" in str(reports[-1])


def test_a_plain_data_loader_works(frames):
    assert epoch(DataLoader(frames, 4, sampler=[90, 3, 3, 41])) == [3600, 120, 120, 1640]


def test_frames_are_selected_without_decoding(frames):
    assert all_shown(frames[frames.labels[:, 0] > 3000][::5]) == STEADY[76::5]
    assert all_shown(frames[[7, 7, 2]]) == [280, 280, 80]
    assert all_shown(frames.thin(3)) == [0, 800, 2400]
    assert all_shown(frames.thin(500)) == STEADY


def test_only_held_out_frames_may_be_empty(frames):
    assert list(frames.split(0)[1].thin(5).loader(8, shuffle=True)) == []
    with pytest.raises(NoDataError, match="training needs more trips"):
        frames.split(1)[0].loader(8)


def test_a_vehicle_does_not_decode_its_way_to_an_earlier_position(frames):
    batches = Batches(frames.loader(8, shuffle=True), Node(id="car", start=2))
    next(iter(batches))
    assert batches.position == ReadPosition()


@pytest.mark.parametrize(
    "wrong",
    [{"size": 224}, {"size": (0, 4)}, {"offset_seconds": float("nan")}, {"trips": ["Speed"]}],
)
def test_a_wrong_argument_is_named(video, wrong):
    with pytest.raises(SettingsError, match=f"^{next(iter(wrong))} is"):
        read_frames(video, **{"size": SIZE} | wrong)


@pytest.mark.usefixtures("frames")
def test_data_show_counts_the_frames_and_their_labels(drive, capsys):
    (drive / f"{START + 9}.mp4").touch()
    assert main(["data", "show", str(drive), "--offset-seconds", "6"]) == 0
    said = capsys.readouterr()
    assert "100 camera frames, 50 labelled with clock" in said.out
    assert "skipped the file: it is empty" in said.err

    assert main(["data", "show", str(drive), "--offset-seconds", "60", "--json"]) == 0
    camera = json.loads(capsys.readouterr().out)["camera"]
    assert [(each["frames"], each["labelled"]) for each in camera["clips"]] == [(100, 0)]
    assert "pass --offset-seconds" in camera["notes"][0]


def test_data_show_mentions_no_camera_where_there_is_none(drive, capsys, monkeypatch):
    write_mcap(drive / "a.mcap", STEADY[:5], topics=())
    (drive / "b.mcap").touch()
    (drive / "plot.png").touch()
    monkeypatch.setitem(sys.modules, "hetertrain._data.camera.images", None)
    assert main(["data", "show", str(drive)]) == 0
    assert "camera" not in "".join(capsys.readouterr())


def test_data_show_lists_a_video_without_any_log(video, capsys):
    assert main(["data", "show", str(video)]) == 0
    assert "100 camera frames, 0 labelled" in capsys.readouterr().out
