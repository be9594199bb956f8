"""Chooses which trips to delete so that the remaining ones cover their whole span of time evenly.

It uses no clock and no disk, so a simulation can apply the same choice as a vehicle.
"""

import math
from collections.abc import Sequence

RECENT_SHARE = 0.25
"""This share of the trips, the newest, is not thinned, because they show a drift first. It is a
share of their number: a share of the bytes would favour long trips."""


def trips_to_thin(trips: Sequence[tuple[float, int]], bytes_max: float) -> list[int]:
    """Choose the trips to delete so that the others fit into ``bytes_max``.

    Each step deletes the older trip whose two neighbours are closest in time. Its size plays no
    part in that, so that neither short nor long trips are preferred. The oldest trip is deleted
    only when it and the newest are the last two.

    Args:
        trips: each trip's time, in any unit and order, and its size in bytes.
        bytes_max: the space for all of them.

    Returns:
        Indices into ``trips``, in the order of their deletion. It is empty if all trips fit.
    """
    excess = sum(size for _, size in trips) - bytes_max
    kept = sorted(range(len(trips)), key=lambda index: trips[index][0])

    def gap_without(place: int) -> float:
        return trips[kept[place + 1]][0] - trips[kept[place - 1]][0]

    deleted = []
    while excess > 0 and kept:
        num_recent = math.ceil(RECENT_SHARE * len(kept))
        place = min(range(1, len(kept) - num_recent), key=gap_without, default=0)
        deleted.append(kept.pop(place))
        excess -= trips[deleted[-1]][1]
    return deleted
