"""Finds the videos, images and MCAP files in a folder, and indexes them as clips."""

from __future__ import annotations

import math
import os
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from fnmatch import fnmatchcase
from numbers import Real
from pathlib import Path

from hetertrain.camera.clip import Clip, cause_of
from hetertrain.camera.names import NO_TIME, series_of, time_in
from hetertrain.errors import LogError, SettingsError, install_advice
from hetertrain.logs.cache import Cache
from hetertrain.skipped import Skipped
from hetertrain.text import many

VIDEOS, IMAGES = (".mp4", ".mov", ".mkv"), (".jpg", ".jpeg", ".png", ".webp")
SUFFIXES = (*VIDEOS, *IMAGES, ".mcap")
_OTHER_VIDEOS = (".avi", ".ts", ".h264", ".h265", ".hevc", ".mjpeg")
FILES_MAX = 2_000_000
INDEX_FORMAT = 2
"""Raise it when a file would be indexed differently."""

TimeOf = Callable[[Path], float | None]


class CameraFiles:
    """The clips of a file or below a folder, and the files that give none."""

    def __init__(self, camera: str, time_of: TimeOf | None = None, *, is_of_node: bool) -> None:
        """``camera`` and ``time_of`` are the arguments of ``read_frames``."""
        self.clips: list[Clip] = []
        self.skipped: list[Skipped] = []
        self._pattern, self._time_of = f"*{camera.lower()}*", time_of
        self._indexes = Cache(("frames", INDEX_FORMAT), (), is_of_node=is_of_node)

    def add(self, root: Path, on_progress: Callable[[float], None] = lambda _: None) -> None:
        """Index a file, or those below a folder that are not hidden, and report the share done.

        Raises:
            SettingsError: a library is missing, or there are more than ``FILES_MAX`` files.
        """
        listing = _listing(root.absolute())
        done, total = 0, sum(len(names) for _, _, names in listing)
        paths = (prefix + name for _, prefix, names in listing for name in names)
        videos = {p[:-4] for p in paths if p.lower().endswith(VIDEOS) and self._is_chosen(p)}
        for folder, prefix, names in listing:
            series = defaultdict[str, list[str]](list)
            for name in names:
                done += 1
                if name.lower().endswith(".mcap"):
                    self._add_mcap(folder / name, prefix + name)
                elif not self._is_chosen(prefix + name):
                    continue
                elif not name.lower().endswith(IMAGES):
                    self._add_video(folder / name, prefix + name)
                elif not (videos and _is_thumbnail(prefix + name, videos)):
                    series[series_of(name)].append(name)
                if self.clips:  # MCAP files may have only signals.
                    on_progress(done / total)
            for pattern, own in series.items():
                self._add_images(folder, prefix + pattern, own)
        self.clips.sort(key=lambda clip: clip.times[0])

    def _is_chosen(self, name: str) -> bool:
        return fnmatchcase(name.lower(), self._pattern)

    def _time(self, folder: Path, name: str, *, is_image: bool) -> float | None:
        if self._time_of is None or (time := self._time_of(folder / name)) is None:
            return time_in(name, is_image=is_image)
        if not isinstance(time, Real) or not math.isfinite(time):
            raise SettingsError(f"time_of must return seconds or None, not {time!r:.60}")
        return float(time)

    def _add_video(self, path: Path, name: str) -> None:
        start = self._time(path.parent, path.name, is_image=False)
        with self._skipping(path):
            if path.suffix.lower() in _OTHER_VIDEOS:
                raise LogError("its format is not supported: record MP4 or MKV")
            from hetertrain.camera import video

            self.clips.append(video.clip_of(_regular(path), name, start, self._indexes))

    def _add_mcap(self, path: Path, name: str) -> None:
        with self._skipping(path):
            from hetertrain.camera import mcap_images

            clips = mcap_images.clips_of(_regular(path), name, self._indexes)
            self.clips += [clip for clip in clips if self._is_chosen(clip.name)]

    def _add_images(self, folder: Path, name: str, names: list[str]) -> None:
        found = ((each, self._time(folder, each, is_image=True)) for each in names)
        times = {each: time for each, time in found if time is not None}
        if untimed := [each for each in names if each not in times]:
            self._skip(folder / untimed[0], NO_TIME, len(untimed))
        if times:
            with self._skipping(folder / next(iter(times)), len(times)):
                from hetertrain.camera import images

                self.clips.append(images.clip_of(folder, name, times))

    @contextmanager
    def _skipping(self, path: Path, num_images: int = 0) -> Iterator[None]:
        try:
            yield
        except ImportError as error:
            extra = "camera" if error.name in ("av", "PIL") else "camera,logs"
            raise SettingsError(f"{path} needs {error.name}: {install_advice(extra)}").data_free(
                f"a camera file needs {error.name}: {install_advice(extra)}"
            ) from error
        except Exception as error:  # The libraries raise all kinds for a damaged file.
            self._skip(path, cause_of(error), num_images)

    def _skip(self, path: Path, reason: str, num_images: int) -> None:
        reason += f". This concerns {many(num_images, 'image')}" * (num_images > 1)
        self.skipped.append(Skipped(str(path), reason=reason, frames=num_images))


def _listing(root: Path) -> list[tuple[Path, str, list[str]]]:
    """Return each folder, its path below ``root`` with a slash, and its camera files' names."""
    listing, count, suffixes = [], 0, (*SUFFIXES, *_OTHER_VIDEOS)
    if root.is_file():
        return [(root.parent, "", [root.name])] * root.name.lower().endswith(suffixes)
    for parent, folders, names in os.walk(root):
        folders[:] = sorted(name for name in folders if not name.startswith("."))
        own = sorted(n for n in names if not n.startswith(".") and n.lower().endswith(suffixes))
        if (count := count + len(own)) > FILES_MAX:
            raise SettingsError(f"{root} has over {FILES_MAX:,} camera files: read a subfolder")
        prefix = "".join(f"{part}/" for part in Path(parent).relative_to(root).parts)
        listing.append((Path(parent), prefix, own))
    return listing


def _is_thumbnail(name: str, videos: set[str]) -> bool:
    return name.rpartition(".")[0] in videos or "thumb" in name.lower()


def _regular(path: Path) -> Path:
    if not path.stat().st_size:  # A pipe has no size either, and opening it would block.
        raise LogError("it is empty")
    return path
