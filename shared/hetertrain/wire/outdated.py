"""Recognises nodes of release 9092b99, which cannot train with any later one.

Their frames carry protocol number 1, as ours do, so only the topic of their heartbeats tells them
apart. An aggregator that did not listen there would leave them waiting without a word.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from hetertrain.core.frames import FIRST_PROTOCOL, pack, unpack
from hetertrain.core.messages import NodeState, TierConfirmed
from hetertrain.errors import FrameError, ProtocolError
from hetertrain.wire import topics

REPEAT_SECONDS = 300.0
"""Often enough to keep an alert up, which looks back ten minutes."""
NODES_MAX = 1000
"""Reported in that time."""
OUTDATED = ProtocolError(FIRST_PROTOCOL, is_newer=False)
NOTICE = pack(TierConfirmed(tier="upgrade this node: its aggregator speaks a newer protocol"))
"""Such a node has no message for this, but it logs the name of an unknown tier."""


@dataclass(slots=True)
class OutdatedNodes:
    """The nodes that were reported lately."""

    _reported: set[str] = field(default_factory=set)
    _repeat_at: float = 0.0

    def hear(self, job: str, topic: str, frame: bytes, now: float) -> str:
        """Take a frame of ``topics.first_state``; return the node of ``job`` to report, or ""."""
        if now >= self._repeat_at:
            self._reported, self._repeat_at = set(), now + REPEAT_SECONDS
        try:
            state = unpack(frame)
        except FrameError:
            return ""  # That release's doctor sends empty messages here.
        if not isinstance(state, NodeState) or topic != topics.first_state(state.node):
            return ""
        is_news = state.node not in self._reported and len(self._reported) < NODES_MAX
        if not (is_news and state.is_online and state.job == job):
            return ""
        self._reported.add(state.node)
        return state.node
