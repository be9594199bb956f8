"""Reduces pixels of more than 8 bits to 8, and notices when that loses the picture.

The scale never depends on the data, because a value must mean the same in all vehicles.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from numbers import Real
from typing import Any, NoReturn

import numpy as np
from numpy.typing import NDArray

from hetertrain_core.base.errors import LogError, SettingsError

FEW_LEVELS = 64
"""The top 8 of 16 bits leave this many levels of a 14-bit sensor."""
_SAMPLE_SIDE = 64
CLIPPED = "Most pixels of some of its frames lie outside pixel_range, and are black or white."

PixelRange = tuple[float, float]


def checked_range(pixel_range: Any) -> PixelRange | None:
    """Return the argument ``pixel_range`` of ``read_frames`` as floats.

    Raises:
        SettingsError: it is neither None nor two ascending numbers.
    """
    if pixel_range is None:
        return None
    ends = pixel_range.tolist() if isinstance(pixel_range, np.ndarray) else pixel_range
    is_pair = isinstance(ends, Sequence) and [isinstance(n, Real) for n in ends] == [True, True]
    if not is_pair or not -math.inf < ends[0] < ends[1] < math.inf:
        raise SettingsError(
            "pixel_range is (low, high): two ascending stored values, which become 0 and 255"
        ).data_free()
    return float(ends[0]), float(ends[1])


@dataclass(slots=True)
class Levels:
    """The scale of one clip's pixels, and what its decoder has found wrong with them."""

    pixel_range: PixelRange | None = None
    """The stored values that become 0 and 255. Without them, the top 8 bits are kept."""
    warning: str = ""
    refusal: str = ""
    """Why a sound image could not be read."""

    def reduce(self, values: NDArray[Any], bits: int = 16) -> NDArray[np.uint8]:
        """Map an image's stored values, which have this many bits, to 0..255."""
        down, across = (side // _SAMPLE_SIDE | 1 for side in values.shape[:2])
        sample = values[::down, ::across]
        sample = sample[sample > 0]  # Depth cameras store 0 where they have measured nothing.
        if self.pixel_range is None:
            self.warning = self.warning or _loss(np.unique(sample), bits - 8)
            return (values >> (bits - 8)).astype(np.uint8)
        low, high = self.pixel_range
        if ((sample < low) | (sample > high)).sum() > sample.size / 2:
            self.warning = CLIPPED
        scaled = (values.astype(np.float32) - low) * (255 / (high - low))
        return scaled.clip(0, 255).round().astype(np.uint8)

    def accept_ordinary(self) -> None:
        """Raise ``LogError`` if there is a range, which would have no effect on this image."""
        if self.pixel_range is not None:
            self.refuse(
                "pixel_range applies only to grey, RGB, Bayer and depth pixels of more than 8 "
                "bits: leave it out, or choose another camera"
            )

    def refuse(self, reason: str) -> NoReturn:
        """Raise ``LogError`` for an image that is sound, but cannot be read as it was asked for."""
        self.refusal = reason
        raise LogError(reason)


def _loss(stored: NDArray[Any], shift: int) -> str:
    """Warn if few of an image's distinct, ascending values survive the shift."""
    kept = np.unique(stored >> shift).tolist()
    if not 0 < len(kept) <= FEW_LEVELS:
        return ""
    # Multiples of 256 or 257 were 8 bits before, so such an image is truly dark.
    is_dark = kept[-1] < FEW_LEVELS / 4 and (stored % 256).any() and (stored % 257).any()
    if len(stored) < 2 * len(kept) and not is_dark:
        return ""
    return (
        f"Its pixels have {shift + 8} bits, and the top 8 lose most of a picture with values "
        f"between {kept[0] << shift} and {((kept[-1] + 1) << shift) - 1}. Pass "
        "pixel_range=(low, high) to read_frames, with the values that become 0 and 255."
    )
