"""Tells a node's software version from its heartbeat.

Releases up to 0.3.0 all report "0.1.0". Nodes of 0.1.0 use another topic (``wire.outdated``), and
those of 0.3.0 send fields that 0.2.0 lacks.
"""

from __future__ import annotations

import re

import msgpack

from hetertrain.core.frames import HEAD
from hetertrain.core.messages import NodeState

FIRST = "0.1.0"
UNKNOWN, OTHER = "unknown", "other"
"""In place of a version: none was reported; the reported text is no version."""
_VERSION = re.compile(r"[0-9A-Za-z][0-9A-Za-z.+!_/-]{0,63}")


def software_of(state: NodeState, frame: bytes = b"") -> str:
    """Return the version of a node that uses today's topics; empty: it reports none.

    Give the ``frame`` of a last will: a field that is nil there shows only in the frame.
    """
    if state.agent != FIRST:
        return state.agent if not state.agent or _VERSION.fullmatch(state.agent) else OTHER
    return "0.3.0" if state.peer.fetches_candidates or "plan" in _field_names(frame) else "0.2.0"


def _field_names(frame: bytes) -> set[object]:
    header = frame[HEAD.size :]
    return set(msgpack.unpackb(header, use_list=False, strict_map_key=False)) if header else set()
