"""Gives the fleet's second moment and class shares to the nodes that train and hold older ones."""

from collections.abc import Callable
from dataclasses import dataclass, field
from math import inf

from hetertrain_core.aggregation.moment_share import is_outdated
from hetertrain_core.protocol import topics
from hetertrain_core.protocol.frames import pack
from hetertrain_core.protocol.messages import FleetClasses, FleetMoments, Mode, NodeState
from hetertrain_core.protocol.model import Model
from hetertrain_core.protocol.transfer import FRAME_BYTES_MAX

REPEAT_SECONDS = 60.0
"""A node whose heartbeat still names an older one after this time gets the message again."""


@dataclass(slots=True)
class PooledServer[P: (FleetMoments, FleetClasses)]:
    """One cell's copy of ``FleetMoments``, or of ``FleetClasses``."""

    publish: Callable[[str, bytes], None]
    sign: Callable[[P], P]
    of_model: Callable[[Model], P | None]
    """Returns the message that comes with a version."""
    held_by: Callable[[NodeState], int | None]
    """Returns the version of the message that a node holds; None: the node wants none."""
    packet_bytes_max: int | None = None
    """The largest packet that the broker takes; None if it does not say."""
    message: P | None = None
    is_in_use: bool = True
    """Whether the job uses the message. A gateway keeps it, in case the job does so again."""
    _frame: bytes = b""
    _told_at: dict[str, float] = field(default_factory=dict)

    def offer(self, message: P | None) -> None:
        """Serve this message from now on, or none."""
        if message != self.message:
            self.message, self._frame, self._told_at = message, b"", {}

    def on_model(self, model: Model) -> None:
        """Serve the message that comes with a version, and none that belongs to earlier terms."""
        if (message := self.of_model(model)) is not None:
            self.offer(message)
        elif self.message is not None and is_outdated(self.message, model):
            self.offer(None)

    def on_heartbeat(self, state: NodeState, now: float) -> None:
        """Keep gateways and nodes that train continuously up to date. A turn seeds only once."""
        if self.message is not None and self.held_by(state) == self.message.version:
            self._told_at.pop(state.node, None)  # It has arrived, but a restart may lose it.
        if state.follows and (state.mode != Mode.TURN or state.votes is not None):
            self.tell(state, now)

    def tell(self, state: NodeState, now: float) -> None:
        """Send the message to a node, unless it has it, or it is on its way."""
        message, held, told_at = self.message, self.held_by(state), self._told_at.get(state.node)
        if message is None or held is None or not self.is_in_use:
            return
        is_on_its_way = told_at is not None and now < told_at + REPEAT_SECONDS
        if is_on_its_way or (state.run_id, held) >= (message.run_id, message.version):
            return
        self._frame, self._told_at[state.node] = self._frame or pack(self.sign(message)), now
        # A broker would end the connection for a larger packet.
        if len(self._frame) + FRAME_BYTES_MAX <= (self.packet_bytes_max or inf):
            self.publish(topics.inbox(state.node), self._frame)

    def forget_signed(self) -> None:
        """Sign the message again when it is next sent."""
        self._frame = b""

    def forget(self, node: str) -> None:
        """Forget a node that is gone, and may have missed what was sent."""
        self._told_at.pop(node, None)
