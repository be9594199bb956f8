"""A training loop of the user's own as a node of the fleet."""

from hetertrain._join.session import Checkpoint, Session, join

__all__ = ["Checkpoint", "Session", "join"]
