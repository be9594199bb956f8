"""Which vehicles have not confirmed a release's rollback.

Agents acknowledge no order, and a depot that holds one has not passed it on to a parked vehicle.
So only a vehicle's own heartbeat confirms: it names the release as rolled back, or not at all.
"""

from datetime import timedelta

from sqlalchemy import select
from sqlalchemy.orm import Session as Transaction

from hetertrain_cloud.control.db.tables import Node, Release, ReleaseVerdict
from hetertrain_cloud.control.releases import verdicts
from hetertrain_cloud.control.releases.releases import IS_VEHICLE, rollout_of
from hetertrain_core.releases.standing import GONE, ReasonCode, Standing

SEEN_EARLY, SEEN_LATE = timedelta(minutes=10), timedelta(minutes=1)
"""A vehicle may have been connected so long after its ``seen_at``, or have left so long before."""
_WITHOUT_IT = (*GONE, Standing.REFUSED, Standing.NO_SHADOW)


def unconfirmed_vehicles(transaction: Transaction, release: Release) -> set[str]:
    """Name the active vehicles that may use or install a release although it was rolled back."""
    own = select(ReleaseVerdict.node).where(ReleaseVerdict.release == release.name)
    holders = own.where(
        ReleaseVerdict.state.not_in(_WITHOUT_IT), ~verdicts.has_code(ReasonCode.RECALLED)
    )
    found = set(transaction.scalars(select(Node.name).where(IS_VEHICLE, Node.name.in_(holders))))
    if release.frame is None or release.tally is not None:
        return found
    # These may have taken the offer, and lost their link or their power before they could report.
    was_there = Node.seen_at.between(release.created_at - SEEN_EARLY, release.state_at + SEEN_LATE)
    silent = select(Node.name, Node.labels).where(IS_VEHICLE, was_there, Node.name.not_in(own))
    rollout = rollout_of(release)
    return found | {
        node
        for node, labels in transaction.execute(silent)
        if rollout.fits(labels) and rollout.reaches(node)
    }
