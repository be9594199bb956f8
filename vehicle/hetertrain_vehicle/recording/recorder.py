"""Writes the trips of all jobs that a vehicle records for.

Three threads meet here: the source's calls ``on_signals``, the agent's calls ``follow`` and
``status``, and the recorder's own uses the disk, so that a slow one holds up neither of the others.
"""

import math
import shutil
import threading
import time
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from hetertrain._data.live.table import SignalsHeard, uptime
from hetertrain_core.base.logging import Logger
from hetertrain_core.protocol.rules.recording import RecordingStatus, RecordPlan
from hetertrain_vehicle.recording import ERASED, sharing, trip_file
from hetertrain_vehicle.recording.archive import DAY_SECONDS, Archive
from hetertrain_vehicle.recording.sampler import SignalSampler
from hetertrain_vehicle.settings import VehicleSettings

TICK_SECONDS = 1.0
FLUSH_SECONDS = 9.0
"""The longest time that rows wait in memory. With a second for the disk, a power cut loses at most
ten seconds. Flushing more often would rewrite the file's last page more often."""
UPKEEP_SECONDS = 10.0
FILE_SECONDS_MAX = 3600.0
"""A longer trip goes on in a new file, since a task reads only finished ones."""
FILES_MIN = 8
"""Files are sized so that this many fit ``record_mib``: making room then deletes little data."""
STEP_BYTES_MAX, STEPS_MIN = 256 << 10, 64
"""An open file's space is allocated in steps, which count towards ``record_mib``. Steps are sized
so that about ``STEPS_MIN`` or more fit in that limit."""
RESERVE_BYTES = 32 << 20
"""Free disk space that is reserved for the outbox and the privacy ledger."""


@dataclass(slots=True)
class _Track:
    """One job's rows on their way to the disk."""

    job: str
    sampler: SignalSampler
    recipe: str = ""
    """The plan's ``sharing.recipe_of``. It is empty for a private job, whose files no other job may
    read."""
    lines: list[str] = field(default_factory=list)
    flush_at: float = math.inf
    path: Path | None = None
    num_bytes: int = 0
    num_complete: int = 0
    opened_at: float = 0.0
    trip: int = 0
    """The current trip's id, which is the number of its first file in any job, or 0 before that."""
    trip_ends_at: float = math.inf
    """The uptime from which a new file starts a new trip. A source that never falls silent thus
    gives one trip a day, and these trips can be thinned."""


class Recorder:
    """Records signals into trip files. The caller must pass only plans that the owner allows."""

    def __init__(
        self,
        settings: VehicleSettings,
        granted: Mapping[str, int],
        log: Logger,
        accepted: Mapping[str, RecordPlan] | None = None,
    ) -> None:
        """Withhold the files that ``record_signals`` forbids, and repair those left open.

        Raises:
            OSError: a forbidden file cannot be put out of its task's reach.
        """
        self._settings, self._log = settings, log
        self.archive = Archive(settings)
        self.archive.grant(granted)
        self._earlier = [Archive(each) for each in settings.under_earlier_names()]
        """The recordings under the vehicle's earlier names. No job reads them."""
        self.accepted = accepted or {}
        """The plans of the jobs that the owner allows, ended ones too. They decide which files
        are shared and thinned. The agent's thread replaces it."""
        self._share(())
        self._step_bytes = trip_file.on_disk(
            min(STEP_BYTES_MAX, self.archive.bytes_max // STEPS_MIN)
        )
        self.granted = granted
        """The ``RecordPlan.instance`` of each job that may read its recordings, by job name. The
        agent's thread replaces the mapping."""
        self._lock = threading.Lock()
        """Guards the samplers and both collections of tracks."""
        self._tracks: dict[str, _Track] = {}
        self._writers: Mapping[str, str] = {}
        """By job, the job whose track records for it."""
        self._retired: list[_Track] = []
        self._failure = ""
        self._upkeep_at = -math.inf
        self._stopping = threading.Event()
        self._thread = threading.Thread(target=self._run, name="recorder", daemon=True)
        self.tick(uptime(), time.time())

    def start(self) -> None:
        """Call ``tick`` from a thread of its own."""
        self._thread.start()

    def stop(self, seconds: float) -> None:
        """End all trips, and wait up to ``seconds`` for their files to be finished.

        A file that is still open after that time is finished at the next start.
        """
        self.follow({})
        self._stopping.set()
        if self._thread.is_alive():
            self._thread.join(seconds)

    def follow(self, plans: Mapping[str, RecordPlan], private: Collection[str] = ()) -> None:
        """Record by these plans from now on, by job. A trip ends where its plan changes.

        ``private`` names the jobs whose files are never shared.
        """
        settings = self._settings
        is_shared = settings.share_recordings and not self.archive.link_error
        self._writers = sharing.writers(plans, private) if is_shared else {}
        plans = {job: plan for job, plan in plans.items() if self._writers.get(job, job) == job}
        if plans == {job: track.sampler.plan for job, track in self._tracks.items()}:
            return  # Without the lock: how long the source holds it depends on the data.
        with self._lock:
            for job, track in list(self._tracks.items()):
                if track.sampler.plan != plans.get(job):
                    track.sampler.grid.end_trip()
                    self._retired.append(self._tracks.pop(job))
            for job in plans.keys() - self._tracks.keys():
                sampler = SignalSampler(plans[job], settings.signals_seconds_max)
                recipe = "" if job in private else sharing.recipe_of(plans[job])
                self._tracks[job] = _Track(job, sampler, recipe)

    def on_signals(self, heard: SignalsHeard, now: float | None = None) -> None:
        """Pass new signal values to all samplers. ``now`` defaults to the current ``uptime``."""
        now = uptime() if now is None else now
        with self._lock:
            for track in self._tracks.values():
                track.sampler.grid.add(heard, now)

    def status(self, job: str, plan: RecordPlan) -> RecordingStatus:
        """Return whether a job has enough recordings for its plan, or else why it does not."""
        seconds, num_trips = self.archive.amount(job, plan)
        if seconds >= plan.min_seconds and num_trips >= plan.min_trips:
            return RecordingStatus.ENOUGH
        if (track := self._tracks.get(self._writers.get(job, job))) is None:
            return RecordingStatus.STOPPED
        if self._failure:
            return RecordingStatus.DISK_FULL
        if seconds or track.num_complete:
            return RecordingStatus.COLLECTING
        if not track.sampler.has_all:
            return RecordingStatus.SIGNALS_MISSING
        return (
            RecordingStatus.COLLECTING
            if track.sampler.has_held
            else RecordingStatus.CONDITION_UNMET
        )

    def _run(self) -> None:
        is_last = False
        while not is_last:
            is_last = self._stopping.wait(TICK_SECONDS)
            try:
                self.tick(uptime(), time.time())
            except Exception as error:  # Without this thread, recording would end unnoticed.
                self._fail(error)

    def tick(self, now: float, wall: float) -> None:
        """Write what is due at the ``uptime`` ``now``; ``wall`` is in seconds since 1970."""
        with self._lock:
            tracks, self._retired = [*self._retired, *self._tracks.values()], []
            taken = [(track, rows) for track in tracks for rows in track.sampler.drain(now)]
        files = self.archive.files
        for track, rows in taken:
            track.lines += rows.lines
            if track.lines:
                track.flush_at = min(track.flush_at, now + FLUSH_SECONDS - TICK_SECONDS)
            if track.path is not None and not track.path.exists():  # The owner has erased it.
                _leave_file(track)
                track.lines = []
            try:
                if track.lines and (rows.is_last or now >= track.flush_at):
                    self._flush(track, tracks, now, wall)
                if track.path is not None and (rows.is_last or self._is_full(track, now)):
                    path, num_complete = track.path, track.num_complete
                    _leave_file(track)
                    self.archive.finish(path, num_complete)
            except OSError as error:
                self._fail(error)
                if rows.is_last:
                    _leave_file(track)
            if rows.is_last:
                track.trip = 0
        archive = self.archive
        is_ordered = self.granted != archive.granted or self.accepted != archive.plans
        is_to_share = self._settings.share_recordings and archive.files is not files
        if now >= self._upkeep_at or is_ordered or is_to_share:
            self._upkeep_at = now + UPKEEP_SECONDS
            self._keep_up(tracks, wall)

    def _flush(self, track: _Track, tracks: Sequence[_Track], now: float, wall: float) -> None:
        """Append a track's rows to its file. On a full disk they are lost, and older files stay."""
        lines, track.lines, track.flush_at = track.lines, [], math.inf
        archive, plan = self.archive, track.sampler.plan
        if shutil.disk_usage(self._settings.directory).free < RESERVE_BYTES:
            raise OSError(f"less than {RESERVE_BYTES >> 20} MiB are free")
        if (archive.folder / ERASED).exists():
            return
        path = track.path or archive.new_path(track.job, wall)
        if track.path is None:
            _join_trip(track, tracks, int(path.name[:8]), now)
            content = trip_file.header_member(plan, track.sampler.grid.units)
            content += trip_file.first_rows_member(lines, track.trip, track.job, track.recipe)
        else:
            content = trip_file.rows_member(lines)
        trip_file.append(path, content, is_new=track.path is None, step_bytes=self._step_bytes)
        track.opened_at = track.opened_at if track.path else now
        track.path, self._failure = path, ""
        track.num_bytes += len(content)
        track.num_complete += trip_file.count_complete(lines)
        archive.make_room(self._allocated(tracks))

    def _allocated(self, tracks: Sequence[_Track]) -> int:
        return sum(trip_file.on_disk(each.num_bytes, self._step_bytes) for each in tracks)

    def _is_full(self, track: _Track, now: float) -> bool:
        is_large = track.num_bytes >= self.archive.bytes_max / FILES_MIN
        return is_large or now >= track.opened_at + FILE_SECONDS_MAX

    def _keep_up(self, tracks: Sequence[_Track], wall: float) -> None:
        archive = self.archive
        try:
            archive.scan()
            if self.granted != archive.granted:
                archive.grant(self.granted)
            self._share(tracks)
            archive.expire(wall)
            archive.make_room(self._allocated(tracks))
            for path in archive.open_paths():
                if all(path != each.path for each in tracks):
                    archive.recover(path)
                    self._upkeep_at = -math.inf  # The next tick shares it.
            self._expire_earlier(wall)
        except OSError as error:
            self._fail(error)

    def _expire_earlier(self, wall: float) -> None:
        """Apply the owner's bounds to the earlier names' recordings, which get the unused space."""
        used_bytes = sum(each.num_bytes for each in self.archive.files)
        for archive in self._earlier:
            for path in archive.open_paths():
                archive.recover(path)
            archive.expire(wall)
            archive.make_room(used_bytes)
            used_bytes += sum(each.num_bytes for each in archive.files)

    def _share(self, tracks: Sequence[_Track]) -> None:
        before = self.archive.link_error
        self.archive.share(self.accepted, {each.job: each.trip for each in tracks})
        if self.archive.link_error and not before:
            self._log.error("recordings_not_shared", error=self.archive.link_error)

    def _fail(self, error: Exception) -> None:
        text = str(error) or type(error).__name__
        if not self._failure:
            self._log.error("recording_failed", error=text)
        self._failure = text


def _join_trip(track: _Track, tracks: Sequence[_Track], number: int, now: float) -> None:
    """Give a new file the trip that this job or another is on, or else its own ``number``."""
    under_way = (each for each in (track, *tracks) if each.trip and now < each.trip_ends_at)
    if (other := next(under_way, None)) is None:
        track.trip, track.trip_ends_at = number, now + DAY_SECONDS
    else:
        track.trip, track.trip_ends_at = other.trip, other.trip_ends_at


def _leave_file(track: _Track) -> None:
    track.path, track.num_bytes, track.num_complete = None, 0, 0
