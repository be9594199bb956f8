"""Readers name the folders and the kinds of files that they leave out."""

import pytest

from hetertrain import read_frames, read_trips
from hetertrain._cli import main
from hetertrain_core.base.errors import NoDataError
from tests.support.logs.camera import SIZE, labelled, write_images, write_log


def test_links_that_hide_data_are_named(drive, capsys):
    write_images(drive / "today", [0])
    (drive / "latest").symlink_to("today")
    (drive / "card").symlink_to(write_log(drive.parent / "media").parent)
    (drive / "usb").symlink_to("unplugged")
    for read in (labelled(drive), read_trips(drive, ["clock"], rate=1)):
        assert sorted(each.path for each in read.skipped) == [f"{drive}/card", f"{drive}/usb"]
    assert main(["data", "show", str(drive)]) == 0
    assert capsys.readouterr().err.count("linked folder 'card'") == 1


def test_the_error_names_the_link_that_has_all_data(drive):
    (data := drive.parent / "data").mkdir()
    (data / "card").symlink_to(drive)
    with pytest.raises(NoDataError, match="linked folder 'card'"):
        read_frames(data, size=SIZE)
    with pytest.raises(NoDataError, match="linked folder 'card'"):
        read_trips(data, ["clock"], rate=1)
    assert not read_trips(data / "card", ["clock"], rate=1).skipped


@pytest.mark.parametrize("suffix", ["tiff", "avif", "jp2"])
def test_images_of_another_format_are_counted(drive, suffix):
    write_images(drive, [0])
    for number in range(2):
        (drive / f"{number}.{suffix}").touch()
    (skipped,) = labelled(drive).skipped
    assert (skipped.frames, "not supported" in skipped.reason) == (2, True)
