"""Deep, Bayer and depth pixels are read correctly, or a message says what to do."""

import io
import struct

import av
import numpy as np
import pytest
from PIL import Image

from hetertrain import read_frames
from hetertrain_core.base.errors import NoDataError, SettingsError
from tests.support.logs.camera import COLOUR, START, jpeg, write_images, write_stamped, write_video

RAMP = np.arange(256).reshape(16, 16)
KINDS = ["grey.png", "rgb.png", "grey.mcap", "grey.mkv", "rgb.avi"]


def band(low, high):
    return (low + RAMP * (high - low) / 255).round().astype(np.uint16)


def encoded(values, kind="PNG"):
    Image.fromarray(values).save(content := io.BytesIO(), kind, quality=100)
    return content.getvalue()


def bag(folder, **topics):
    messages = [
        (f"/{name}", START * 10**9, 0, {"format": stated, "data": data})
        for name, (stated, data) in topics.items()
    ]
    return write_stamped(folder / "a.mcap", messages)


def write_deep(folder, kind, values, grey="gray16le"):
    if kind.endswith("mcap"):
        return bag(folder, heat=("mono16; png compressed ", encoded(values)))
    is_rgb, is_png = kind.startswith("rgb"), kind.endswith("png")
    frame = av.VideoFrame.from_ndarray(
        *(np.dstack([values] * 3), "rgb48le") if is_rgb else (values, grey)
    )
    with av.open(path := folder / f"{START}-{kind}", "w") as file:
        stream = file.add_stream("png" if is_png else "ffv1", 25, width=16, height=16)
        stream.pix_fmt = frame.format.name.replace("le", "be" if is_png else "le")
        file.mux(stream.encode(frame) + stream.encode())
    return path


def read(path, **arguments):
    return read_frames(path, size=(16, 16), **arguments)


@pytest.mark.parametrize("ends", [(0, 1023), (0, 4095), (7700, 7955), (400, 9000)])
@pytest.mark.parametrize("kind", KINDS)
def test_a_narrow_band_is_reported_at_once_and_a_range_keeps_its_levels(tmp_path, kind, ends):
    path = write_deep(tmp_path, kind, band(*ends))
    assert "Pass pixel_range" in str(read(path).skipped)
    frames = read(path, pixel_range=ends)
    assert (frames[0][0] == RAMP).all()
    assert frames.skipped == ()


@pytest.mark.parametrize("kind", KINDS)
def test_a_full_range_keeps_its_top_bits(tmp_path, kind):
    frames = read(write_deep(tmp_path, kind, band(0, 65535)))
    assert (frames[0][0] == RAMP).all()
    assert frames.skipped == ()


def test_a_videos_range_is_in_its_own_bits(tmp_path):
    path = write_deep(tmp_path, "grey.mkv", band(500, 755), "gray12le")
    assert (read(path, pixel_range=(500, 755))[0][0] == RAMP).all()


def test_a_later_loss_is_reported_despite_a_hot_pixel(tmp_path, reports):
    (narrow := band(7700, 7900))[0, 0] = 65535
    for second, values in enumerate([band(0, 65535), band(0, 65535), narrow]):
        (tmp_path / f"{START + second}.png").write_bytes(encoded(values))
    assert len(list(frames := read(tmp_path))) == 3
    assert reports == list(frames.skipped)
    assert "Pass pixel_range" in str(reports)


def test_a_range_that_misses_the_picture_is_reported(tmp_path):
    frames = read(write_deep(tmp_path, "grey.png", band(7700, 7900)), pixel_range=(0, 1023))
    assert "outside pixel_range" in str(frames.skipped)


def test_a_range_is_refused_for_ordinary_pixels(tmp_path):
    for path in (*write_images(tmp_path, [0]), write_video(tmp_path / f"{START}.mp4", [0])):
        with pytest.raises(NoDataError, match="pixel_range applies only"):
            read(path, pixel_range=(0, 1023))


@pytest.mark.parametrize("ends", [1023, (5, 5), (9, 1), (0, np.inf), (0, np.nan), "01", (0, 1, 2)])
def test_a_range_is_two_ascending_numbers(tmp_path, ends):
    with pytest.raises(SettingsError, match="two ascending"):
        read(tmp_path, pixel_range=ends)


@pytest.mark.parametrize(("bits", "codec"), [(8, "png"), (16, "png"), (8, "jpeg")])
@pytest.mark.parametrize("pattern", ["rggb", "bggr", "gbrg", "grbg"])
def test_a_bayer_image_has_its_colours(tmp_path, pattern, bits, codec):
    cell = np.array([COLOUR["rgb".index(each)] << (bits - 8) for each in pattern], f"uint{bits}")
    content = encoded(np.tile(cell.reshape(2, 2), (70, 70))[:-1, :-1], codec)
    ((image, _),) = read(
        bag(tmp_path, raw=(f"bayer_{pattern}{bits}; {codec} compressed ", content))
    )
    assert np.abs(image.T - np.array(COLOUR)).max() <= (codec == "jpeg")


@pytest.mark.parametrize("target", ["bgr8", "rgb8"])
@pytest.mark.parametrize("source", ["rgb8", "bgr8", "yuv422", "bayer_rggb8"])
def test_a_colour_image_is_read_as_stored_and_a_doubtful_order_is_reported(
    tmp_path, source, target
):
    content = encoded(np.full((16, 16, 3), COLOUR, np.uint8))
    frames = read(bag(tmp_path, front=(f"{source}; png compressed {target}", content)))
    assert tuple(frames[0][0][:, 0, 0]) == COLOUR
    assert ("red and blue" in str(frames.skipped)) == (target == "rgb8")


@pytest.mark.parametrize("source", ["16UC1", "32FC1"])
def test_depth_is_read_in_millimetres_and_never_mixed_with_colour(tmp_path, source):
    values, scale, offset = band(500, 5600), 10_100, -1009
    if source == "32FC1":
        values = (scale / (values / 1000) + offset).astype(np.uint16)
    values[0, 0] = 0
    content = struct.pack("<iff", 0, scale, offset) + encoded(values)
    path = bag(tmp_path, front=("jpeg", jpeg(0)), depth=(f"{source}; compressedDepth png", content))
    ((image, _),) = read(path, pixel_range=(500, 5600))
    assert (image == RAMP).all()
    assert len(frames := read(path)) == 1
    assert "/depth is left out, because a CompressedImage in compressedDepth" in str(frames.skipped)
    assert read(path, camera="front").skipped == ()


@pytest.mark.parametrize("codec", ["compressedDepth rvl", "tiff", "h264"])
def test_another_codec_is_called_unsupported_by_its_name(tmp_path, codec):
    with pytest.raises(NoDataError, match=f"{codec} is not supported"):
        read(bag(tmp_path, front=(f"16UC1; {codec}", bytes(range(64)))))
