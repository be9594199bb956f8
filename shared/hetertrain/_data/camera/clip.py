"""A clip: one camera's frames in a video, a folder of images or an MCAP topic."""

from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from hetertrain._data.camera.levels import Levels, PixelRange
from hetertrain._data.logs.samples import ImageRows
from hetertrain._data.skipped import Skipped, report
from hetertrain_core.base.errors import LogError

PIXELS_MAX = 40_000_000
"""The most pixels of a stored frame. This admits 8K video."""
TOO_LARGE = f"a frame has more than {PIXELS_MAX:,} pixels: record at a lower resolution"
REPLACED = "it was overwritten meanwhile"

Pixels = NDArray[np.uint8]
"""An upright RGB image of shape (height, width, 3)."""
Size = tuple[int, int]
"""A height and a width, in pixels."""
Decoded = Iterator[tuple[int, Pixels | Exception]]
"""The number of each frame in its clip, with its image or with the error that only it has."""


@dataclass(slots=True, eq=False)
class Clip:
    """The times of a clip's frames, the way to decode them, and those that could not be decoded."""

    path: Path
    """The file, or the folder of images."""
    name: str
    """The path below the folder that is read, with the topic or the pattern of the image names."""
    times: NDArray[np.float64]
    """The time of each frame in seconds, on the camera's clock. There is at least one frame."""
    runs: NDArray[np.int64]
    """A number for each frame. Neighbours with the same number are cheapest to decode together."""
    decode: Callable[[list[int], Size, Levels], Decoded]
    """Decodes ascending frames of one run. It may omit frames, and raise any error."""
    num_damaged: int = 0
    """The number of further frames that were already found damaged when the clip was indexed."""
    warnings: tuple[str, ...] = ()
    table: Path | None = None
    """The table that names the frames, and has given them their times."""
    rows: ImageRows | None = None
    """Each frame's row in that table."""
    is_ordinary: bool = False
    """Whether the index shows that its pixels need no scale, which spares decoding a frame."""
    _levels: Levels = field(default_factory=Levels)
    _lost: set[int] = field(default_factory=set)
    _cause: str = ""

    @property
    def skipped(self) -> Skipped:
        """What has been left out of the clip so far."""
        cause = (f"The latest cause: {self._cause}.",) * bool(self._cause)
        count = self.num_damaged + len(self._lost)
        loss = (self._levels.warning,) * bool(self._levels.warning)
        return Skipped(str(self.path), warnings=cause + loss + self.warnings, frames=count)

    def prepare(self, pixel_range: PixelRange | None) -> None:
        """Set the scale of the pixels, and try it on a frame, so that ``skipped`` tells of a loss.

        Raises:
            LogError: its kind of image is not supported, or does not go with ``pixel_range``.
        """
        self._levels = levels = Levels(pixel_range)
        if self.is_ordinary:
            levels.accept_ordinary()
            return
        # A camera's first frame is often blank.
        for number in sorted({0, len(self.times) // 2}):
            levels.refusal = ""
            with suppress(Exception):  # Damage is counted when the frame is read.
                ((_, image),) = self.decode([number], (8, 8), levels)
                if not isinstance(image, Exception) and (image.any() or levels.warning):
                    return
        if levels.refusal:
            raise LogError(levels.refusal)

    def read(self, numbers: list[int], size: Size) -> Iterator[tuple[int, Pixels]]:
        """Yield those of a run's frames that can be decoded, and report the others."""
        missing, cause, warning = set(numbers), "it is damaged", self._levels.warning
        try:
            for number, image in self.decode(numbers, size, self._levels):
                if isinstance(image, Exception):
                    cause = cause_of(image)
                else:
                    missing.discard(number)
                    yield number, image
        except Exception as error:  # The libraries raise all kinds for a damaged file.
            cause = cause_of(error)
        if not missing <= self._lost:
            self._lost |= missing
            self._cause = cause
            report(self.skipped)
        elif warning != self._levels.warning:
            report(self.skipped)


def cause_of(error: Exception) -> str:
    """Say why a file is unreadable without quoting it; raise an error that is no file's fault."""
    if isinstance(error, MemoryError | ImportError):
        raise error
    if isinstance(error, LogError):
        return str(error)
    if isinstance(error, FileNotFoundError):
        return "it was deleted meanwhile"
    if isinstance(error, OSError) and error.strerror:
        return f"it cannot be read ({error.strerror})"
    return f"it is damaged or unfinished ({type(error).__name__})"
