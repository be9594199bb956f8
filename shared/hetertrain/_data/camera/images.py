"""Decodes JPEG, PNG and WebP images through Pillow, and makes a clip of a folder of them."""

import io
import os
import re
import struct
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray
from PIL import Image, ImageOps, UnidentifiedImageError

from hetertrain._data.camera.clip import (
    PIXELS_MAX,
    TOO_LARGE,
    Clip,
    Decoded,
    Pixels,
    Size,
    cause_of,
)
from hetertrain._data.camera.levels import Levels
from hetertrain_core.base.errors import LogError

BYTES_MAX = 128 << 20
_PNG = b"\x89PNG"
_DEPTH_HEAD = struct.Struct("<4xff")
"""What ROS puts before a ``compressedDepth`` image: the two parameters of its inverse depth."""
_BAYER = re.compile(r"bayer_(rggb|bggr|gbrg|grbg)")
_OTHER_CODEC = re.compile(r"\b(rvl|tiff?|avif|bmp|qoi|jxl|zstd|h26[45]|hevc|vp[89]|av1)\b")
_JPEG_START, _JPEG_END = b"\xff\xd8", b"\xff\xd9"


def clip_of(folder: Path, name: str, times: dict[str, float]) -> Clip:
    """Make a clip of the images that ``times`` names, without opening them."""
    names = sorted(times, key=times.__getitem__)
    seconds = np.array([times[each] for each in names], np.float64)
    decode = partial(_decode_files, folder, np.array([os.fsencode(each) for each in names]))
    return Clip(folder, name, seconds, np.arange(len(names)), decode)


def _decode_files(
    folder: Path, names: NDArray[np.bytes_], numbers: list[int], size: Size, levels: Levels
) -> Decoded:
    for number in numbers:
        path = folder / os.fsdecode(names[number])
        try:
            if not 0 < path.stat().st_size <= BYTES_MAX:
                raise LogError(f"it is empty, or larger than {BYTES_MAX >> 20} MiB")
            yield number, decode_image(path.read_bytes(), size, levels)
        except Exception as error:  # Pillow raises all kinds for a damaged file.
            yield number, LogError(f"{path.name}: {cause_of(error)}")


def decode_image(content: bytes, size: Size, levels: Levels, stated: str = "") -> Pixels:
    """Decode an image, turn it upright and resize it. An alpha channel is dropped.

    ``stated`` is the ``format`` of a ``CompressedImage``, in lower case.

    Raises:
        LogError: it is too large, unfinished or refused. Pillow raises other errors for damage.
    """
    is_depth = content.startswith(_PNG, _DEPTH_HEAD.size)
    try:
        image = _open(content[_DEPTH_HEAD.size * is_depth :])
    except UnidentifiedImageError:
        if other := _OTHER_CODEC.search(stated):
            kind = "compressedDepth " * ("compresseddepth" in stated) + other[0]
            levels.refuse(f"a CompressedImage in {kind} is not supported: record JPEG or PNG")
        raise
    # An image with three channels was demosaiced before it was compressed.
    mosaic = _BAYER.search(stated) if len(image.getbands()) == 1 else None
    if is_depth:
        image = _with_pixels(image, _depth(image, content, levels, stated))
    elif image.format == "PNG" and content[24] == 16:  # This is the bit depth in its header.
        image = _with_pixels(image, levels.reduce(_deep_values(image, content)))
    else:
        levels.accept_ordinary()
    if mosaic:
        image = _with_pixels(image, _demosaiced(np.asarray(image), mosaic[0]))
    image.draft("RGB", (2 * max(size),) * 2)  # JPEG decodes much faster at a fraction of its size.
    ImageOps.exif_transpose(image, in_place=True)
    return np.asarray(image.convert("RGB").resize(size[::-1], Image.Resampling.BILINEAR))


def _open(content: bytes) -> Image.Image:
    # A power cut can leave NUL bytes in place of a file's end, and they are valid JPEG data.
    is_padded = content.startswith(_JPEG_START) and content.endswith(bytes(16))
    if is_padded and not content.rstrip(b"\0").endswith(_JPEG_END):
        raise LogError("it is unfinished")
    try:
        image: Image.Image = Image.open(io.BytesIO(content), formats=("JPEG", "PNG", "WEBP"))
    except Image.DecompressionBombError as error:
        raise LogError(TOO_LARGE) from error
    if image.width * image.height > PIXELS_MAX:
        raise LogError(TOO_LARGE)
    return image


def _with_pixels(image: Image.Image, pixels: NDArray[Any]) -> Image.Image:
    """Return another image with the same orientation."""
    (other := Image.fromarray(pixels)).info = image.info
    other.info.pop("transparency", None)
    return other


def _deep_values(image: Image.Image, content: bytes) -> NDArray[Any]:
    if image.mode.startswith("I"):
        return np.asarray(image)
    import av  # Of several channels, Pillow gives only the top 8 bits.

    (decoder := av.CodecContext.create("png", "r")).thread_count = 1
    (packet := av.Packet(len(content))).update(content)
    (plane,) = (frame := decoder.decode(packet)[0]).planes
    channels = len(frame.format.components)
    rows = np.frombuffer(bytes(plane), ">u2").reshape(frame.height, -1)[:, : frame.width * channels]
    values = rows.reshape(frame.height, frame.width, channels)
    return values[..., :3] if channels > 2 else values[..., 0]


def _depth(image: Image.Image, content: bytes, levels: Levels, stated: str) -> NDArray[np.uint8]:
    """Scale a ``compressedDepth`` image by its millimetres. An unknown depth is 0."""
    if levels.pixel_range is None:
        levels.refuse(
            "a CompressedImage in compressedDepth is not supported without a range in millimetres, "
            "such as pixel_range=(0, 10000). To leave the topic out, pass camera to read_frames"
        )
    values = np.asarray(image)
    if stated.startswith("32f"):
        scale, offset = _DEPTH_HEAD.unpack_from(content)
        values = 1000 * scale / np.where(values > max(offset, 0), values - offset, np.inf)
    return levels.reduce(values)


def _demosaiced(mosaic: NDArray[np.uint8], pattern: str) -> NDArray[Any]:
    import av

    height, width = mosaic.shape
    # FFmpeg takes only whole cells of 2 × 2, and does not interpolate in the outermost ones.
    padded = np.pad(mosaic, ((2, 2 + height % 2), (2, 2 + width % 2)), "reflect")
    frame = av.VideoFrame.from_ndarray(padded, f"{pattern}8").reformat(format="rgb24", threads=1)
    return frame.to_ndarray()[2 : 2 + height, 2 : 2 + width]
