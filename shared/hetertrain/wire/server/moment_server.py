"""Gives the fleet's second moment to the nodes that train and hold an older one."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from math import inf

from hetertrain.core.aggregation.update import Model
from hetertrain.core.frames import pack
from hetertrain.core.messages import FleetMoments, Mode, NodeState
from hetertrain.core.node.moment_share import is_outdated
from hetertrain.wire import topics
from hetertrain.wire.transfer import FRAME_BYTES_MAX

REPEAT_SECONDS = 60.0
"""A node whose heartbeat still names an older one after this time gets the message again."""


@dataclass(slots=True)
class MomentServer:
    """One cell's copy of the fleet's second moment."""

    publish: Callable[[str, bytes], None]
    sign: Callable[[FleetMoments], FleetMoments]
    packet_bytes_max: int | None = None
    """The largest packet that the broker takes; None if it does not say."""
    moments: FleetMoments | None = None
    _frame: bytes = b""
    _told_at: dict[str, float] = field(default_factory=dict)

    def offer(self, moments: FleetMoments | None) -> None:
        """Serve these moments from now on, or none."""
        if moments != self.moments:
            self.moments, self._frame, self._told_at = moments, b"", {}

    def on_model(self, model: Model) -> None:
        """Serve the moments that come with a version, and none that belong to earlier terms."""
        if model.moments is not None:
            self.offer(model.moments)
        elif self.moments is not None and is_outdated(self.moments, model):
            self.offer(None)

    def on_heartbeat(self, state: NodeState, now: float) -> None:
        """Keep gateways and nodes that train continuously up to date. A turn seeds only once."""
        if self.moments is not None and state.moments == self.moments.version:
            self._told_at.pop(state.node, None)  # They have arrived, but a restart may lose them.
        if state.follows and (state.mode != Mode.TURN or state.peer.schedules_cell):
            self.tell(state, now)

    def tell(self, state: NodeState, now: float) -> None:
        """Send the moments to a node, unless it has them, or they are on their way."""
        moments, told_at = self.moments, self._told_at.get(state.node)
        if moments is None or not state.peer.takes_moments:
            return
        is_on_its_way = told_at is not None and now < told_at + REPEAT_SECONDS
        if is_on_its_way or (state.run_id, state.moments or 0) >= (moments.run_id, moments.version):
            return
        self._frame, self._told_at[state.node] = self._frame or pack(self.sign(moments)), now
        # A broker would end the connection for a larger packet.
        if len(self._frame) + FRAME_BYTES_MAX <= (self.packet_bytes_max or inf):
            self.publish(topics.inbox(state.node), self._frame)

    def forget_signed(self) -> None:
        """Sign the moments again when they are next sent."""
        self._frame = b""

    def forget(self, node: str) -> None:
        """Forget a node that is gone, and may have missed what was sent."""
        self._told_at.pop(node, None)
