"""Which of a job's releases a vehicle fetches, uses and keeps: a pure state machine.

::

    offered -> downloading -> ready -> [waiting] -> in_use -> replaced
       '-> refused                       damaged <---' '----> taken_back (bad here, or recalled)

The driver asks ``next`` for one effect at a time, performs it, and answers with ``done``. The
machine believes only what ``Verify`` has found on the disk, so a start after a power cut is no
special case. It keeps this order:

1. Verdicts and recalls are saved before anything follows from them. Only going back does not
   wait for a disk that is full.
2. A release is verified right before the switch to it.
3. The way back is deleted only once there is a newer one that was found good.

An order that leaves a job out keeps its model, and so does the offer of an older release: a cloud
that was restored from a backup sends both.

A *shadow* is installed like an offer, but behind a link of its own, which lasts as long as orders
name it. It becomes the release in use only if an order offers it, and then needs no download.
During a canary period that compares the models, that link leads to the previous release.
A rollback goes only to a release that has been in use, and so was signed for use.

The vehicle never switches to a release that its application cannot run (``fit``). It downloads
such a release and keeps it waiting. If the active one becomes unfit, the vehicle switches to one
that fits, without any verdict, and stays where it is if there is none. An application that lists no
interfaces can run only that of the release which was in use last.

Which releases are on the disk follows from verdicts, and so would the downloads. A vehicle that
hides its verdicts therefore fetches each new offer against the one before, and keeps that. The
files of its packages follow from its orders alone, so it may use them too.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from hetertrain_core.base.retry import retry_seconds
from hetertrain_core.releases.canary.canary_period import CanaryPeriod
from hetertrain_core.releases.files.ways import choose_ways, span_name
from hetertrain_core.releases.fit import DeclaredInterfaces
from hetertrain_core.releases.interface import TENSORS, binding, whole_interface
from hetertrain_core.releases.release import Manifest
from hetertrain_core.releases.standing import NO_REASON, ReasonCode, Why
from hetertrain_vehicle.releases.progress import AnyReport, DiskContents, ReleaseProgress

SAVE_SECONDS = 30.0
"""A power cut loses the finite reports of this long at most."""
RETRY_SECONDS, RETRY_SECONDS_MAX = 15.0, 600.0
VERIFY_SECONDS = 86_400.0
RETELL_SECONDS = 120.0
"""After an order, past verdicts are repeated for this long: the cloud may lack them."""
TRIALS_MAX, RECALLS_MAX = 8, 32
UNFIT = "its application cannot run it: "
HELD = Why("its application is ready, and the stage has enough vehicles", ReasonCode.HELD)
Packed = Mapping[str, tuple[str | None, str]]
"""How each file comes, by its SHA-256: the file that it is a difference to, and what is fetched."""


@dataclass(frozen=True, slots=True)
class ReleaseOffer:
    """A release that this vehicle is to use."""

    name: str
    text: bytes
    """The manifest as it was signed."""
    manifest: Manifest
    packed: Sequence[tuple[str, str | None, str]]
    refusal: Why = NO_REASON
    """Why the vehicle does not trust or want it."""


@dataclass(frozen=True, slots=True)
class AssignedRelease:
    """What the control plane says about one job."""

    offer: ReleaseOffer | None = None
    recalled: Sequence[str] = ()
    unfit: Sequence[str] | None = None
    """The releases that an older offer replaces; None: any."""
    shadow: ReleaseOffer | None = None
    alternatives: Sequence[ReleaseOffer] = ()
    """Further releases that the vehicle may activate."""
    held: Sequence[str] = ()
    """The releases whose stage has no place for this vehicle yet."""
    retries: Mapping[str, int] = field(default_factory=dict)
    """By release, the number under which a publisher has offered it again."""
    unproven: Sequence[str] = ()
    """The releases whose comparison goes on after their canary period."""


@dataclass(frozen=True, slots=True)
class Verify:
    """Hash all releases, and answer with an ``DiskContents``."""


@dataclass(frozen=True, slots=True)
class Save:
    """Write the progress."""

    progress: dict[str, Any]
    is_decisive: bool
    """It has more news than means and times, and is worth a second copy."""


@dataclass(frozen=True, slots=True)
class Install:
    """Put a release together, or repair it, of fetched files and those that are ``here``."""

    offer: ReleaseOffer
    packed: Packed
    here: Mapping[str, str]


@dataclass(frozen=True, slots=True)
class Switch:
    """Let ``current`` lead to a release; empty: to none."""

    release: str


@dataclass(frozen=True, slots=True)
class SwitchShadow:
    """Let ``shadow`` lead to a release; empty: to none."""

    release: str


@dataclass(frozen=True, slots=True)
class Delete:
    """Delete folders of releases."""

    folders: frozenset[str]


Effect = Verify | Save | Install | Switch | SwitchShadow | Delete


class Installation:
    """One job's model in one vehicle. ``now`` is in seconds of a clock that stops with it."""

    def __init__(
        self,
        progress: ReleaseProgress,
        *,
        is_saved: bool = True,
        hides_verdicts: bool = False,
        allows_shadows: bool = True,
    ) -> None:
        self.progress, self._hides_verdicts = progress, hides_verdicts
        self._allows_shadows = allows_shadows
        self.disk = DiskContents()
        self.is_verified = False
        """Whether the disk was looked at since the start."""
        self.package_files: Mapping[str, str] = {}
        """The paths of further bases, by ``span_name``; the driver keeps it up to date."""
        self.signal_note, self.awaits_signals = NO_REASON, False
        """What is wrong with the offer's signals, and whether that prevents its activation; the
        driver keeps both up to date."""
        self._order: AssignedRelease | None = None
        self._pending: Effect | None = None
        self._is_fresh = False
        """Nothing has happened since the last ``Verify``."""
        self._must_save, self._may_save = not is_saved, False
        self._save_at = self._verify_at = self.retell_until = 0.0
        self._failures: dict[type[Effect], tuple[str, float, int]] = {}
        """By kind of effect: why it failed, when it is tried again, and its failures in a row."""
        self._avoids_differences = False
        self.waits_for = ""

    @property
    def order(self) -> AssignedRelease | None:
        """The newest order, whose ``offer`` is the latest release that the vehicle can activate."""
        if (order := self._order) is None or not order.alternatives:
            return order
        wanted = self._viable()
        ready = (each for each in wanted if not self.obstacle(each.name, each.manifest))
        return replace(order, offer=next(ready, wanted[0] if wanted else order.offer))

    @property
    def awaited(self) -> list[ReleaseOffer]:
        """The releases on offer that are later than ``order.offer``, the latest first."""
        chosen = self.order.offer if self.order else None
        return [o for o in self._viable() if chosen and o.manifest.rank > chosen.manifest.rank]

    def _viable(self) -> list[ReleaseOffer]:
        offers = (self._order.offer, *self._order.alternatives) if self._order else ()
        found = (
            o for o in offers if o and not (self.progress.is_barred(o.name) or self.refusal_of(o))
        )
        return sorted(found, key=lambda each: each.manifest.rank, reverse=True)

    def obstacle(self, name: str, manifest: Manifest | None = None) -> Why:
        """Return why a release waits for the application, or for its place afterwards."""
        if misfit := self.disk.misfit(name, manifest):
            return Why(UNFIT + misfit, ReasonCode.UNFIT)
        is_held = self._order is not None and name in self._order.held
        is_held = is_held and name != self.disk.current and self._is_working(self.disk.current)
        return HELD if is_held else NO_REASON

    def accept(self, accepted: DeclaredInterfaces) -> None:
        """Take what the application declares now."""
        bound = self.progress.interface
        if not self.disk.current:  # The last release may have failed because of its tensors.
            bound = {key: value for key, value in bound.items() if key not in TENSORS}
        if (accepted := replace(accepted, bound=bound)) != self.disk.accepted:
            self.disk = replace(self.disk, accepted=accepted)

    @property
    def is_saved(self) -> bool:
        """Whether all verdicts and recalls are on the disk."""
        pending = self._pending
        return not self._must_save and not (isinstance(pending, Save) and pending.is_decisive)

    @property
    def failure(self) -> str:
        """Why an effect has failed and awaits its retry; empty if none has."""
        return next((text for text, _, _ in self._failures.values()), "")

    def take(self, order: AssignedRelease, now: float) -> None:
        """Take the newest order."""
        last = self._order
        if last is None or (last.offer, last.shadow) != (order.offer, order.shadow):
            self._failures.pop(Install, None)
            self._avoids_differences = False
        self._order, self.retell_until = order, now + RETELL_SECONDS
        known = self.progress.recalled
        if news := [name for name in order.recalled if name not in known]:
            self.progress.recalled, self._must_save = [*known, *news][-RECALLS_MAX:], True
        for name, number in order.retries.items():
            self._must_save |= self.progress.retry(name, number, self.disk.current)
        for name, trial in self.progress.trials.items():
            self._must_save |= trial.is_wanted != (name in order.unproven)
            trial.is_wanted = name in order.unproven

    def report(self, reports: Iterable[AnyReport]) -> None:
        """Count what the application has measured."""
        verdicts = self.progress.verdicts()
        for report in reports:
            self._may_save |= self.progress.add(report, self.disk)
        self._must_save |= self.progress.verdicts() != verdicts

    def judge(self) -> None:
        """Judge the release in use, once all reports so far are counted."""
        verdicts = self.progress.verdicts()
        self._may_save |= self.progress.judge(
            self.disk, is_alone=self._hides_verdicts, allows_shadows=self._allows_shadows
        )
        self._must_save |= self.progress.verdicts() != verdicts

    def next(self, refusal: str, has_file: Callable[[str], bool], now: float) -> Effect | None:
        """Return what to do now. ``refusal``: the owner's rule that forbids a switch."""
        if self._pending is not None:
            return None
        for effect in self._due(refusal, has_file, now):
            if now >= self._failures.get(type(effect), ("", now, 0))[1]:
                self._pending = effect
                break
        if isinstance(self._pending, Save):
            self._must_save = self._may_save = False
            self._save_at = now + SAVE_SECONDS
        self._is_fresh = False
        return self._pending

    def done(self, found: DiskContents | None, failure: str, now: float) -> None:
        """Learn how the effect ended: with what ``Verify`` has found, or with a failure."""
        effect, self._pending = self._pending, None
        assert effect is not None, "an effect was asked for"
        _, _, num_failed = self._failures.pop(type(effect), ("", 0.0, 0))
        if failure:
            seconds = retry_seconds(num_failed + 1, RETRY_SECONDS, RETRY_SECONDS_MAX)
            self._failures[type(effect)] = failure, now + seconds, num_failed + 1
        if isinstance(effect, Install) and self._hides_verdicts and not failure:
            self.progress.fetched, self._must_save = effect.offer.name, True
        if isinstance(effect, Save):
            self._must_save |= bool(failure)
        elif found is None:
            self._verify_at = now  # Even an effect that failed may have changed the disk.
        else:
            self.disk = replace(found, accepted=self.disk.accepted)
            self._verify_at = now + VERIFY_SECONDS
            self._note_current()
            self._bind()
            self.is_verified = self._is_fresh = True

    def avoid_differences(self) -> None:
        """Fetch whole files for the present offer: a difference has led to a wrong one."""
        self._avoids_differences = True

    def unsaved(self) -> Save | None:
        """Return what is to be written before the agent ends."""
        if self._must_save or self._may_save:
            return Save(self.progress.model_dump(), self._must_save)
        return None

    def _due(self, refusal: str, has_file: Callable[[str], bool], now: float) -> Iterator[Effect]:
        """Yield what should be done, the most urgent first."""
        if now >= self._verify_at:
            yield Verify()
            return
        offer, packed, target = self.to_install(), self._missing(), self._target()
        lacks = [file for _, file in packed.values()]
        if self.order is not None and lacks != self.progress.fetching:
            self.progress.fetching, self._must_save = lacks, True
        if (self._must_save or now >= self._save_at) and (save := self.unsaved()):
            yield save
        current = self.disk.current
        self.waits_for = refusal if target != current else ""
        if target == current:
            self._failures.pop(Switch, None)
        elif not refusal and self._may_switch(now):
            yield Switch(target) if self._is_fresh else Verify()
        if (shadow := self._shadow_target()) != self.disk.shadow:
            yield SwitchShadow(shadow)
        else:
            self._failures.pop(SwitchShadow, None)
        if needless := self.disk.folders - self._kept():
            yield Delete(needless)
        if offer is not None and all(map(has_file, lacks)):
            yield Install(offer, packed, self._bases())

    def _may_switch(self, now: float) -> bool:
        is_due = Switch not in self._failures or now >= self._failures[Switch][1]
        return is_due and (self.is_saved or not self._is_usable(self.disk.current))

    def _note_current(self) -> None:
        progress, current, whole = self.progress, self.disk.current, self.disk.whole
        if not self.is_verified:
            # An agent up to 0.6.0 could list a shadow here, which has then never run.
            progress.used = [name for name in progress.used if self._was_active(name)]
        if not progress.used and current in whole:  # The memory is lost, the way back is not.
            others = self.disk.activated
            older = (name for name in others if whole[name].rank < whole[current].rank)
            progress.used = sorted(older, key=lambda name: whole[name].rank)
        if self._hides_verdicts and not progress.fetched and whole:
            progress.fetched = max(whole, key=lambda name: whole[name].rank)
        last = progress.used[-1] if progress.used else ""
        if last not in (current, progress.withdrawn) and self.progress.is_barred(last):
            progress.withdrawn, self._must_save = last, True
        if current and current != last:
            progress.used = [*(name for name in progress.used if name != current), current]
            self._must_save = True
        for name in progress.used:
            progress.trials.setdefault(name, CanaryPeriod())
        gone = [name for name in progress.trials if name not in {current, *self.disk.folders}]
        for name in gone[: max(0, len(progress.trials) - TRIALS_MAX)]:
            del progress.trials[name]
        progress.used = [name for name in progress.used if name in progress.trials]

    def _bind(self) -> None:
        if (active := self.disk.whole.get(self.disk.current)) is not None:
            bound = binding(whole_interface(active.interface, active.input))
            self._must_save |= bound != self.progress.interface
            self.progress.interface = bound
        self.accept(self.disk.accepted)

    def _was_active(self, name: str) -> bool:
        trial = self.progress.trials.get(name, CanaryPeriod())
        has_run = trial.seconds > 0 or trial.is_good is not None
        return has_run or name in (self.disk.current, *self.disk.activated)

    def _is_usable(self, name: str) -> bool:
        return name in self.disk.whole and not self.progress.is_barred(name)

    def _is_working(self, name: str) -> bool:
        return self._is_usable(name) and not self.disk.misfit(name)

    def _ways_back(self) -> list[str]:
        return [name for name in self.progress.earlier(self.disk) if name in self.disk.whole]

    def _fitting(self, names: Iterable[str]) -> list[str]:
        """Filter the ways back. A damaged file of interfaces must not prevent a rollback."""
        return [name for name in names if self.disk.accepted.damage or not self.disk.misfit(name)]

    def refusal_of(self, offer: ReleaseOffer) -> Why:
        """Return why the vehicle refuses an offer, if it does."""
        current, unfit = self.disk.current, self._order.unfit if self._order else None
        stays = self._is_working(current) and unfit is not None and current not in unfit
        if stays and offer.manifest.rank < self.disk.whole[current].rank:
            return Why("a newer release is in use, and has not been rolled back")
        return offer.refusal

    def _wanted(self) -> ReleaseOffer | None:
        offer = None if self.order is None else self.order.offer
        return (
            None
            if not offer or self.progress.is_barred(offer.name) or self.refusal_of(offer)
            else offer
        )

    def _wanted_shadow(self) -> ReleaseOffer | None:
        shadow = self.order.shadow if self.order and self._allows_shadows else None
        if shadow is None or shadow.refusal or shadow.name == self.disk.current:
            return None
        is_unfit = self.disk.misfit(shadow.name, shadow.manifest)
        return None if is_unfit or self.progress.is_barred(shadow.name) else shadow

    def _shadow_target(self) -> str:
        """Return the release that should run beside the active one: a candidate, or else the
        previous release during a canary period. Without an order, the last candidate stays.
        """
        if not self._allows_shadows:
            return ""
        stays = self.order is None and not self._hides_verdicts
        name = self.progress.candidate(self.disk) if stays else ""
        name = shadow.name if (shadow := self._wanted_shadow()) else name
        is_ready = self._is_working(name) and name != self.disk.current
        return name if is_ready else self.progress.rival(self.disk)

    def _target(self) -> str:
        """Return the release that should be in use, of those that are here; empty: none."""
        current, offer, order = self.disk.current, self._wanted(), self.order
        if offer is not None and (self.awaits_signals or self.obstacle(offer.name, offer.manifest)):
            offer = None
        if offer is not None and offer.name in self.disk.whole:
            return offer.name
        if self._is_working(current):
            return current
        if ways_back := self._fitting(self._ways_back()):
            return ways_back[0]
        if not self.progress.is_barred(current):
            return current
        has_earlier = self._fitting(self.progress.earlier(self.disk))
        if self.progress.verdict(current) is False and not has_earlier:
            return ""  # Its signed rule orders the vehicle back to where it was.
        if order is None or offer is not None:
            return current  # Until its replacement is here.
        is_unheard = order.offer is not None and order.offer.name == current
        return current if is_unheard and current not in self.progress.recalled else ""

    def _kept(self) -> set[str]:
        """Return the release in use, the one before, the last good one, the next and the shadow."""
        ways_back = self._ways_back()
        coming = self._wanted(), self._wanted_shadow(), *self.awaited
        kept = {self.disk.current, self.disk.shadow, *ways_back[:1], *self._fitting(ways_back)[:1]}
        if not (self._is_usable(self.disk.current) and self.progress.verdict(self.disk.current)):
            kept.update(
                [name for name in ways_back if self.progress.verdict(name)][:1] or ways_back[-1:]
            )
        if self.order is None:
            kept.update(name for name in self.disk.whole if not self.progress.is_barred(name))
        if self._hides_verdicts:
            kept.add(self.progress.fetched)
        return kept | {each.name for each in coming if each is not None}

    def to_install(self) -> ReleaseOffer | None:
        """Return the release whose files the vehicle needs next, if any."""
        if not self._hides_verdicts:
            is_useless = self.awaits_signals and ReasonCode.LACKS_SIGNAL in self.signal_note.codes
            own = None if is_useless else self._wanted()
            wanted = own, *self.awaited[:1], self._wanted_shadow()
            return next((o for o in wanted if o and o.name not in self.disk.whole), None)
        offer = None if self.order is None else self.order.offer
        if offer is None or offer.refusal or offer.name in self.progress.recalled:
            return None
        is_here = offer.name == self.progress.fetched and offer.name in self.disk.whole
        return None if is_here else offer

    def _sources(self) -> Mapping[str, str]:
        """Return the files on the disk that an installation may use."""
        if not self._hides_verdicts:
            return self.disk.files
        last = self.disk.whole.get(self.progress.fetched)
        own = {file.sha256 for file in last.files.values()} if last else set()
        return {file: path for file, path in self.disk.files.items() if file in own}

    def _bases(self) -> Mapping[str, str]:
        sources = self._sources()
        return {**self.package_files, **sources, **{span_name(f): p for f, p in sources.items()}}

    def _missing(self) -> Packed:
        if (offer := self.to_install()) is None:
            return {}
        wanted = {file.sha256 for file in offer.manifest.files.values()} - self._sources().keys()
        return choose_ways(
            offer.packed, wanted, None if self._avoids_differences else self._bases()
        )
