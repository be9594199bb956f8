"""What a vehicle is told of the releases, as frames in ``Assignment.releases``.

A vehicle compares a new release with the one that it ran before, and rolls back to that one. So
before it gets a release that is on trial, it returns from an unproven one to the last complete one.
It needs no new kind of order for that: an older offer replaces a release that is listed as unfit.
"""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field

from hetertrain_cloud.control.releases.rollout.rollout import INTERFACES_MAX
from hetertrain_cloud.control.releases.rollout.rollout_state import Labels, Rollout
from hetertrain_cloud.decisions.lifecycle import Phase
from hetertrain_core.protocol.frames import pack
from hetertrain_core.protocol.messages import RELEASES_MAX
from hetertrain_core.releases.messages import RECALLED_MAX, Alternatives, Recall, Shadows
from hetertrain_core.releases.record import ReleaseRecord
from hetertrain_core.releases.standing import GONE, PRESENT, Standing


@dataclass(slots=True)
class AssignedReleases:
    """What one vehicle is told; the keys are jobs."""

    offers: dict[str, Rollout] = field(default_factory=dict)
    recalled: list[Rollout] = field(default_factory=list)
    """Those that it may be using first."""
    unfit: list[Rollout] = field(default_factory=list)
    """In use, but for other labels, or unproven and overtaken by a later release."""
    shadows: dict[str, Rollout] = field(default_factory=dict)
    earlier: list[Rollout] = field(default_factory=list)
    """For an application that cannot run the offer, one release of each other interface."""
    held: list[Rollout] = field(default_factory=list)
    retries: list[Rollout] = field(default_factory=list)
    unproven: list[Rollout] = field(default_factory=list)
    """The offers whose last stage needs more of the vehicle's comparison."""


@dataclass(frozen=True, slots=True)
class _Vehicle:
    """The arguments of ``assigned_releases`` that describe the vehicle."""

    node: str
    labels: Labels
    records: Mapping[str, ReleaseRecord]
    admitted: Collection[str]


def assigned_releases(
    node: str,
    labels: Labels,
    rollouts: Sequence[Rollout],
    records: Mapping[str, ReleaseRecord],
    admitted: Collection[str] = (),
) -> AssignedReleases:
    """Return a vehicle's order. ``rollouts`` are newest first, its ``records`` by digest.
    ``admitted`` has the digests of the releases for which ``rollout.admitted`` names it.
    """
    order, spares, returning = AssignedReleases(), dict[str, Rollout](), set[str]()
    vehicle, overtaken = _Vehicle(node, labels, records, admitted), set[str]()
    for place, rollout in enumerate(rollouts):
        record, job = records.get(rollout.digest), rollout.job
        is_spare = False
        if rollout.state == Phase.TAKEN_BACK:
            _recall(order, rollout, labels, record)
        elif rollout.state == Phase.SUPERSEDED or (
            rollout.state == Phase.ROLLING_OUT and job in returning
        ):
            is_leaving = job in overtaken or job in returning or job in order.offers
            is_spare = _keep(order, rollout, vehicle, is_leaving=is_leaving)
        else:
            must_return = _must_return_first(rollout, rollouts[place + 1 :], vehicle)
            returning.update([job] * must_return)
            is_spare = _assign(order, rollout, vehicle, is_postponed=must_return)
        if is_spare:
            spares.setdefault(job, rollout)
        if rollout.frame and _was_offered(record):
            overtaken.add(job)
    order.offers |= {job: each for job, each in spares.items() if job not in order.offers}
    for job, offer in order.offers.items():
        record = records.get(offer.digest)
        if _is_on_trial(offer) and (record is None or record.is_good is None):
            order.shadows.pop(job, None)  # It would displace the canary period's second model.
        order.unproven += [offer] * needs_more(offer, record)
    return order


def _assign(
    order: AssignedReleases, rollout: Rollout, vehicle: _Vehicle, *, is_postponed: bool
) -> bool:
    """Add a shadow, or a release that is rolling out or complete, if it has reached the vehicle.

    Returns:
        Whether the vehicle, whose labels have changed, keeps it if nothing else fits.
    """
    record, fits = vehicle.records.get(rollout.digest), rollout.fits(vehicle.labels)
    if not fits and record is not None and record.state in PRESENT:
        order.unfit.append(rollout)
    if fits and record is not None and rollout.job not in order.offers:
        _retry(order, rollout, record)
    if rollout.is_retired or (record is not None and record.is_against):
        return False
    has_used = record is not None and (
        record.is_good or record.state in (Standing.IN_USE, Standing.DAMAGED)
    )
    if fits and not is_postponed and (has_used or rollout.reaches(vehicle.node)):
        is_admitted = has_used or rollout.digest in vehicle.admitted
        _offer(order, rollout, vehicle.records, is_admitted=is_admitted)
    elif (
        fits and rollout.shadow_frame and record and record.state not in (*GONE, Standing.NO_SHADOW)
    ):
        order.shadows.setdefault(rollout.job, rollout)  # It keeps the files for its stage.
    else:
        return has_used and rollout.state != Phase.SHADOW
    return False


def _keep(
    order: AssignedReleases, rollout: Rollout, vehicle: _Vehicle, *, is_leaving: bool
) -> bool:
    """Leave an unproven release to a vehicle that runs it, unless the vehicle ``is_leaving`` it.

    Returns:
        Whether the vehicle gets it if it would otherwise have no model.
    """
    record, fits = vehicle.records.get(rollout.digest), rollout.fits(vehicle.labels)
    is_usable = bool(rollout.frame) and not (rollout.is_retired or (record and record.is_against))
    running = Standing.IN_USE, Standing.DAMAGED, Standing.UNDISCLOSED
    may_run = record is not None and record.state in running
    if record is not None and (is_leaving or not fits):
        order.unfit += [rollout] * (record.state in PRESENT or not rollout.is_retired)
    elif is_usable and may_run:
        order.offers.setdefault(rollout.job, rollout)
    return is_usable and (may_run or (fits and rollout.reaches(vehicle.node)))


def _must_return_first(rollout: Rollout, earlier: Sequence[Rollout], vehicle: _Vehicle) -> bool:
    """Tell whether a vehicle runs an unproven release, and can return to a complete one before it
    tries ``rollout``. The ``earlier`` releases are the newest first.
    """
    is_due = (
        _is_on_trial(rollout) and rollout.fits(vehicle.labels) and rollout.reaches(vehicle.node)
    )
    if not is_due or _was_offered(vehicle.records.get(rollout.digest)):
        return False
    runs_unproven = False
    for each in (each for each in earlier if each.job == rollout.job):
        own = vehicle.records.get(each.digest)
        if each.state in (Phase.ROLLING_OUT, Phase.SUPERSEDED):
            runs_unproven |= own is not None and own.state == Standing.IN_USE
        elif each.state == Phase.COMPLETE and each.fits(vehicle.labels) and not each.is_retired:
            if own is None:
                return runs_unproven
            if not own.is_against:
                is_unable = own.state == Standing.REFUSED or own.is_declined or own.is_failing
                return runs_unproven and not (is_unable or own.is_late or own.lacks_signal)
    return False


def _was_offered(record: ReleaseRecord | None) -> bool:
    """Tell whether a vehicle has heard of a release for use, and not only as a shadow."""
    return record is not None and record.state not in (Standing.SHADOW, Standing.NO_SHADOW)


def _is_on_trial(rollout: Rollout) -> bool:
    return rollout.state == Phase.ROLLING_OUT and bool(rollout.watch)


def needs_more(rollout: Rollout, record: ReleaseRecord | None) -> bool:
    """Tell whether a vehicle has ended a comparison for which the last stage still waits."""
    is_waiting = rollout.state == Phase.ROLLING_OUT and rollout.is_last_stage
    if not (is_waiting and record and record.is_good and (rule := rollout.rule)):
        return False
    return (own := record.comparison(rule)) is not None and not own.is_open


def _offer(
    order: AssignedReleases,
    rollout: Rollout,
    records: Mapping[str, ReleaseRecord],
    *,
    is_admitted: bool,
) -> None:
    """Add a release that has reached the vehicle, unless it has no use beside the later ones."""
    if rollout.state == Phase.SHADOW:
        order.shadows.setdefault(rollout.job, rollout)
        return
    offer = order.offers.setdefault(rollout.job, rollout)
    if offer.digest not in records or not records[offer.digest].is_late:
        return
    later = [offer, *(each for each in order.earlier if each.job == rollout.job)]
    if offer is rollout:
        if rollout.state == Phase.ROLLING_OUT and not (rollout.is_last_stage or is_admitted):
            order.held.append(rollout)
    elif len(later) < INTERFACES_MAX and all(e.interface != rollout.interface for e in later):
        order.earlier.append(rollout)


def _retry(order: AssignedReleases, rollout: Rollout, record: ReleaseRecord) -> None:
    """Offer a release again until the vehicle has passed it. An undisclosed one may have failed."""
    is_open = record.is_retried and record.is_good is None
    # A later failure is news, which must count against the release at once.
    had_failed = record.is_good is False and record.progress_at <= rollout.retried_at
    may_need = is_open or had_failed or record.state == Standing.UNDISCLOSED
    if rollout.retry and may_need and not (rollout.is_retired or record.is_recalled):
        order.retries.append(rollout)


def _recall(
    order: AssignedReleases, rollout: Rollout, labels: Labels, record: ReleaseRecord | None
) -> None:
    is_shadow = bool(rollout.shadow_frame) and not rollout.frame
    # A shadow ends when orders leave it out, unless a restore has undone its promotion.
    if is_shadow and (record is None or record.state not in PRESENT):
        return
    if record is not None and record.state not in GONE:
        order.recalled.insert(0, rollout)
    elif not rollout.is_retired and (record is not None or rollout.fits(labels)):
        order.recalled.append(rollout)


def frames_of(order: AssignedReleases, more: Sequence[bytes] = ()) -> tuple[bytes, ...]:
    """Return an order's frames, with ``more`` frames of other kinds."""
    frames = [rollout.frame for rollout in order.offers.values()]
    if frames or order.recalled or order.retries:
        recall = Recall(
            releases=tuple((each.job, each.digest) for each in order.recalled[:RECALLED_MAX]),
            unfit=tuple(each.digest for each in order.unfit[:RECALLED_MAX]),
        )
        frames.append(pack(recall))
    if shadows := tuple(each.shadow_frame for each in order.shadows.values()):
        more = (*more, pack(Shadows(releases=shadows[:RELEASES_MAX])))
    alternatives = Alternatives(
        earlier=tuple(each.frame for each in order.earlier[:RELEASES_MAX]),
        held=tuple(each.digest for each in order.held[:RELEASES_MAX]),
        retries=tuple(each.retry for each in order.retries[:RELEASES_MAX] if each.retry),
        unproven=tuple(each.digest for each in order.unproven[:RELEASES_MAX]),
    )
    if alternatives != Alternatives():
        more = (*more, pack(alternatives))
    return (*frames, *more)[:RELEASES_MAX]


def with_publishers(frames: tuple[bytes, ...], publishers: bytes) -> tuple[bytes, ...]:
    """Add the list of publishers to an order's frames, if there is one and the order has room."""
    return (*frames, publishers)[:RELEASES_MAX] if publishers else frames
