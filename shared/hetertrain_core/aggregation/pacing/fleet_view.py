"""What a cell's schedule tells the machine that merges or collects the cell's updates."""

from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass


@dataclass(frozen=True, slots=True, kw_only=True)
class FleetView:
    """How the fleet stands when an event arrives; ``Turns.view`` makes one for each event.

    A replay has the default view, which refuses no update: the journal has only merged ones.
    """

    size: int = 0
    """How many nodes the job expects, including parked ones."""
    is_apart: bool = False
    """Most of the fleet is away, and all work comes in turns."""
    is_large: bool = False
    """The fleet could take more turns than the job can use."""
    left_out: frozenset[str] = frozenset()
    """Nodes whose updates are refused."""
    is_flooded: bool = False
    """The event's sender is far ahead of its turns."""
    share_of: Callable[[str, Mapping[str, Collection[str]]], float] = lambda *_: 1.0
    """Returns a cell's share of the fleet's nodes, as ``Roster.share_of`` does."""
