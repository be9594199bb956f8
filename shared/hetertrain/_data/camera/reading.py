"""``hetertrain.read_frames``: the camera frames of a node or a folder, labelled by trips."""

from __future__ import annotations  # `inspect.signature` must work without the late imports.

import math
from collections.abc import Callable, Sequence
from itertools import pairwise
from numbers import Integral, Real
from pathlib import Path
from typing import TYPE_CHECKING

import numpy as np
from numpy.typing import ArrayLike, NDArray

from hetertrain._data.camera.clip import PIXELS_MAX, Clip
from hetertrain._data.camera.files import SUFFIXES, VIDEOS, CameraFiles
from hetertrain._data.camera.frames import Frames, empty_index
from hetertrain._data.camera.labels import AMBIGUOUS, EMPTY, NO_TRIP, Labeller
from hetertrain._data.logs.split import DATED_SECONDS
from hetertrain._data.logs.trips import Trips
from hetertrain._data.skipped import report, without_repeats
from hetertrain_core.base.errors import NoDataError, SettingsError
from hetertrain_core.base.systems import MACOS, require_linux
from hetertrain_core.base.text import many

if TYPE_CHECKING:
    from hetertrain._task import Node

_FRAMES_OF_A_VIDEO = 10


def read_frames(
    source: Node | Path | str,
    trips: Trips | None = None,
    *,
    size: tuple[int, int],
    camera: str = "",
    offset_seconds: float = 0.0,
    time_of: Callable[[Path], ArrayLike | None] | None = None,
    pixel_range: tuple[float, float] | None = None,
) -> Frames:
    """Find a camera's frames, and label each with the signals at its time.

    The frames come from MP4, MOV, MKV and AVI videos, from raw H.264, H.265 and MJPEG, from JPEG,
    PNG and WebP images, and from compressed images in MCAP files. They are decoded when they are
    used, and a damaged file costs only its own frames. This function needs the extra ``camera``.

    Args:
        source: a file, a folder, or a ``Node``, whose data directory is read.
        trips: the result of ``read_trips``, at any rate. A label is each signal's latest valid
            sample, or the row of a table that names the image. Frames outside these trips are left
            out. Without trips, all frames are kept, and their labels are empty.
        size: the height and width in pixels to which each upright frame is resized.
        camera: a part of the path below ``source``, or of the MCAP topic, that selects one of
            several cameras, such as ``"front"``. It ignores case, and may contain ``*``.
        offset_seconds: what to add to the camera's times to get those of the logs. It is negative
            for a camera whose clock is ahead.
        time_of: a function of a file's path that returns, in seconds or as ``datetime64``, the
            time of an image or of a video's start. It may instead return a list with a time for
            each frame of the video, or for each image of that camera in the folder, in the order of
            the numbers in their names. By default, or if it returns None, the time is that of a
            table's row that names the image, or else the one in the file's name.
        pixel_range: the stored values that become 0 and 255, for pixels of more than 8 bits, such
            as ``(0, 1023)``. Depth is in millimetres. With it, cameras with ordinary pixels are
            left out and reported. By default, the top 8 bits are kept.

    Returns:
        A data set of images and labels. It has at least one frame, unless ``trips`` are held out.

    Raises:
        NoDataError: there is no labelled frame yet; a vehicle then tries again later.
        PlatformError: this system is neither Linux nor macOS.
        SettingsError: an argument is invalid, or a library is missing.

    Example:
        >>> from hetertrain import read_frames, read_trips
        >>> trips = read_trips("drives", {"SteeringAngle": "deg"}, rate=50)
        >>> training, held_out = read_frames("drives", trips, size=(96, 160)).split()
        >>> images, labels = next(iter(training.loader(4, shuffle=True)))
        >>> images.shape, labels.shape
        (torch.Size([4, 3, 96, 160]), torch.Size([4, 1]))
    """
    require_linux("hetertrain.read_frames", MACOS)
    _check(trips, size, camera, time_of)
    root = Path(source) if isinstance(source, Path | str) else source.data_directory
    if root is None:
        raise NoDataError("this node has no data directory, and so no camera frames")
    files = CameraFiles(camera, time_of, pixel_range, is_of_node=not isinstance(source, Path | str))
    files.add(root, lambda: trips)
    unread = [*files.left_out, *files.skipped]
    index = labelled_index(files.clips, trips, offset_seconds)
    for each in without_repeats([*unread, *(clip.skipped for clip in files.clips)]):
        # A clean report withdraws the one from the time when the video was still being written.
        if each or each.path.lower().endswith(VIDEOS):
            report(each)
    signals, is_held_out = ((), False) if trips is None else (trips.signals, trips.is_held_out)
    if not len(index) and not is_held_out:
        where = f"in {source}" if isinstance(source, Path | str) else "on this node"
        where += f" that matches camera={camera!r}" * bool(camera)
        raise NoDataError(
            f"there is no usable frame {where}: {why_none(files, trips, offset_seconds)}"
        ).data_free("there is no usable frame")
    num_unlabelled = sum(len(clip.times) for clip in files.clips) - len(index)
    keys, size = [trip.key for trip in trips or ()], (int(size[0]), int(size[1]))
    return Frames(size, signals, num_unlabelled, index, files.clips, keys, unread, is_held_out)


def _check(trips: object, size: object, camera: object, time_of: object) -> None:
    if time_of is not None and not callable(time_of):
        raise SettingsError("time_of is a function of a file's path, such as lambda path: times")
    if not isinstance(trips, Trips | None):
        raise SettingsError(
            f"trips is the result of read_trips, not a {type(trips).__name__}"
        ).data_free()
    if not isinstance(camera, str):
        raise SettingsError(f"camera is a part of a path or topic, not {camera!r}")
    sides = list(size) if isinstance(size, Sequence) else []
    is_valid = len(sides) == 2 and all(isinstance(n, Integral) and int(n) > 0 for n in sides)
    if not is_valid or math.prod(sides) > PIXELS_MAX:
        raise SettingsError(
            f"size is (height, width), up to {PIXELS_MAX:,} pixels, not {size!r}"
        ).data_free()


def labelled_index(
    clips: Sequence[Clip], trips: Trips | None, offset_seconds: float
) -> NDArray[np.void]:
    """Return the index of the frames that have labels, and add warnings to the sorted clips.

    Raises:
        SettingsError: the offset is not a finite number.
    """
    if not isinstance(offset_seconds, Real) or not math.isfinite(offset_seconds):
        raise SettingsError(f"offset_seconds is a finite number, not {offset_seconds!r}")
    _warn_of_other_cameras(clips)
    labeller, width = (None, 0) if trips is None else (Labeller(trips, clips), len(trips.signals))
    parts = [empty_index(0, width)]
    for number, clip in enumerate(clips):
        rows = empty_index(len(clip.times), width)
        rows["time"], rows["clip"] = clip.times + offset_seconds, number
        rows["number"], rows["run"][1:] = np.arange(len(rows)), np.cumsum(np.diff(clip.runs) != 0)
        if labeller is not None:
            rows["trip"], rows["labels"], warnings = labeller.label(clip, offset_seconds)
            clip.warnings += warnings
        parts.append(rows[rows["trip"] != NO_TRIP])
    return np.concatenate(parts)


def _warn_of_other_cameras(clips: Sequence[Clip]) -> None:
    # Loop recording repeats a second or so between files, so only a long overlap counts.
    for first, second in pairwise(clips):
        is_one_clock = first.times[0] >= DATED_SECONDS or (
            first.table == second.table and (first.table or first.path == second.path)
        )
        if is_one_clock and second.times[len(second.times) // 2] < first.times[-1]:
            remedy = ", their labels are wrong: pass time_of"
            if first.table and first.path != second.path:
                remedy = " or different drives, write each image's folder into the table"
            second.warnings += (
                f"{first.name} and {second.name} were recorded at the same time. To use only one "
                "of several cameras, pass camera with a part of its name. If they are parts of one "
                f"recording{remedy}.",
            )
            return


def why_none(files: CameraFiles, trips: Trips | None, offset_seconds: float) -> str:
    """Say why these files give no labelled frame, and what to do about it."""
    for clip in files.clips:
        if AMBIGUOUS in clip.warnings or EMPTY in clip.warnings:
            return str(clip.skipped)
    if files.clips and trips is not None:
        count = many(sum(len(clip.times) for clip in files.clips), "frame")
        why = Labeller(trips).why_outside(files.clips[0].times[0] + offset_seconds)
        return f"no signals are known at the time of the {count}. {why}"
    if unread := files.left_out or files.skipped:
        # The frames of an unread video are not counted, but it matters more than a few stills.
        return str(max(unread, key=lambda each: each.frames or _FRAMES_OF_A_VIDEO))
    return f"frames are read from files whose names end in {', '.join(SUFFIXES)}"
