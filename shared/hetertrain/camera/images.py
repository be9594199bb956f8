"""Decodes JPEG, PNG and WebP images through Pillow, and makes a clip of a folder of them."""

from __future__ import annotations

import io
import os
from functools import partial
from pathlib import Path

import numpy as np
from numpy.typing import NDArray
from PIL import Image, ImageOps

from hetertrain.camera.clip import PIXELS_MAX, TOO_LARGE, Clip, Decoded, Pixels, Size, cause_of
from hetertrain.errors import LogError

BYTES_MAX = 128 << 20
STEP_SECONDS_MIN = 0.0015
"""Images that are closer than this share a second, or have a counter in place of milliseconds."""
_JPEG_START, _JPEG_END = b"\xff\xd8", b"\xff\xd9"


def clip_of(folder: Path, name: str, times: dict[str, float]) -> Clip:
    """Make a clip of the images that ``times`` names, without opening them.

    Raises:
        LogError: their times do not tell them apart.
    """
    names = sorted(times, key=times.__getitem__)
    seconds = np.array([times[each] for each in names], np.float64)
    if (np.diff(seconds) < STEP_SECONDS_MIN).sum() > len(names) / 4:
        raise LogError(
            "its name gives the same time as other images' names: name images by their time with "
            "milliseconds, or pass time_of to read_frames"
        )
    decode = partial(_decode_files, folder, np.array([os.fsencode(each) for each in names]))
    return Clip(folder, name, seconds, np.arange(len(names)), decode)


def _decode_files(
    folder: Path, names: NDArray[np.bytes_], numbers: list[int], size: Size
) -> Decoded:
    for number in numbers:
        path = folder / os.fsdecode(names[number])
        try:
            if not 0 < path.stat().st_size <= BYTES_MAX:
                raise LogError(f"it is empty, or larger than {BYTES_MAX >> 20} MiB")
            yield number, decode_image(path.read_bytes(), size)
        except Exception as error:  # Pillow raises all kinds for a damaged file.
            yield number, LogError(f"{path.name}: {cause_of(error)}")


def decode_image(content: bytes, size: Size) -> Pixels:
    """Decode an image, turn it upright and resize it. An alpha channel is dropped.

    Raises:
        LogError: it is too large, or unfinished. Pillow raises other errors for other damage.
    """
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
    image.draft("RGB", (2 * max(size),) * 2)  # JPEG decodes much faster at a fraction of its size.
    ImageOps.exif_transpose(image, in_place=True)
    if image.mode.startswith("I"):  # Pillow would clip 16 bits of grey to white.
        image = Image.fromarray((np.asarray(image) >> 8).astype(np.uint8))
    return np.asarray(image.convert("RGB").resize(size[::-1], Image.Resampling.BILINEAR))
