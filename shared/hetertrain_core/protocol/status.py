"""Compares a node's heartbeats, by the same rules in the node, its gateway and the cloud.

Each field of ``NodeState`` declares in its metadata whether it is ``URGENT`` or a ``FIGURE``.
"""

from dataclasses import fields
from operator import attrgetter

from hetertrain_core.protocol.messages import (
    FIGURE,
    SIGNATURE_STATE,
    TRAIN_FAILED,
    URGENT,
    NodeState,
)

MILESTONES_MAX = 8
"""A queue keeps at most this many heartbeats of one vehicle."""
FIGURES = tuple(each.name for each in fields(NodeState) if FIGURE.keys() <= each.metadata.keys())
"""The fields that a last will would set back to the start of its connection."""
_URGENT = attrgetter(*(f.name for f in fields(NodeState) if URGENT.keys() <= f.metadata.keys()))
_NO_NUMBERS = str.maketrans("", "", "0123456789.,-")


def gist(state: NodeState) -> object:
    """Return a value that changes when a heartbeat has news that should be sent at once.

    It covers the urgent fields and the progress of releases. Numbers in texts are ignored, because
    the values of signals change all the time.
    """
    return (
        [v.translate(_NO_NUMBERS) if isinstance(v, str) else v for v in _URGENT(state)],
        [
            (r.release, r.state, r.is_good, r.reports.bit_length(), r.why.translate(_NO_NUMBERS))
            for r in state.releases
            if r.state != SIGNATURE_STATE
        ],
    )


def milestone(state: NodeState) -> object:
    """Return a value that is equal for two heartbeats if the later one can replace the earlier.

    Later heartbeats may lack a verdict, a comparison or the cause of a failure, and a last will is
    as old as its connection. A queue therefore keeps the newest heartbeat of each milestone.
    """
    releases = [(r.release, r.state, r.is_good, len(r.recent)) for r in state.releases]
    skips = bool(state.skip_cause), bool(state.skipped_data)
    return state.is_online, state.doing == TRAIN_FAILED, skips, releases
