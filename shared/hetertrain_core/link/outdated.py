"""Refuses nodes whose software is too old, and tells them so.

Such a node gets no model, turn or verdict. It therefore keeps its queued update, and delivers it
after its upgrade.
"""

from dataclasses import dataclass, field
from math import inf

from hetertrain_core.protocol import topics
from hetertrain_core.protocol.frames import pack
from hetertrain_core.protocol.link_events import Outgoing
from hetertrain_core.protocol.messages import NodeState, TierConfirmed
from hetertrain_core.protocol.software import OLDEST_SUPPORTED, OUTDATED

REPEAT_SECONDS = 60.0
NOTICE = TierConfirmed(
    tier=f"upgrade-this-node.its-cloud-needs-hetertrain-{OLDEST_SUPPORTED}-or-later"
)
"""No outdated release has a message for this, but each logs the name of an unknown tier."""


@dataclass(slots=True)
class OutdatedNodes:
    """The outdated nodes that are online."""

    _told_at: dict[str, float] = field(default_factory=dict)

    def __contains__(self, node: str) -> bool:
        return node in self._told_at

    def on_heartbeat(self, state: NodeState, now: float) -> Outgoing | None:
        """Take any node's heartbeat, and return the notice to send it, if one is due."""
        if not (state.is_online and state.agent in OUTDATED):
            self._told_at.pop(state.node, None)
        elif now >= self._told_at.get(state.node, -inf) + REPEAT_SECONDS:
            self._told_at[state.node] = now
            return Outgoing(topics.inbox(state.node), pack(NOTICE))
        return None
