"""Finds the videos, images and MCAP files in a folder, and indexes them as clips."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from fnmatch import fnmatchcase
from pathlib import Path

import numpy as np

from hetertrain._data.camera.clip import Clip, cause_of
from hetertrain._data.camera.levels import PixelRange, checked_range
from hetertrain._data.camera.tables import ImageTables
from hetertrain._data.camera.timing import ImageTimes, TimeOf, given_time, with_remedy
from hetertrain._data.logs.cache import LogCache
from hetertrain._data.logs.folders import normalised, walk
from hetertrain._data.logs.name_times import IMAGES, NamedTimes, times_in
from hetertrain._data.logs.samples import ImageRows
from hetertrain._data.logs.trips import Trips
from hetertrain._data.skipped import Skipped
from hetertrain_core.base.errors import LogError, SettingsError, install_advice
from hetertrain_core.base.text import many

_RAW_VIDEOS = (".h264", ".264", ".h265", ".265", ".hevc", ".mjpeg", ".mjpg")
VIDEOS = (".mp4", ".mov", ".mkv", ".avi", *_RAW_VIDEOS)
SUFFIXES = (*VIDEOS, *IMAGES, ".mcap")
_OTHER_VIDEOS = (".flv", ".m2ts", ".m4v", ".mpg", ".mts", ".ts", ".webm", ".wmv")
_DEEP_IMAGES = (".dng", ".exr", ".pfm", ".pgm", ".pnm", ".ppm", ".tif", ".tiff")
_OTHER_IMAGES = (".avif", ".bmp", ".heic", ".heif", ".jp2", ".jxl", *_DEEP_IMAGES)
FILES_MAX = 2_000_000
INDEX_FORMAT = 3
"""Raise it when a file would be indexed differently."""


class CameraFiles:
    """The clips of a file or below a folder, and the files that give none."""

    def __init__(
        self,
        camera: str,
        time_of: TimeOf | None = None,
        pixel_range: PixelRange | None = None,
        *,
        is_of_node: bool,
    ) -> None:
        """The first three arguments are those of ``read_frames``."""
        self.clips: list[Clip] = []
        self.skipped: list[Skipped] = []
        self.left_out: list[Skipped] = []
        """The folders that are linked or unreadable."""
        self._is_of_node, self._pixel_range = is_of_node, checked_range(pixel_range)
        self._pattern, self._time_of = f"*{camera.lower()}*", time_of
        self._indexes = LogCache(("frames", INDEX_FORMAT), (), is_of_node=is_of_node)

    def add(
        self,
        root: Path,
        get_trips: Callable[[], Trips | None],
        on_progress: Callable[[float], None] = lambda _: None,
    ) -> None:
        """Index a file, or those below a folder that are not hidden, and report the share done.

        ``get_trips`` is called only if there are images, which the trips' tables may name.

        Raises:
            SettingsError: a library is missing, or there are more than ``FILES_MAX`` files.
        """
        listing, paths = _listing(normalised(root), self.left_out.append)
        stored = {folder: set(own) for folder, _, names in listing if (own := _of(names, IMAGES))}
        given = (paths, get_trips()) if stored else ([], None)
        tables = ImageTables(*given, stored, is_of_node=self._is_of_node)
        done, total = 0, sum(len(names) for _, _, names in listing)
        found = (prefix + name for _, prefix, names in listing for name in _of(names, VIDEOS))
        videos = {name.rpartition(".")[0] for name in found if self._is_chosen(name)}
        for folder, prefix, names in listing:
            chosen = [name for name in names if self._is_chosen(prefix + name)]
            own = _of(chosen, (*VIDEOS, *_OTHER_VIDEOS))
            starts = {name: e for e in times_in(own, are_images=False) for name in e.times}
            for count, name in enumerate(sorted(own + _of(names, (".mcap",))), done + 1):
                if name.lower().endswith(".mcap"):
                    self._add_mcap(folder / name, prefix + name)
                else:
                    self._add_video(folder / name, prefix + name, starts.get(name))
                if self.clips:  # MCAP files may have only signals.
                    on_progress(count / total)
            chosen = [n for n in chosen if not (videos and _is_thumbnail(prefix + n, videos))]
            self._add_images(folder, prefix, chosen, tables)
            done += len(names)
            if self.clips:
                on_progress(done / total)
        self.clips.sort(key=lambda clip: clip.times[0])

    def _is_chosen(self, name: str) -> bool:
        return fnmatchcase(name.lower(), self._pattern)

    def _add_video(self, path: Path, name: str, named: NamedTimes | None) -> None:
        try:
            time, warnings = given_time(self._time_of, path), tuple[str, ...]()
        except LogError as error:
            self._skip(path, str(error), 0)
            return
        if time is None and named is not None:
            time, warnings = named.times[path.name], with_remedy(named.doubts)
        with self._skipping(path):
            if path.suffix.lower() in _OTHER_VIDEOS:
                command = f"ffmpeg -i NAME{path.suffix} -c copy NAME.mkv"
                raise LogError(f"its format is not supported: convert it with '{command}'")
            from hetertrain._data.camera import video

            self._add_clip(video.clip_of(_regular(path), name, time, self._indexes), warnings)

    def _add_mcap(self, path: Path, name: str) -> None:
        with self._skipping(path):
            from hetertrain._data.camera import mcap_images

            for clip in mcap_images.clips_of(_regular(path), name, self._indexes):
                if self._is_chosen(clip.name):
                    self._add_clip(clip)

    def _add_images(self, folder: Path, prefix: str, names: list[str], tables: ImageTables) -> None:
        if others := _of(names, _OTHER_IMAGES):
            reason = "its format is not supported: convert it to PNG"
            self._skip(folder / others[0], reason, len(others))
        found = ImageTimes(folder, _of(names, IMAGES), self._time_of, tables)
        for lost, reason in found.lost:
            self._skip(folder / lost[0], reason, len(lost))
        for pattern, times, warnings, listed in found.series:
            with self._skipping(folder / next(iter(times)), len(times)):
                from hetertrain._data.camera import images

                clip = images.clip_of(folder, prefix + pattern, times)
                if listed is not None:
                    rows = [listed.rows[each][1] for each in sorted(times, key=times.__getitem__)]
                    clip.table = listed.table
                    clip.rows = ImageRows(np.array(rows), listed.image_rows)
                self._add_clip(clip, warnings)

    def _add_clip(self, clip: Clip, warnings: tuple[str, ...] = ()) -> None:
        try:
            clip.prepare(self._pixel_range)
        except LogError as error:  # The file's other topics, or the folder's other series, stay.
            loss = (f"{clip.name} is left out, because {error}.",)
            self.skipped.append(Skipped(str(clip.path), warnings=loss, frames=len(clip.times)))
        else:
            clip.warnings += warnings
            self.clips.append(clip)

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


def _listing(
    root: Path, on_left_out: Callable[[Skipped], None]
) -> tuple[list[tuple[Path, str, list[str]]], list[Path]]:
    """Return each folder with its path below ``root`` and its camera files, and the other files."""
    listing, others, count = [], [], 0
    suffixes = (*SUFFIXES, *_OTHER_VIDEOS, *_OTHER_IMAGES)
    if root.is_file():
        return [(root.parent, "", _of([root.name], suffixes))], []
    for folder, names in walk(root, on_left_out):
        if (count := count + len(own := _of(names, suffixes))) > FILES_MAX:
            raise SettingsError(f"{root} has over {FILES_MAX:,} camera files: read a subfolder")
        prefix = "".join(f"{part}/" for part in folder.relative_to(root).parts)
        listing.append((folder, prefix, own))
        others += [folder / name for name in sorted(set(names).difference(own))]
    return listing, others


def _of(names: list[str], suffixes: tuple[str, ...]) -> list[str]:
    return [name for name in names if name.lower().endswith(suffixes)]


def _is_thumbnail(name: str, videos: set[str]) -> bool:
    return name.rpartition(".")[0] in videos or "thumb" in name.lower()


def _regular(path: Path) -> Path:
    if not path.stat().st_size:  # A pipe has no size either, and opening it would block.
        raise LogError("it is empty")
    return path
