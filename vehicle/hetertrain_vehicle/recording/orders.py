"""Which jobs a vehicle records for: those of the control plane's newest order, as far as the owner
allows. The order is kept on the disk, so that recording needs no link.
"""

import operator
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING

from hetertrain._data.live.table import SignalsHeard, SignalTable
from hetertrain_core.base.errors import FrameError, StoreError
from hetertrain_core.base.logging import Logger
from hetertrain_core.link.host import REAL_HOST, Host
from hetertrain_core.protocol.frames import carries, unpack_as
from hetertrain_core.protocol.messages import Assignment, WantedJob
from hetertrain_core.protocol.private import PRIVATE_NEED
from hetertrain_core.protocol.rules.recording import RecordingStatus, RecordPlan, RecordPlans
from hetertrain_core.storage.records import FrameFile
from hetertrain_vehicle.part import Part, WantedSignals, WriteFile
from hetertrain_vehicle.recording import ERASED
from hetertrain_vehicle.recording.first_days import FirstDays
from hetertrain_vehicle.releases.assignment import job_refusal
from hetertrain_vehicle.rules.permission import Circumstances, Permission
from hetertrain_vehicle.settings import VehicleSettings

if TYPE_CHECKING:
    from hetertrain_vehicle.recording.recorder import Recorder

FILE = "record.frame"
DISK_SECONDS = 2.0
"""Time allowed for disk work at start and stop. A vehicle that pins a key holder always waits this
long, to hide how much work there was."""


class RecordOrders(Part):
    """Applies the control plane's recording orders, within the limits that the owner has set.

    The agent's thread owns this object. Only ``on_signals`` runs in the signal source's thread.
    """

    def __init__(self, settings: VehicleSettings, log: Logger, host: Host = REAL_HOST) -> None:
        """Load the stored order. ``settings`` must be the owner's, without an assigned job."""
        self._settings, self._log, self._host = settings, log, host
        self._erased = settings.recordings_directory / ERASED
        self._file = FrameFile[Assignment](FILE, Assignment(node=settings.node, number=0))
        self._recorder: Recorder | None = None
        self._first_days = FirstDays(settings.directory, log)
        self._statuses: dict[str, RecordingStatus] = {}
        self.plans: dict[str, RecordPlan] = {}
        self.refusals: dict[str, RecordingStatus] = {}
        """The jobs in ``plans`` that the vehicle does not record for, each with the reason."""
        self.names: frozenset[str] = frozenset()
        """The signals that are being recorded."""
        self.rates: set[float] = set()
        """The sampling rates of the active plans, in Hz."""
        self._read(self._file.load(settings.directory, log, "record_plan_not_read"))

    def start(self, job: str) -> None:
        """Begin to record, before a task of the present ``job`` runs.

        Raises:
            StoreError: the files that ``record_signals`` forbids cannot be withheld.
        """
        settings = self._settings
        if not settings.may_have_recordings:
            return
        from hetertrain_vehicle.recording.recorder import Recorder

        began = self._host.monotonic()
        try:
            self._recorder = Recorder(settings, self._granted(), self._log, self._accepted())
        except OSError as error:
            raise StoreError(f"cannot withhold recordings: {error}; check the disk") from error
        if job and settings.record_signals:
            with suppress(OSError):  # A sandbox can open only a folder that is there.
                (settings.recordings_directory / job).mkdir(parents=True, exist_ok=True)
        self._recorder.start()
        self._hide_duration(began)

    def stop(self) -> None:
        """End the trips."""
        if self._recorder is not None:
            began = self._host.monotonic()
            self._recorder.stop(DISK_SECONDS)
            self._hide_duration(began)

    def _hide_duration(self, began: float) -> None:
        """In a vehicle that pins a key holder, wait until ``DISK_SECONDS`` after ``began``.

        Otherwise the cloud could time a change of jobs, and learn how much the vehicle has
        recorded.
        """
        if self._settings.is_pinned:
            self._host.sleep(max(0.0, began + DISK_SECONDS - self._host.monotonic()))

    def on_order(self, order: Assignment, run_on_disk: WriteFile = operator.call) -> None:
        """Follow the newest order, as ``StoredAssignment`` has judged it. ``run_on_disk`` has it
        saved.
        """
        with suppress(OSError):
            self._erased.unlink()
        frames = tuple(frame for frame in order.releases if carries(frame, RecordPlans))
        order = replace(order, releases=frames, signature=b"", certificate=b"")
        if order == self._order:
            return
        is_kept, before = bool(frames or self._order.releases), self.plans
        self._read(order)
        # The times are saved first, because a stored plan without a time would not wait.
        self._first_days.follow(before, self.plans, self._host.wall_seconds(), run_on_disk)
        if is_kept:
            folder = self._settings.directory
            run_on_disk(partial(self._file.save, folder, order, self._log, "record_plan_not_saved"))

    def _read(self, order: Assignment) -> None:
        self._order, plans = order, {}
        try:
            plans = unpack_as(RecordPlans, order.releases[0]).plans if order.releases else {}
        except FrameError as error:
            self._log.error("record_plan_refused", reason=str(error))
        wanted = [each for each in order.jobs if each.job in plans]
        self.plans = {each.job: plans[each.job] for each in wanted}
        self.refusals = {each.job: why for each in wanted if (why := self._refusal(each))}

    def _granted(self) -> dict[str, int]:
        return {job: plan.instance for job, plan in self.plans.items()}

    def _accepted(self) -> dict[str, RecordPlan]:
        return {job: plan for job, plan in self.plans.items() if job not in self.refusals}

    def _private(self) -> set[str]:
        return {each.job for each in self._order.jobs if PRIVATE_NEED in each.needs}

    def _refusal(self, wanted: WantedJob) -> RecordingStatus | None:
        settings = self._settings
        try:
            is_declined = settings.job != wanted.job and bool(
                settings.job or job_refusal(settings, wanted)
            )
        except ValueError:
            is_declined = True
        if is_declined:
            return RecordingStatus.DECLINED
        return (
            RecordingStatus.NOT_ALLOWED
            if settings.unlisted(self.plans[wanted.job].signals)
            else None
        )

    def on_signals(self, heard: SignalsHeard) -> None:
        """Pass new signal values to the recorder. This runs in the signal source's thread."""
        if self._recorder is not None:
            self._recorder.on_signals(heard)

    def want_signals(self, wanted: WantedSignals, _table: SignalTable, _now: float) -> None:
        """Bring the recorder up to date, and add the signals and rates of its active plans."""
        self.poll()
        wanted.names |= self.names
        wanted.rates |= self.rates

    def report(self, known: Circumstances, _permission: Permission, _now: float) -> Circumstances:
        """Add each plain job's status as of the last ``poll``, and the spans."""
        return replace(known, recording=self._plain_statuses(), spans=self.spans())

    def poll(self) -> dict[str, str]:
        """Bring the recorder up to date, and return each plain job's ``RecordingStatus``."""
        self._statuses, private = dict(self.refusals), self._private()
        if (recorder := self._recorder) is not None:
            allowed = self._accepted()
            is_erased = self._erased.exists()
            active = {
                job: plan for job, plan in allowed.items() if plan.is_active and not is_erased
            }
            recorder.granted, recorder.accepted = self._granted(), allowed
            recorder.follow(active, private)
            self.names = frozenset(name for plan in active.values() for name in plan.signals)
            self.rates = {plan.rate for plan in active.values()}
            self._statuses |= {job: recorder.status(job, plan) for job, plan in allowed.items()}
        return self._plain_statuses()

    def _plain_statuses(self) -> dict[str, str]:
        private = self._private()
        return {job: code.value for job, code in self._statuses.items() if job not in private}

    def spans(self) -> dict[str, tuple[int, int]]:
        """Return ``Archive.span`` for each accepted job, as the heartbeat reports it.

        It is empty in a pinned vehicle, and while a private job records here. All jobs share the
        space, so the span of a plain job would show how much the private one holds.
        """
        accepted = self._accepted()
        is_hidden = self._settings.is_pinned or self._private().intersection(accepted)
        if self._recorder is None or is_hidden:
            return {}
        return {job: self._recorder.archive.span(job, plan) for job, plan in accepted.items()}

    def is_in_first_days(self, job: str) -> bool:
        """Tell whether a private job still leaves the vehicle time to record, whatever it has."""
        plan = self.plans.get(job)
        return plan is not None and self._first_days.waits(job, plan, self._host.wall_seconds())

    def lacks_data(self, job: str) -> bool:
        """Tell whether a job waits for recordings, and the data folder has nothing instead."""
        if self._statuses.get(job, RecordingStatus.ENOUGH) is RecordingStatus.ENOUGH:
            return False
        files = (self._settings.directory / "data").glob("*")
        return all(path.suffix.lower() == ".dbc" for path in files)
