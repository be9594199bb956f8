"""The driver of a vehicle's released models: connects each job's ``releases.installation`` with
orders, downloads, reports and the disk. It decides nothing, and no failure of the disk leaves it.
"""

import hashlib
import math
import time
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from fnmatch import fnmatch
from functools import partial
from itertools import chain, zip_longest

from pydantic import ValidationError

from hetertrain._data.live.table import SignalsHeard, SignalTable
from hetertrain._inference.released import FOLDER, REPORTS
from hetertrain_core.base.errors import HetertrainError, PayloadError, StoreError
from hetertrain_core.base.logging import Logger
from hetertrain_core.link.uplink.received import DownloadCause
from hetertrain_core.link.uplink.uplink import Uplink
from hetertrain_core.protocol import topics
from hetertrain_core.protocol.frames import carries, unpack_as
from hetertrain_core.protocol.messages import RELEASES_MAX, Assignment, ReleaseState
from hetertrain_core.protocol.rules.recording import RecordPlans
from hetertrain_core.releases.files.downloads import Downloads
from hetertrain_core.releases.fit_file import FitFile
from hetertrain_core.releases.messages import Alternatives, Publishers, Recall, Release, Shadows
from hetertrain_core.releases.release import DECLINED, SHADOW, Manifest, files_of
from hetertrain_core.releases.signed_states import StateSigner
from hetertrain_core.releases.standing import NO_REASON, ReasonCode, Standing, Why
from hetertrain_core.storage.modes import make_open_folder
from hetertrain_core.storage.writer import nothing
from hetertrain_vehicle.part import Part, WantedFile, WantedSignals
from hetertrain_vehicle.releases.installation import (
    RETRY_SECONDS,
    AssignedRelease,
    Delete,
    Effect,
    Install,
    Installation,
    ReleaseOffer,
    Save,
    Switch,
    SwitchShadow,
    Verify,
)
from hetertrain_vehicle.releases.model_slot import ModelSlot
from hetertrain_vehicle.releases.package_files import PackageFiles
from hetertrain_vehicle.releases.progress import AnyReport, DiskContents, ReleaseProgress
from hetertrain_vehicle.releases.release_state import read_progress, write_progress
from hetertrain_vehicle.releases.release_states import failed, plain_state, release_states
from hetertrain_vehicle.releases.report_file import ReportFile
from hetertrain_vehicle.releases.signal_check import SignalCheck
from hetertrain_vehicle.releases.trust import check_trust
from hetertrain_vehicle.rules.permission import Circumstances, Permission
from hetertrain_vehicle.settings import VehicleSettings

RunOnDisk = Callable[[Callable[[], None], Callable[[float], None]], None]
"""Does something with the disk in another thread, and then something in the agent's."""
UNDISCLOSED = "its owner has pinned a key holder, and has not set share_verdicts"
NO_SOURCE = "its signals are unchecked: the vehicle has no source"
STATES_MAX = 2 * RELEASES_MAX
JOBS_MAX = 48
"""With state of so many jobs, only a publisher's signature makes a vehicle keep another's."""


@dataclass(frozen=True, slots=True)
class JobModel:
    """One job's model in this vehicle."""

    machine: Installation
    slot: ModelSlot
    reports: ReportFile
    interfaces: FitFile

    @property
    def is_blank(self) -> bool:
        """Whether there is nothing to remember of it, as after an offer that was refused."""
        return self.machine.progress == ReleaseProgress() and not self.slot.folder.exists()


@dataclass(slots=True)
class EffectOutcome:
    """How an effect ended; the disk's thread fills it in."""

    found: DiskContents | None = None
    failure: str = ""
    is_mismatch: bool = False


@dataclass(slots=True)
class _Assigned:
    """The releases in an assignment. The keys are jobs."""

    offers: dict[str, ReleaseOffer] = field(default_factory=dict)
    shadows: dict[str, ReleaseOffer] = field(default_factory=dict)
    recall: Recall | None = None
    alternatives: list[ReleaseOffer] = field(default_factory=list)
    held: Sequence[str] = ()
    unproven: Sequence[str] = ()
    retries: list[tuple[ReleaseOffer, int]] = field(default_factory=list)

    def of_job(self, job: str, recalled: Sequence[str]) -> AssignedRelease:
        """Return what it says about one job."""
        return AssignedRelease(
            self.offers.get(job),
            recalled,
            self.recall.unfit if self.recall else None,
            self.shadows.get(job),
            [each for each in self.alternatives if each.manifest.job == job],
            self.held,
            {each.name: number for each, number in self.retries if each.manifest.job == job},
            self.unproven,
        )


class Releases(Part):
    """The released models of one vehicle; the agent's thread owns them."""

    def __init__(
        self, settings: VehicleSettings, downloads: Downloads, run: RunOnDisk, log: Logger
    ) -> None:
        self._settings = settings
        self._folder = settings.directory / FOLDER
        self._downloads = downloads
        self._package_files = PackageFiles(settings.directory)
        self._run = run
        self._log = log
        self.signal_check = SignalCheck(settings.directory, lambda save: run(save, nothing))
        self._signer = StateSigner(settings.node)
        self._order: Assignment | None = None
        self._read_at = self._looked_at = math.inf
        self._refusal = ""
        self._is_closed = False
        self._offers: tuple[ReleaseOffer, ...] = ()
        self._shadows: tuple[ReleaseOffer, ...] = ()
        self._alternatives: tuple[ReleaseOffer, ...] = ()
        self._models: dict[str, JobModel] = {}
        try:
            for path in sorted(self._folder.glob("*")):
                if topics.is_name(path.name) and path.is_dir():
                    self._open(path.name)
        except OSError as error:
            self._log.error("releases_not_read", error=str(error))

    def attach(self, uplink: Uplink) -> None:
        """Sign the releases' states with the uplink's key from now on."""
        self._signer.sign = uplink.signer

    def on_order(self, order: Assignment, _run_on_disk: object) -> None:
        """Take the order, unless the owner has set no ``fleet_key`` to verify releases with."""
        if self._settings.fleet_key is not None:
            self.take(order)

    def on_signals(self, heard: SignalsHeard) -> None:
        """Pass the source's report to the signal check, in the source's thread."""
        self.signal_check.on_signals(heard)

    def want_signals(self, wanted: WantedSignals, table: SignalTable, now: float) -> None:
        """Add the offered models' inputs, if the vehicle has a source."""
        if self._settings.signals is not None:
            wanted.names = self.poll_signals(table, wanted.names, now)

    def want_files(self) -> list[WantedFile]:
        """Return the files of the releases that are being fetched."""
        return [WantedFile(file, DownloadCause.RELEASE) for file in self.lacks]

    def report(self, known: Circumstances, permission: Permission, now: float) -> Circumstances:
        """Do what is due, and add the releases' states with their signature."""
        states = self.look(permission.install, now)
        return replace(known, releases=self._signer.signed(states, time.time(), now))

    @property
    def lacks(self) -> list[str]:
        """The files that are to be fetched."""
        return [file for each in self._models.values() for file in each.machine.progress.fetching]

    def poll_signals(
        self, table: SignalTable, recorded: frozenset[str], now: float
    ) -> frozenset[str]:
        """Note which of the offers' signals and the ``recorded`` ones are known; return all."""
        offers = *self._offers, *self._alternatives
        inputs = [o.manifest.input for o in offers if o.manifest.input and not o.refusal]
        names = recorded.union(*(each.signals for each in inputs))
        holds = dict(sorted(pair for each in inputs for pair in each.hold_seconds.items()))
        self.signal_check.poll(names, replace(table, declared_holds=holds).known(now, names), now)
        return names

    def take(self, order: Assignment) -> None:
        """Take the newest order, as ``StoredAssignment`` has judged it, for the next look."""
        self._order, self._read_at = order, -math.inf

    def look(self, refusal: str, now: float) -> tuple[ReleaseState, ...]:
        """Do what is due, unless the owner's rules are against it (``refusal``); return how all
        releases stand.
        """
        seconds, self._looked_at = max(0.0, now - self._looked_at), now
        self._refusal = refusal
        if self._order is not None and now >= self._read_at:
            self._read(self._order, now)
        states = []
        package_files = (
            self._package_files.find()
            if self._offers or self._shadows or self._alternatives
            else {}
        )
        for model in self._models.values():
            model.machine.package_files = package_files
            model.machine.accept(model.interfaces.read())
            if model.machine.is_verified:
                self._measure(model, seconds)
            self._go_on(model, now)
            states.append(release_states(model.machine, self._download_text(model), now))
        if not self._settings.shares_verdicts:
            # Even which release is in use would tell how its trial has ended.
            return tuple(
                plain_state(offer.name, Standing.REFUSED, offer.refusal)
                if offer.refusal
                else plain_state(offer.name, Standing.UNDISCLOSED, Why(UNDISCLOSED))
                for offer in self._offers
            ) + tuple(plain_state(s.name, Standing.NO_SHADOW, s.refusal) for s in self._shadows)
        return tuple(filter(None, chain(*zip_longest(*states))))[:STATES_MAX]

    def close(self) -> None:
        """Have on disk what was measured, and begin nothing more."""
        self._is_closed = True
        for model in self._models.values():
            if save := model.machine.unsaved():
                self._run(partial(self._perform, model.slot, save, EffectOutcome()), nothing)

    def _check_signals(self, job: str, machine: Installation) -> None:
        """Hold back an offer whose signals are missing. A vehicle without a source only says so,
        since its application must then feed the model itself.
        """
        offer = machine.order.offer if machine.order else None
        note, must_wait = NO_REASON, False
        if offer and not offer.refusal and (declared := offer.manifest.input):
            note = Why(NO_SOURCE)
            if self._settings.signals is not None:
                note, must_wait = self.signal_check.check(offer.name, declared)
        if note and note != machine.signal_note:
            self._log.warning("release_lacks_signals", job=job, reason=note.text)
        machine.signal_note, machine.awaits_signals = note, must_wait

    def _open(self, job: str) -> None:
        folder = self._folder / job
        with suppress(OSError):  # Saving the release's state reports it.
            make_open_folder(self._folder)
        try:
            progress, is_saved = read_progress(folder, self._log)
        except StoreError as error:
            self._log.error("release_state_refused", job=job, error=str(error))
            return
        hides = not self._settings.shares_verdicts
        allows = self._settings.accept_shadows
        machine = Installation(
            progress, is_saved=is_saved, hides_verdicts=hides, allows_shadows=allows
        )
        reports = ReportFile(folder / REPORTS, progress, self._log)
        slot = ModelSlot(folder, self._settings.model_formats)
        self._models[job] = JobModel(machine, slot, reports, FitFile(folder))

    def _parse(self, frames: Sequence[bytes], now: float) -> _Assigned:
        found = _Assigned()
        for frame in frames:
            try:
                if carries(frame, Recall):
                    found.recall = unpack_as(Recall, frame)
                elif carries(frame, Shadows):
                    for each in unpack_as(Shadows, frame).releases:
                        shadow = self._offer(unpack_as(Release, each), now, is_shadow=True)
                        found.shadows[shadow.manifest.job] = shadow
                elif carries(frame, Alternatives):
                    self._add_alternatives(found, unpack_as(Alternatives, frame), now)
                elif carries(frame, RecordPlans) or carries(frame, Publishers):
                    continue
                elif (release := unpack_as(Release, frame)).publishers:  # Else a placeholder.
                    offer = self._offer(release, now)
                    found.offers[offer.manifest.job] = offer
            except (HetertrainError, ValidationError) as error:
                self._log.error("release_refused", reason=str(error))
        return found

    def _add_alternatives(self, found: _Assigned, given: Alternatives, now: float) -> None:
        retries = [(self._offer(unpack_as(Release, f), now, retry=n), n) for n, f in given.retries]
        found.retries = [(offer, number) for offer, number in retries if not offer.refusal]
        for offer, _ in found.retries:  # Its list of publishers may have outdated the first one.
            if (same := found.offers.get(offer.manifest.job)) and same.name == offer.name:
                found.offers[offer.manifest.job] = offer
        if self._settings.shares_verdicts:  # Otherwise its downloads would reveal its choice.
            earlier = (self._offer(unpack_as(Release, each), now) for each in given.earlier)
            offers = *earlier, *(offer for offer, _ in found.retries)
            found.alternatives = [each for each in offers if not each.refusal]
            found.held, found.unproven = given.held, given.unproven

    def _read(self, order: Assignment, now: float) -> None:
        self._read_at = math.inf
        found = self._parse(order.releases, now)
        offers, shadows, recall = found.offers, found.shadows, found.recall
        self._alternatives = tuple(found.alternatives)
        self._offers, self._shadows = tuple(offers.values()), tuple(shadows.values())
        trusted = [each for each in (*self._offers, *self._shadows) if not each.refusal]
        trusted += self._alternatives
        self._downloads.expect(dict(sorted(chain(*map(_sizes, trusted)))))
        for job in [job for job, each in self._models.items() if each.is_blank]:
            if job not in offers and job not in shadows:
                del self._models[job]
        jobs = [each.manifest.job for each in trusted]
        recalled = self._within_limit(recall.releases if recall else (), jobs)
        for job in sorted({*offers, *shadows, *jobs, *dict(recalled)} - self._models.keys()):
            self._open(job)
        for job, model in self._models.items():
            own = [name for of, name in recalled if of == job]
            model.machine.take(found.of_job(job, own), now)

    def _within_limit(
        self, recalled: Sequence[tuple[str, str]], trusted: Collection[str]
    ) -> list[tuple[str, str]]:
        """Return the recalls to remember. Each job takes a folder, and any name can be recalled."""
        known = {*trusted, *(job for job, each in self._models.items() if not each.is_blank)}
        new = [job for job in dict(recalled) if job not in known]
        if ignored := new[max(0, JOBS_MAX - len(known)) :]:
            self._log.warning("recalls_ignored", jobs=len(ignored), limit=JOBS_MAX)
        return [(job, name) for job, name in recalled if job not in ignored]

    def _offer(
        self, release: Release, now: float, *, is_shadow: bool = False, retry: int = 0
    ) -> ReleaseOffer:
        manifest, refusal = Manifest.model_validate_json(release.manifest), ""
        assigned = self._order.releases if self._order else ()
        try:
            check_trust(
                release, self._settings, is_shadow=is_shadow, retry=retry, assigned=assigned
            )
        except HetertrainError as error:
            refusal = str(error)
            self._log.error("release_refused", job=manifest.job, reason=refusal)
            if isinstance(error, StoreError):
                self._read_at = now + RETRY_SECONDS
        name = hashlib.sha256(release.manifest).hexdigest()
        why = self._declined(manifest) or (is_shadow and self._why_no_shadows()) or Why(refusal)
        taken = manifest.only(self._settings.model_formats)
        return ReleaseOffer(name, release.manifest, taken, release.packed, why)

    def _why_no_shadows(self) -> Why:
        """A shadow serves only its comparison, which a vehicle that hides verdicts withholds."""
        if not self._settings.accept_shadows:
            return _accepts("no shadows")
        return NO_REASON if self._settings.shares_verdicts else Why(UNDISCLOSED)

    def _declined(self, manifest: Manifest) -> Why:
        """Say why the owner does not want a release; empty: no setting is against it."""
        jobs, formats = self._settings.accept_models, self._settings.model_formats
        if not any(fnmatch(manifest.job, pattern) for pattern in jobs):
            return _accepts(f"only models of {', '.join(jobs)}" if jobs else "no models")
        if formats and not files_of(formats, manifest.files):
            return _accepts(f"only the formats {', '.join(formats)}, which the release lacks")
        signals = manifest.input.signals if manifest.input and self._settings.signals else ()
        if forbidden := self._settings.forbidden_for_models(signals):
            return _accepts(f"only models within predict_signals, which lacks {forbidden[0]}")
        return NO_REASON

    def _measure(self, model: JobModel, seconds: float) -> None:
        machine = model.machine
        verdicts = machine.progress.verdicts()

        def take(reports: list[AnyReport]) -> bool:
            # An application declares before it reports, and may have done both since the look.
            machine.accept(model.interfaces.read())
            machine.report(reports)
            return machine.is_saved

        machine.progress.pass_time(seconds, machine.disk)
        model.reports.drain(take)
        machine.progress.reports_read = model.reports.read
        model.reports.log_unused(machine.progress.unused, seconds)
        machine.judge()
        for name, trial in machine.progress.trials.items():
            if trial.is_good != verdicts.get(name):
                self._log.info("release_judged", release=name, is_good=trial.is_good, why=trial.why)

    def _go_on(self, model: JobModel, now: float) -> None:
        machine, outcome = model.machine, EffectOutcome()
        self._check_signals(model.slot.folder.name, machine)
        effect = machine.next(self._refusal, lambda file: bool(self._downloads.find(file)), now)
        if effect is None:
            return

        def end(now: float) -> None:
            if self._is_closed or self._models.get(model.slot.folder.name) is not model:
                return
            if outcome.is_mismatch:
                machine.avoid_differences()
            is_first = not machine.is_verified
            machine.done(outcome.found, outcome.failure, now)
            if is_first and machine.is_verified:
                self._measure(model, 0.0)  # The last trip's reports may forbid what comes next.
            self._go_on(model, now)

        if isinstance(effect, Switch):  # In a queue it could outlast the owner's permission.
            self._perform(model.slot, effect, outcome)
            end(now)
        else:
            self._run(partial(self._perform, model.slot, effect, outcome), end)

    def _perform(self, slot: ModelSlot, effect: Effect, outcome: EffectOutcome) -> None:
        try:
            match effect:
                case Verify():
                    outcome.found = found = slot.verify()
                    if found.current and found.current not in found.whole:
                        self._log.error("release_damaged", release=found.current)
                case Save():
                    write_progress(slot.folder, effect)
                case Install():
                    if all(self._downloads.verify(file) for _, file in effect.packed.values()):
                        slot.install(effect, self._downloads.folder)
                    else:
                        outcome.failure = "a fetched file was damaged"
                case Switch(release):
                    slot.choose(release)
                    self._log.info("release_chosen", release=release or "none")
                case SwitchShadow(release):
                    slot.choose(release, SHADOW)
                    self._log.info("shadow_chosen", release=release or "none")
                case Delete(folders):
                    slot.delete(folders)
        except (HetertrainError, OSError) as error:
            cause = error.__cause__ or error
            outcome.failure = getattr(cause, "strerror", None) or str(error) or repr(error)
            outcome.is_mismatch = isinstance(error, PayloadError)
            self._log.error(_FAILURES[type(effect)], job=slot.folder.name, error=str(error))

    def _download_text(self, model: JobModel) -> Why:
        if self._downloads.failure:
            return failed(self._downloads.failure)
        files = model.machine.progress.fetching
        return Why(f"{sum(map(self._downloads.share, files)) / max(1, len(files)):.0%}")


def _accepts(what: str) -> Why:
    return Why(DECLINED + what, ReasonCode.DECLINED)


def _sizes(offer: ReleaseOffer) -> Iterator[tuple[str, int]]:
    """Yield what is fetched for a release, and the most that compression makes of its bytes."""
    sizes = {file.sha256: file.bytes for file in offer.manifest.files.values()}
    for file, _, packed in offer.packed:
        if file in sizes:
            yield packed, sizes[file] + sizes[file] // 64 + 4096


_FAILURES = {
    Verify: "releases_not_read",
    Save: "release_state_not_kept",
    Install: "release_not_installed",
    Switch: "release_not_chosen",
    SwitchShadow: "shadow_not_chosen",
    Delete: "release_not_deleted",
}
