"""How a connection learns which broker to try. ``identity.broker_search`` has a node's search."""

from dataclasses import dataclass
from typing import Protocol

from hetertrain_core.base.errors import LinkError
from hetertrain_core.transport.endpoint import Endpoint


@dataclass(frozen=True, slots=True)
class ConnectFailure:
    """An attempt to connect that has failed."""

    endpoint: Endpoint
    error: LinkError | None
    return_seconds: float
    """Over which time the fleet reconnects. It grows with the fleet's size."""


@dataclass(frozen=True, slots=True)
class Searched:
    """What a search has done after a failure."""

    num_bytes: int
    """What it has cost on the link."""
    has_news: bool
    """There is a new broker, which is to be tried at once."""
    do_all_refuse: bool
    """Only then may the connection pause for hours."""


class Search(Protocol):
    """The connection's thread calls it, and waits for it."""

    def choose(self) -> Endpoint:
        """Return the broker for the next attempt."""

    def connected(self, endpoint: Endpoint) -> None:
        """Note that a session stands there."""

    def must_leave(self, endpoint: Endpoint) -> bool:
        """Tell whether to end the session there. It is called often, so it must be cheap."""

    def failed(self, failure: ConnectFailure) -> Searched:
        """Note a failure, and look for another broker if that is due."""
