"""What the two ends of a conversation tell their drivers beside the messages that came: frames to
publish, and what could not be used.
"""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Outgoing:
    """One frame to publish."""

    topic: str
    frame: bytes
    retain: bool = False
    token: int | None = None
    """Where set, the driver reports when the broker has taken the frame."""


@dataclass(frozen=True, slots=True)
class FrameRefused:
    """A frame that could not be used."""

    reason: str
    """``frame_`` and a ``FrameError``'s."""
    detail: str
    node: str = ""
    """On whose topic it came; empty: not known, or not a node's."""


@dataclass(frozen=True, slots=True)
class TransferDeferred:
    """There is no room for what a node announces: it keeps it, and asks again."""

    node: str
    size_bytes: int


@dataclass(frozen=True, slots=True)
class LinkReady[E]:
    """What to send, what happened, and when to call ``tick``."""

    send: tuple[Outgoing, ...]
    events: tuple[E, ...]
    wake_at: float
    resubscribes: bool = False
    """``subscriptions`` have changed: tell the connection before it is given anything to send."""
