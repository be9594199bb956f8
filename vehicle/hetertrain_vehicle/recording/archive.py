"""A vehicle's recordings on its disk, within its owner's list and bounds.

::

    recordings/JOB/            finished files, which that job's task reads, and hard links to the
                               files of other jobs that it shares
    recordings/.open/JOB/      the trip under way
    recordings/.withheld/JOB/  files with a signal that the owner no longer lists, or of a job that
                               no longer asks for any
    recordings/.handed         the signals that tasks may have copied into their scratch folder
"""

import os
import shutil
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path

from hetertrain._data.logs import cache_files
from hetertrain_core.base.errors import StoreError
from hetertrain_core.protocol.rules.recording import RecordPlan
from hetertrain_core.storage.counts import CLOCK_SET
from hetertrain_core.storage.files import write_whole
from hetertrain_vehicle.recording import trip_file
from hetertrain_vehicle.recording.sharing import shared_with
from hetertrain_vehicle.recording.thinning import trips_to_thin
from hetertrain_vehicle.recording.trip_file import Recording, read_recording
from hetertrain_vehicle.settings import VehicleSettings

OPEN, WITHHELD, HANDED = ".open", ".withheld", ".handed"
DAY_SECONDS = 86_400.0
ABSENCE_DAYS_MAX = 180.0
"""A step of the clock that exceeds the owner's age limit by more is taken for a wrong clock."""
FORECAST_DAYS_MIN = 3.0
"""Recordings must span this long before they predict when ``record_mib`` will be full."""


class Archive:
    """Manages the recorder's files: which job may read them, and when they are deleted.

    Files that the recorder did not write are left alone. One thread owns the archive, but another
    may call ``amount`` and ``span``.
    """

    def __init__(self, settings: VehicleSettings) -> None:
        self._settings = settings
        self.folder = settings.recordings_directory
        self.bytes_max = int(settings.record_mib * (1 << 20))
        self.files: tuple[Recording, ...] = ()
        """The finished recordings, the oldest first."""
        self.links: tuple[Recording, ...] = ()
        """The hard links to ``files`` in the folders of the jobs that share them."""
        self.link_error = ""
        """Why a file could not be shared, as on a file system without hard links."""
        self.plans: Mapping[str, RecordPlan] = {}
        """The recording plans that the vehicle accepts, by job name. ``share`` sets them."""
        self._amounts: dict[object, tuple[float, int]] = {}
        self._spans: dict[object, tuple[int, int]] = {}
        self.granted: Mapping[str, int] = {}
        """The ``RecordPlan.instance`` of each job that may read its recordings, by job name."""
        self._number = 0
        self._scanned: tuple[object, ...] = ()
        """The names on the disk at the last scan, with the files and links that they gave."""
        self.scan()

    def scan(self) -> None:
        """Read which files there are; the owner may have deleted some."""
        folders = [*self.folder.glob("*/"), *self.folder.glob(f"{WITHHELD}/*/")]
        names = {folder: _file_names(folder) for folder in folders}
        if (names, self.files, self.links) != self._scanned:
            paths = [folder / name for folder in folders for name in names[folder]]
            self._take(paths)
            # A file that could not be read is tried again.
            is_whole = len(paths) == len(self.files) + len(self.links)
            self._scanned = (names, self.files, self.links) if is_whole else ()
        newest = (*(each.path for each in self.files[-1:]), *self.open_paths())
        self._number = max([self._number, *(int(path.name[:8]) for path in newest)])

    def _take(self, paths: Iterable[Path]) -> None:
        known = {each.path: each for each in (*self.files, *self.links)}
        found = list(filter(None, (known.get(path) or read_recording(path) for path in paths)))
        withheld = {each.path.name for each in found if self.is_withheld(each)}
        files, links = list[Recording](), list[Recording]()
        for each in found:
            # A new job may share the withheld files of a deleted job that had its name.
            is_elsewhere = each.origin != each.job or each.path.name in withheld
            is_link = each.origin and is_elsewhere and not self.is_withheld(each)
            (links if is_link else files).append(each)
        self._list(files, links)

    def _list(self, files: Iterable[Recording], links: Iterable[Recording]) -> None:
        listed = self.files if files is self.files else _in_order(files), _in_order(links)
        if listed != (self.files, self.links):
            self.files, self.links = listed
            self._amounts, self._spans = {}, {}

    def open_paths(self) -> list[Path]:
        """Return the files of trips that are under way, or that a power cut has ended."""
        return sorted(filter(trip_file.may_be_own, self.folder.glob(f"{OPEN}/*/*.csv.gz")))

    def new_path(self, job: str, wall: float) -> Path:
        """Return where a job's next file begins; raises ``OSError``."""
        self._number += 1
        folder = self.folder / OPEN / job
        folder.mkdir(parents=True, exist_ok=True)
        return (
            folder / f"{self._number:08}-{datetime.fromtimestamp(wall, UTC):%Y%m%dT%H%M%SZ}.csv.gz"
        )

    def recover(self, path: Path) -> None:
        """Finish an open file that nobody writes any more; raises ``OSError``."""
        num_complete = trip_file.repair(path)
        if num_complete is None:
            path.unlink()
        else:
            self.finish(path, num_complete)

    def finish(self, path: Path, num_complete: int) -> None:
        """Complete an open file, and move it to its job's folder; raises ``OSError``."""
        trip_file.finish(path, num_complete)
        if (recording := read_recording(path)) is not None:
            self._list([*self.files, replace(recording, path=self._move(recording))], self.links)

    def grant(self, granted: Mapping[str, int]) -> None:
        """Move each file into or out of its task's reach. Call this before any task runs.

        A task may read a file if the owner's ``record_signals`` allows all its signals, and
        ``granted`` has the instance of the job that the file was recorded for.

        Raises:
            OSError: a file with a forbidden signal can be neither moved nor deleted.
        """
        self.granted = granted
        readable = (each.signals for each in self.files if not self.is_withheld(each))
        if revoked := self._settings.unlisted(handed := self._handed().union(*readable)):
            self._forget_copies()
            with suppress(StoreError):  # Then the next start empties the folder again.
                write_whole(self.folder / HANDED, (_words(handed.difference(revoked)),))
        for recording in self.files:
            if recording.path == self._place(recording):
                continue
            cache_files.forget(self._settings.directory / "scratch", recording.path)
            try:
                self._move(recording)
            except OSError:  # A full disk has no room for a folder.
                if self._settings.unlisted(recording.signals):
                    self._delete(recording.path)
        self.scan()

    def share(self, plans: Mapping[str, RecordPlan], under_way: Mapping[str, int]) -> None:
        """Link files into the folders of the other jobs that may read them, and remove all other
        links. Call it before any task runs, and whenever files or plans have changed.

        Args:
            plans: the recording plans that the vehicle accepts, by job name.
            under_way: the trip that each job is recording, by job name.

        Raises:
            OSError: a link cannot be removed. One that cannot be made sets ``link_error``.
        """
        if plans != self.plans:
            self.plans, self._spans = plans, {}
        wanted: dict[Path, Recording] = {}
        for job, plan in plans.items() if self._settings.share_recordings else ():
            for each in shared_with(job, plan, self._listed_files(), under_way.get(job, 0)):
                wanted[self.folder / job / each.path.name] = each
        links = {each.path: each for each in self.links if each.path in wanted}
        for each in self.links:
            if each.path not in wanted:
                self._delete(each.path)
        failure = ""
        for path in wanted.keys() - links.keys():
            try:
                path.parent.mkdir(exist_ok=True)
                self._hand(wanted[path].signals)
                os.link(wanted[path].path, path)
                links[path] = replace(wanted[path], path=path)
            except FileNotFoundError:  # The owner has just erased it.
                continue
            except OSError as error:
                failure = error.strerror or str(error)
                break
        self.link_error = failure
        self._list(self.files, links.values())

    def _listed_files(self) -> list[Recording]:
        """Return the files whose signals the owner still allows."""
        kinds = {each.signals for each in self.files}
        allowed = {each for each in kinds if not self._settings.unlisted(each)}
        return [each for each in self.files if each.signals in allowed]

    def is_withheld(self, recording: Recording) -> bool:
        """Tell whether a file is where no sandboxed task can read it."""
        return recording.path.parent.parent.name == WITHHELD

    def _place(self, recording: Recording) -> Path:
        is_granted = self.granted.get(recording.job) == recording.instance
        is_allowed = is_granted and not self._settings.unlisted(recording.signals)
        folder = self.folder if is_allowed else self.folder / WITHHELD
        return folder / recording.job / recording.path.name

    def _move(self, recording: Recording) -> Path:
        place = self._place(recording)
        place.parent.mkdir(parents=True, exist_ok=True)
        if place.parent.parent == self.folder:
            self._hand(recording.signals)
        return recording.path.rename(place)

    def _handed(self) -> set[str]:
        try:
            return set((self.folder / HANDED).read_text(errors="replace").split())
        except FileNotFoundError:
            return set()

    def _hand(self, signals: Iterable[str]) -> None:
        """Record that tasks can read these signals, since a task's copies outlive the files."""
        if new := set(signals) - self._handed():
            path = self.folder / HANDED
            trip_file.append(path, _words(new), is_new=not path.exists())

    def amount(self, job: str, plan: RecordPlan) -> tuple[float, int]:
        """Return the seconds and trips that a job's task can read with all the plan's signals."""
        amounts, key = self._amounts, (job, plan)
        if key not in amounts:
            seconds = [each.seconds for each in self._usable(job, plan)]
            amounts[key] = sum(seconds), len(seconds)
        return amounts[key]

    def span(self, job: str, plan: RecordPlan) -> tuple[int, int]:
        """Return the whole days from the first to the last trip that ``amount`` counts, and how
        many days the owner's bounds will let it keep at the present pace of recording.
        """
        spans, key = self._spans, (job, plan)
        if key not in spans:
            kept_days = self._settings.record_days
            thinned, others = self._pools()
            if not plan.thin and (days := self._days(others)) >= FORECAST_DAYS_MIN:
                room = max(self.bytes_max / 2, self.bytes_max - _size(thinned))
                kept_days = min(kept_days, days * room / _size(others))
            spans[key] = round(self._days(self._usable(job, plan))), round(kept_days)
        return spans[key]

    def _usable(self, job: str, plan: RecordPlan) -> list[Recording]:
        wanted = set(plan.signals)
        own = (each for each in self.files if each.instance == plan.instance)
        return [
            each
            for each in _in_order(each for each in (*own, *self.links) if each.job == job)
            if each.seconds and wanted <= set(each.signals) and not self.is_withheld(each)
        ]

    def _ages(self, files: Sequence[Recording]) -> list[float]:
        """Return how many seconds each file is older than the last."""
        return ages([each.written_at for each in files], 0.0, self._settings.record_days)

    def _days(self, files: Sequence[Recording]) -> float:
        return max(self._ages(files), default=0.0) / DAY_SECONDS

    def _pools(self) -> tuple[list[Recording], list[Recording]]:
        """Return the files that a job wants thinned, and all others."""
        jobs = {(job, plan.instance) for job, plan in self.plans.items() if plan.thin}
        names = {job for job, _ in jobs}
        # All copies of a shared trip go together, or the next would take its place.
        shared = {(each.trip, each.recipe) for each in self.links if each.job in names}
        thinned, others = list[Recording](), list[Recording]()
        for each in self.files:
            is_asked = (each.job, each.instance) in jobs or (each.trip, each.recipe) in shared
            (thinned if each.trip and is_asked else others).append(each)
        return thinned, others

    def make_room(self, open_bytes: int) -> None:
        """Delete files until the rest and ``open_bytes`` fit; raises ``OSError``.

        The files of jobs that ask for it are thinned, and of the others the oldest are deleted.
        Each of the two kinds may fill half of the space, and whatever the other leaves.
        """
        room = self.bytes_max - open_bytes
        if _size(self.files) <= room:
            return
        thinned, others = self._pools()
        thinned_max = max(room // 2, room - _size(others))
        deleted = self._to_thin(thinned, thinned_max)
        excess = _size(self.files) - _size(deleted) - room
        for each in others:
            if excess > 0:
                deleted.append(each)
                excess -= each.num_bytes
        self._discard(deleted)

    def _to_thin(self, files: Sequence[Recording], bytes_max: int) -> list[Recording]:
        """Return the files to delete so that the rest fit in ``bytes_max``.

        Whole trips are chosen, because a trip's first file decides whether the trip is held out.
        """
        by_trip, times = defaultdict[int, list[Recording]](list), dict[int, float]()
        for each, age in zip(files, self._ages(files), strict=True):
            by_trip[each.trip].append(each)
            times[each.trip] = -age
        trips = list(by_trip.values())
        chosen = trips_to_thin([(times[each[0].trip], _size(each)) for each in trips], bytes_max)
        deleted = [each for index in chosen for each in trips[index]]
        if len(chosen) == len(trips):  # The newest trip alone is too large, so its end is kept.
            while deleted and (bytes_max := bytes_max - deleted[-1].num_bytes) >= 0:
                deleted.pop()
        return deleted

    def expire(self, wall: float) -> None:
        """Delete the files that are too old at this time of the wall clock; raises ``OSError``."""
        days = self._settings.record_days
        num = num_expired([each.written_at for each in self.files], wall, days)
        self._discard(self.files[:num])

    def erase(self) -> list[Recording]:
        """Delete all recordings, and what tasks have kept of them; raises ``OSError``."""
        erased = [*self.files, *filter(None, map(read_recording, self.open_paths()))]
        for path in self.open_paths():
            path.unlink(missing_ok=True)
        self._discard(self.files)
        self.scan()  # A running agent may have made further links meanwhile.
        self._discard((*self.files, *self.links))
        self._forget_copies()
        return erased

    def _discard(self, files: Sequence[Recording]) -> None:
        """Delete files, and the links to them."""
        if not (names := {each.path.name for each in files}):
            return
        paths = {each.path for each in files}
        paths.update(each.path for each in self.links if each.path.name in names)
        for path in sorted(paths, key=lambda each: each.name):
            self._delete(path)
        self._list(
            (each for each in self.files if each.path not in paths),
            (each for each in self.links if each.path not in paths),
        )

    def _delete(self, path: Path) -> None:
        cache_files.forget(self._settings.directory / "scratch", path)
        path.unlink(missing_ok=True)

    def _forget_copies(self) -> None:
        """Empty the folder in which sandboxed tasks keep whatever they like."""
        for path in (self._settings.directory / "scratch").glob("*"):
            with suppress(FileNotFoundError):
                remove_path(path)


def _file_names(folder: Path) -> list[str]:
    with suppress(OSError):
        return [name for name in os.listdir(folder) if name.endswith(".csv.gz")]  # noqa: PTH208  # paths cost ten times as much
    return []


def _in_order(files: Iterable[Recording]) -> tuple[Recording, ...]:
    return tuple(sorted(files, key=lambda each: (each.path.name, each.job)))


def _size(files: Iterable[Recording]) -> int:
    return sum(each.num_bytes for each in files)


def _words(names: Iterable[str]) -> bytes:
    return "".join(f" {name}" for name in sorted(names)).encode()


def remove_path(path: Path) -> None:
    """Delete a file, link or tree, also with read-only folders, as ``copytree`` leaves them."""
    if path.is_symlink() or not path.is_dir():
        path.unlink()
        return
    try:
        shutil.rmtree(path)
    except PermissionError:
        path.chmod(0o700)
        for each in list(path.iterdir()):
            remove_path(each)
        path.rmdir()


def ages(times: Sequence[float], wall: float, days: float) -> list[float]:
    """Return the ages of files in seconds, from the times at which they were written, in order.

    A file's age is the sum of the steps from file to file, and from the last to ``wall``. A step
    from or to a clock that is not set, or that is far longer than the owner's limit of ``days``,
    counts as nothing.
    """
    earliest, step_max = CLOCK_SET.timestamp(), (days + ABSENCE_DAYS_MAX) * DAY_SECONDS
    found, age, later = [], 0.0, wall
    for time in reversed(times):
        if time >= earliest:
            if later >= earliest and abs(later - time) <= step_max:
                age += later - time
            later = time
        found.append(age)
    return found[::-1]


def num_expired(times: Sequence[float], wall: float, days: float) -> int:
    """Count the first files, up to the last one whose age (see ``ages``) is over ``days``."""
    aged = enumerate(ages(times, wall, days), 1)
    return max((num for num, age in aged if age > days * DAY_SECONDS), default=0)
