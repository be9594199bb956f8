"""The part of a large fleet that evaluates a round.

A hash of its name gives each node a *place* on a ring, and a sample is an arc of that ring. An arc
is a random sample whatever the names mean, and it covers nodes that only a gateway knows.
"""

import hashlib
from dataclasses import dataclass
from functools import lru_cache

PLACES = 1 << 32


@lru_cache(maxsize=1 << 17)
def place_of(node: str) -> int:
    """Return a node's place: the BLAKE2b-32 of its name, as a little-endian number."""
    return int.from_bytes(hashlib.blake2b(node.encode(), digest_size=4).digest(), "little")


def distance(start: int, place: int) -> int:
    """Return how far a place lies after ``start`` on the ring."""
    return (place - start) % PLACES


@dataclass(frozen=True, slots=True, kw_only=True)
class Sample:
    """The nodes whose results make one round's fleet metrics. It names none of them."""

    start: int
    width: int
    """The nodes on this many places from ``start`` are asked."""
    counted_width: int
    """The width when the round was completed. Nodes that join later narrow only ``width``, so that
    a complete round loses no results."""
    fleet: int
    """From how many nodes it is drawn. Behind gateways, this is an estimate."""

    def asks(self, node: str) -> bool:
        """Tell whether a node is expected to answer."""
        return distance(self.start, place_of(node)) < self.width

    def counts(self, node: str) -> bool:
        """Tell whether a node's result is part of the fleet metrics."""
        return distance(self.start, place_of(node)) < self.counted_width
