"""The uplink of a vehicle in a private job: it lets out only what is listed here."""

from typing import Any

from hetertrain_core.base.errors import FrameError
from hetertrain_core.learning.policy import RETURN_SECONDS_MAX, RETURNS_PER_SECOND
from hetertrain_core.link.uplink.uplink import Uplink
from hetertrain_core.protocol.exchanges.reports import LogLines
from hetertrain_core.protocol.frames import Message, carries, pack
from hetertrain_core.protocol.link_events import Outgoing
from hetertrain_core.protocol.messages import Assignment, Begin, Chunk, Missing, NodeState
from hetertrain_core.protocol.private import Call, PrivateModel, PrivateState

DISCLOSED = (
    *("node", "job", "cell", "tier", "role", "agent", "is_online", "heartbeat_seconds"),
    *("proposed_tier", "bytes_up", "bytes_down", "version", "model", "run_id", "follows"),
    *("active", "need", "doing", "waiting_for", "failure", "updates"),
    *("backlog_updates", "backlog_bytes", "refused_jobs", "releases", "call", "ready", "busy"),
    *("epsilon_spent", "epsilon_left", "reasons", "refusals", "cell_inbox"),
)
"""The fields of the heartbeat. All others keep their defaults."""
FAREWELLS = {"link_closed": "its rules or budgets, another cell or another job"}
"""Instead of the reason, which may quote a signal."""


def disclosed(state: NodeState) -> PrivateState:
    """Return what may leave of a heartbeat."""
    return PrivateState(**{name: getattr(state, name) for name in DISCLOSED})


class PrivateUplink(Uplink):
    """Its ``state`` is a ``PrivateState``, and it has no log to share."""

    __slots__ = ()

    def farewell(self, doing: str, waiting_for: str) -> Outgoing:
        """The last heartbeat before a silence."""
        del waiting_for
        text = FAREWELLS.get(doing, "the node, which is not connected")
        said: dict[str, Any] = {
            "is_online": False,
            "doing": doing,
            "waiting_for": text,
            "active": 0,
            "reasons": {},
        }
        state = PrivateState(**{name: getattr(self.state, name) for name in DISCLOSED} | said)
        return Outgoing(self._state_topic, pack(state), retain=True)

    def _publish(
        self, topic: str, message: Message, *, retain: bool = False, token: int | None = None
    ) -> None:
        if isinstance(message, NodeState):
            message = disclosed(message)
        elif isinstance(message, LogLines):
            message = LogLines(node=message.node, number=message.number, is_shared=False)
        elif not isinstance(message, Begin | Chunk | Missing):
            return
        super()._publish(topic, message, retain=retain, token=token)

    def _handle_notice(self, message: Message, now: float) -> None:
        """Ignore synchronisations, pulls, invitations and evaluations, which are of plain jobs."""
        if isinstance(message, Call | Assignment):
            super()._handle_notice(message, now)
        if isinstance(message, Call):
            self.return_seconds = min(message.online / RETURNS_PER_SECOND, RETURN_SECONDS_MAX)

    def _note_return(self) -> None:
        """Leave it to calls: a version counts no nodes."""

    def _handle_model(self, content: memoryview) -> None:
        if not carries(content, PrivateModel):
            raise FrameError("content", "a version of a plain job")
        super()._handle_model(content)
