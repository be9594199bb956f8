"""A training loop of the user's own as a node of the fleet.

It may import ``_sandbox`` and the layers below.
"""

from hetertrain._join.session import Checkpoint, Session, join

__all__ = ["Checkpoint", "Session", "join"]
