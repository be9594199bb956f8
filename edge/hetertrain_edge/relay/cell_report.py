"""What a gateway tells the control plane of its cell, where that has a broker of its own: there
nobody else hears its nodes.

::

    link down ──connected──> due at once ──told──> waits ──some node changed, and the pause is over,
        ^                        ^                   │       or REPEAT_SECONDS──> due
        └───────── from each ────┴───────────────────┘

Counters alone are no change: in a cell at work they grow with each heartbeat. A report of a large
cell on a slow link is followed by a pause that keeps it to ``LINK_SHARE`` of the link.

Pure: whoever uses it brings the time, and publishes.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace

from hetertrain.core.frames import header_bytes, pack
from hetertrain.core.messages import NodeState
from hetertrain.core.reasons import Arguments
from hetertrain.core.software import software_of
from hetertrain.identity.certificate_watch import Presented
from hetertrain.wire import topics
from hetertrain.wire.events import Outgoing
from hetertrain.wire.node.uplink import Uplink
from hetertrain.wire.reports import (
    MEMBER_PARTS_MAX,
    MEMBERS_PART_MAX,
    CellMembers,
    Member,
)
from hetertrain.wire.server.downlink import Downlink

CHANGED_SECONDS = 5.0
"""Changes are told so often at most."""
REPEAT_SECONDS = 30.0
"""And all of it at least so often: the control plane keeps it in memory only."""
PART_BYTES_MAX = 60 << 10
HEAD_BYTES = 2048
"""What a part takes at most without its members."""
LINK_SHARE = 0.05
MEMBERS_PER_SECOND = 200
"""What a cell asks of the control plane at most, however fast its link is."""
DOING_CHARACTERS, WAITING_CHARACTERS = 64, 320
"""So much has room for a rule and what holds it up."""
Looks = dict[str, tuple[object, ...]]


class CellReport:
    """Says who is in the cell when that is due; the thread that owns the downlink owns it too."""

    def __init__(self, downlink: Downlink, first_number: int) -> None:
        """Count reports from ``first_number``: not where an earlier life did."""
        self.presented = Presented()
        """The certificate of the cell's broker; the owner keeps it current."""
        self._downlink = downlink
        self._number = first_number
        self._told: Looks | None = None
        """What the nodes did that were told of last; None: nobody was since the link stands."""
        self._told_at = 0.0
        self._pause_seconds = 0.0

    def tick(self, uplink: Uplink, now: float) -> tuple[Outgoing, ...]:
        """Return the report's parts, where one is due."""
        if not uplink.is_connected:
            self._told = None
            return ()
        if self._told is not None and now < self._told_at + self._pause_seconds:
            return ()
        looks: Looks = {
            name: (
                state.tier,
                state.doing,
                state.waiting_for,
                state.active,
                _stands(state),
                state.recording,
            )
            for name, state in self._downlink.nodes.items()
        }
        if not self._is_due(looks, now):
            return ()
        self._told, self._told_at = looks, now
        self._number += 1
        job, cell = self._downlink.job, self._downlink.cell
        members = self._members(now)
        groups = list(parts_of(members))
        if len(groups) > MEMBER_PARTS_MAX:
            # Who is there matters more than what each waits for.
            brief = [
                replace(member, waiting_for="", reasons=None, refused_jobs={}, skip_cause="")
                for member in members
            ]
            groups = list(parts_of(brief))[:MEMBER_PARTS_MAX]
        ends = self.presented.expires_at
        frames = [
            pack(
                CellMembers(
                    job=job,
                    cell=cell,
                    number=self._number,
                    part=part,
                    parts=len(groups),
                    members=members,
                    certificate_ends=0 if ends is None else max(1, int(ends.timestamp())),
                    certificate_error=self.presented.error[:WAITING_CHARACTERS],
                )
            )
            for part, members in enumerate(groups)
        ]
        num_bytes = sum(map(len, frames))
        airtime_seconds = uplink.tier.seconds_for(num_bytes)
        seconds = max(airtime_seconds / LINK_SHARE, len(members) / MEMBERS_PER_SECOND)
        self._pause_seconds = min(REPEAT_SECONDS, max(CHANGED_SECONDS, seconds))
        return tuple(Outgoing(topics.members(job, cell), frame) for frame in frames)

    def _is_due(self, looks: Looks, now: float) -> bool:
        silence = now - self._told_at
        if self._told is None or silence >= REPEAT_SECONDS:
            return True
        return looks != self._told

    def _members(self, now: float) -> list[Member]:
        nodes = self._downlink.nodes
        return [member_of(nodes[n], self._downlink.silence_of(n, now)) for n in sorted(nodes)]


def member_of(state: NodeState, seconds_ago: float) -> Member:
    """Return what is told of a node; long texts are cut."""
    return Member(
        node=state.node,
        tier=state.tier,
        doing=state.doing[:DOING_CHARACTERS],
        waiting_for=state.waiting_for[:WAITING_CHARACTERS],
        active=state.active,
        version=state.version,
        updates=state.updates,
        bytes_up=state.bytes_up,
        bytes_down=state.bytes_down,
        backlog_updates=state.backlog_updates,
        backlog_bytes=state.backlog_bytes,
        recording=state.recording,
        spans=state.spans,
        inventory=state.inventory,
        refused_jobs=state.refused_jobs,
        rate_collapsed_after=state.rate_collapsed_after,
        skipped_batches=state.skipped_batches,
        skip_cause=state.skip_cause[:WAITING_CHARACTERS],
        reasons=state.reasons and {code: _cut(each) for code, each in state.reasons.items()},
        agent=software_of(state),
        releases=tuple(replace(release, metrics={}) for release in state.releases),
        seconds_ago=round(seconds_ago, 1),
    )


def _cut(arguments: Arguments) -> Arguments:
    """Leave room for a rule, and for short values after it."""
    return tuple(
        each and each[: DOING_CHARACTERS if index else WAITING_CHARACTERS]
        for index, each in enumerate(arguments)
    )


def _stands(state: NodeState) -> tuple[tuple[object, ...], ...]:
    """Return how the node's releases stand, without what grows with each report."""
    return tuple((each.release, each.state, each.is_good) for each in state.releases)


def parts_of(members: Sequence[Member]) -> Iterator[tuple[Member, ...]]:
    """Cut a cell into messages of at most ``PART_BYTES_MAX``; an empty cell is one, too."""
    part: list[Member] = []
    num_bytes = 0
    for member in members:
        size = len(header_bytes(member))
        if part and (
            HEAD_BYTES + num_bytes + size > PART_BYTES_MAX or len(part) == MEMBERS_PART_MAX
        ):
            yield tuple(part)
            part, num_bytes = [], 0
        part.append(member)
        num_bytes += size
    yield tuple(part)
