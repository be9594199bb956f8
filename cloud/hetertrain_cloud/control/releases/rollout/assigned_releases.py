"""What a vehicle is told of the releases, as frames in ``Assignment.releases``."""

from __future__ import annotations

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
    """In use, but for other labels."""
    shadows: dict[str, Rollout] = field(default_factory=dict)
    earlier: list[Rollout] = field(default_factory=list)
    """For an application that cannot run the offer, one release of each other interface."""
    held: list[Rollout] = field(default_factory=list)
    retries: list[Rollout] = field(default_factory=list)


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
    order, held = AssignedReleases(), dict[str, Rollout]()
    for rollout in rollouts:
        record = records.get(rollout.digest)
        if rollout.state == Phase.TAKEN_BACK:
            _recall(order, rollout, labels, record)
            continue
        fits = rollout.fits(labels)
        if not fits and record is not None and record.state in PRESENT:
            order.unfit.append(rollout)
        if fits and record is not None and rollout.job not in order.offers:
            _retry(order, rollout, record)
        if rollout.is_retired or (record is not None and record.is_against):
            continue
        has_used = record is not None and (
            record.is_good or record.state in (Standing.IN_USE, Standing.DAMAGED)
        )
        is_reached = fits and (has_used or rollout.reaches(node))
        if is_reached:
            _offer(order, rollout, records, is_admitted=has_used or rollout.digest in admitted)
        elif (
            fits
            and rollout.shadow_frame
            and record
            and record.state not in (*GONE, Standing.NO_SHADOW)
        ):
            order.shadows.setdefault(rollout.job, rollout)  # It keeps the files for its stage.
        elif has_used and rollout.state != Phase.SHADOW:
            held.setdefault(rollout.job, rollout)
    for job, rollout in held.items():  # Its labels have changed, and nothing else fits.
        order.offers.setdefault(job, rollout)
    return order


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
    )
    if alternatives != Alternatives():
        more = (*more, pack(alternatives))
    return (*frames, *more)[:RELEASES_MAX]


def with_publishers(frames: tuple[bytes, ...], publishers: bytes) -> tuple[bytes, ...]:
    """Add the list of publishers to an order's frames, if there is one and the order has room."""
    return (*frames, publishers)[:RELEASES_MAX] if publishers else frames
