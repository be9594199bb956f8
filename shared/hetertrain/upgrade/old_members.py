"""Writes and reads the report of gateways up to 0.7.0, which has a third of a heartbeat's fields.

A newer gateway sends it only to a cloud that does not acknowledge ``CellStatus``.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import fields, replace
from itertools import starmap

from hetertrain.core.frames import header_bytes
from hetertrain.core.messages import NodeState
from hetertrain.core.software import software_of
from hetertrain.wire.cell_status import HEAD_BYTES, PART_BYTES_MAX, CellStatus
from hetertrain.wire.reports import MEMBER_PARTS_MAX, MEMBERS_PART_MAX, CellMembers, Member

RELAYED = tuple(each.name for each in fields(Member) if each.name != "seconds_ago")
"""The fields of a heartbeat that the report has."""


def member_of(state: NodeState, seconds_ago: float = 0.0) -> Member:
    """Return the part of a heartbeat that the report has."""
    return Member(
        **{name: getattr(state, name) for name in RELAYED}
        | {"doing": state.doing[:64], "agent": software_of(state)}
        | {"releases": tuple(replace(each, metrics={}) for each in state.releases)},
        seconds_ago=round(seconds_ago, 1),
    )


def state_of(report: CellMembers, member: Member) -> NodeState:
    """Return a member's heartbeat. Fields outside ``RELAYED`` have defaults, and mean nothing."""
    said = {name: getattr(member, name) for name in RELAYED}
    return NodeState(job=report.job, cell=report.cell, role="vehicle", is_online=True, **said)


def parts_of(head: CellStatus, heard: Iterable[tuple[NodeState, float]]) -> list[CellMembers]:
    """Return a report of heartbeats with their ages in seconds, as far as 64 parts hold them."""
    groups: list[list[Member]] = [[]]
    num_bytes = 0
    for member in starmap(member_of, heard):
        size = len(header_bytes(member))
        if HEAD_BYTES + num_bytes + size > PART_BYTES_MAX or len(groups[-1]) == MEMBERS_PART_MAX:
            if len(groups) == MEMBER_PARTS_MAX:
                break
            groups.append([])
            num_bytes = 0
        groups[-1].append(member)
        num_bytes += size
    names = "job", "cell", "number", "certificate_ends", "certificate_error"
    same = {name: getattr(head, name) for name in names}
    return [
        CellMembers(**same, part=part, parts=len(groups), members=tuple(group))
        for part, group in enumerate(groups)
    ]
