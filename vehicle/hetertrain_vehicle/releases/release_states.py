"""What a vehicle's heartbeat says about an ``Installation``. Pure."""

from dataclasses import replace
from math import inf

from hetertrain_core.protocol.messages import ReleaseState
from hetertrain_core.releases.canary.canary_period import CanaryPeriod
from hetertrain_core.releases.canary.disagreement import SAME_MODEL, is_same_model
from hetertrain_core.releases.canary.production_error import NO_WINDOW
from hetertrain_core.releases.phrases import codes_of
from hetertrain_core.releases.release import FAILED, RECALLED, UNCHECKED
from hetertrain_core.releases.standing import NO_REASON, ReasonCode, Standing, Why
from hetertrain_vehicle.releases.installation import Installation, ReleaseOffer

WHY_CHARACTERS_MAX = 128
DEFERRED_TIMES = 10
"""A pass that leaves the decision to the fleet says so for this many times the rule's time."""
_NOTED = (Standing.DOWNLOADING, Standing.READY, Standing.WAITING, Standing.IN_USE)
"""The states in which an offer's reason also says what is wrong with its signals."""


def release_states(machine: Installation, download: Why, now: float) -> list[ReleaseState]:
    """Return the releases' states, the most important first. ``download`` describes that work."""
    if not machine.is_verified:
        return []
    offer, progress = machine.order.offer if machine.order else None, machine.progress
    latest = [offer.name if offer else "", machine.disk.current, progress.withdrawn]
    latest[:0] = (each.name for each in machine.awaited)
    names = [*latest, *(reversed(progress.trials) if now < machine.retell_until else ())]
    states = [_canary_state(machine, name, download) for name in dict.fromkeys(names) if name]
    states = [each if each.release in latest else replace(each, metrics={}) for each in states]
    if (shadow := _shadow_state(machine, download)) and shadow.release not in names:
        states.insert(2, shadow)
    return states


def plain_state(release: str, state: Standing, why: Why) -> ReleaseState:
    """Return a release's state without any measurements."""
    text = why.text[:WHY_CHARACTERS_MAX]
    return ReleaseState(release=release, state=state.value, why=text, codes=int(why.codes))


def failed(cause: str) -> Why:
    """Return the reason for a failed download or disk operation; empty without a ``cause``."""
    return Why(FAILED + cause, ReasonCode.FAILED) if cause else NO_REASON


def _canary_state(machine: Installation, name: str, download: Why) -> ReleaseState:
    chosen = machine.order.offer if machine.order else None
    offer = next((each for each in (chosen, *machine.awaited) if each and each.name == name), None)
    trial = machine.progress.trials.get(name) or CanaryPeriod()
    state, why = _standing(machine, name, offer, trial, download)
    rule = machine.disk.rule(name) if state == Standing.IN_USE else None
    window = trial.window(rule) if state == Standing.IN_USE else None
    # The comparison's bytes may not have arrived, and the pass alone would then mislead.
    is_young = rule is not None and trial.measured_seconds < DEFERRED_TIMES * rule.seconds
    if window is not None and not (is_young and ReasonCode.DEFERRED in why.codes):
        # The window replaces the verdict's figures, so heartbeats do not grow.
        is_unchecked = ReasonCode.UNCHECKED in why.codes
        why = Why(UNCHECKED, ReasonCode.UNCHECKED) if is_unchecked else NO_REASON
    obstacle = machine.obstacle(name, offer.manifest if offer else None)
    if obstacle and state in _NOTED and not machine.progress.is_barred(name):
        why = obstacle if state == Standing.IN_USE else why.then(obstacle)
    elif offer is not None and offer is chosen and state in _NOTED:
        note = machine.signal_note
        if state == Standing.IN_USE and note.codes:  # A missing signal also explains a silence.
            why = note.then(Why(why.text, why.codes & ~ReasonCode.SILENT))
        else:
            why = why.then(Why(note.text)) if why else note
    if trial.retry:
        why = Why(why.text, why.codes | ReasonCode.RETRIED)
    paired = b"" if state == Standing.REPLACED else bytes.fromhex(trial.shown)
    return replace(
        plain_state(name, state, why),
        is_good=trial.is_good,
        reports=max((mean.num for mean in trial.means.values()), default=0),
        metrics={metric: mean.value for metric, mean in trial.means.items()},
        recent=(window.to_bytes() if window else paired and NO_WINDOW) + paired,
    )


def _standing(
    machine: Installation, name: str, offer: ReleaseOffer | None, trial: CanaryPeriod, download: Why
) -> tuple[Standing, Why]:
    disk = machine.disk
    failure, why = failed(machine.failure), Why(trial.why, codes_of(trial.why, trial.codes))
    if machine.progress.is_barred(name):
        why = why if trial.is_good is False else Why(RECALLED, ReasonCode.RECALLED)
        if name != disk.current:
            return Standing.TAKEN_BACK, why
        # The cloud quotes the part after the last semicolon as the reason for a rollback.
        obstacle = failure.text or machine.waits_for or "it has not switched back yet"
        return Standing.WAITING, Why(obstacle[:80], failure.codes).then(why)
    if name == disk.current:
        if name in disk.whole:
            return Standing.IN_USE, why
        return Standing.DAMAGED, failure or Why("its files do not match the manifest")
    if offer is None:
        return Standing.REPLACED, why
    if refusal := machine.refusal_of(offer):
        return Standing.REFUSED, refusal
    if machine.progress.fetching and machine.to_install() is offer:
        return Standing.DOWNLOADING, failure or download
    if machine.obstacle(name, offer.manifest):
        return Standing.WAITING, failure
    if machine.waits_for or (machine.awaits_signals and machine.signal_note):
        return Standing.WAITING, Why("" if machine.awaits_signals else machine.waits_for)
    return Standing.READY, failure


def _shadow_state(machine: Installation, download: Why) -> ReleaseState | None:
    offer, disk = machine.order.shadow if machine.order else None, machine.disk
    name = offer.name if offer else machine.progress.candidate(disk)
    if not name or machine.progress.is_barred(name):
        return None
    if offer is not None and (refusal := offer.refusal or machine.obstacle(name, offer.manifest)):
        return plain_state(name, Standing.NO_SHADOW, refusal)
    if name != disk.shadow or name not in disk.whole:
        return plain_state(name, Standing.DOWNLOADING, failed(machine.failure) or download)
    pairs = machine.progress.pairs_of(name, disk.current)
    seconds = rule.seconds if (rule := disk.rule(name)) else inf
    paired = pairs.paired(disk.whole[name].reports, seconds) if pairs else None
    metrics = {pairs.metric: paired.value} if pairs and paired and not paired.has_failed else {}
    active, why, lack = disk.whole.get(disk.current), "", NO_REASON
    has_errors = paired is not None or (rule is not None and pairs is not None and pairs.num)
    if active and not has_errors and (rule is None or rule.bounds_disagreement):
        if is_same_model(active, disk.whole[name]):
            lack = SAME_MODEL
        elif own := machine.progress.disagreements_of(name, disk.current):
            paired, lack = own.paired(disk.whole[name].reports, seconds), own.obstacle
    if active is None:
        why = "no release is active beside it"
    elif active.input != disk.whole[name].input and pairs is None:
        why = "the active release declares another input"
    elif paired is None:
        num = pairs.num if pairs else 0
        why = f"too few pairs of {disk.watched(name) or 'a metric'}: {num}"
    return replace(
        plain_state(name, Standing.SHADOW, lack or Why(why)),
        metrics=metrics,
        recent=paired.to_bytes() if paired else b"",
    )
