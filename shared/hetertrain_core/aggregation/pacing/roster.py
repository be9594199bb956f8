"""Who belongs to a fleet, online or not, and how they voted last."""

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from math import inf

from hetertrain_core.learning import algorithm
from hetertrain_core.learning.recipe import RECIPE, Schedule
from hetertrain_core.protocol.messages import GATEWAY_ROLE, Need, NodeState

QUORUM_MAX = 3
"""No single node decides the median or the majority of this many."""
PARKED_SECONDS = 3600.0
"""A vehicle that was seen since may be online, and at work on another job."""


def is_parked(unseen_seconds: float, rules: Schedule = RECIPE.schedule) -> bool:
    """Tell whether an aggregator that starts should expect a vehicle, which was last online that
    long ago: within the last week, but not lately.
    """
    return PARKED_SECONDS <= unseen_seconds <= rules.fleet_seconds


def quorum_of(fleet: int) -> int:
    """Return the fewest nodes that speak for a ``fleet``: half of it, up to ``QUORUM_MAX``."""
    return min((fleet + 1) // 2, QUORUM_MAX)


@dataclass(frozen=True, slots=True)
class Votes:
    """How many nodes can train, how many of them still improve, and how many want short turns."""

    able: int = 0
    learning: int = 0
    """These have reasons of their own: much new data, or a falling loss."""
    short: int = 0
    deferring: int = 0
    """These learn until the cloud finds that the job has settled."""

    @classmethod
    def of(cls, state: NodeState) -> Votes:
        """Read a heartbeat. A node that cannot tell counts as learning."""
        if state.role == GATEWAY_ROLE and state.votes is not None:
            deferring = min(*state.votes, state.deferring)
            return cls(state.votes[0], min(state.votes) - deferring, deferring=deferring)
        if not state.takes_turns:
            return cls(state.active, state.active)
        is_able = state.need not in (Need.NOTHING, Need.REPAIR)
        wants_short = is_able and state.wants_short_turns
        defers = is_able and state.deferring > 0
        learns = state.need == Need.LEARNING and not defers
        return cls(int(is_able), int(learns), int(wants_short), int(defers))

    def is_plateau(self, *, is_settled: bool, quorum: int = 1) -> bool:
        """Tell whether most nodes have stopped learning, given the cloud's verdict. That verdict
        stands if fewer than a ``quorum`` have voted.
        """
        learning = self.learning + (0 if is_settled else self.deferring)
        return algorithm.is_plateau(learning, self.able) if self.able >= quorum else is_settled

    def replaced(self, old: Votes, new: Votes) -> Votes:
        """Return the sum with one of its terms exchanged."""
        return Votes(
            self.able - old.able + new.able,
            self.learning - old.learning + new.learning,
            self.short - old.short + new.short,
            self.deferring - old.deferring + new.deferring,
        )


@dataclass(slots=True)
class Member:
    """A node of the fleet, online or not."""

    seen_at: float
    worked_at: float = -inf
    votes: Votes = field(default_factory=Votes)
    is_direct: bool = False
    """It has been connected here, and is not only known through a gateway."""
    relayed_at: float = -inf
    """When a gateway last relayed such a node's work, which brings the others' turns forward."""
    is_outdated: bool = False
    """It has had no turn since a rollback or new parameters. A node that judges by its own
    loss needs that turn to change its vote."""
    admitted_at: float = -inf
    """When it last got one of a large fleet's turns. A node that abandons each one would otherwise
    stay first in line, and take them all."""
    ahead_until: float = -inf
    """When its updates since that turn would have been due, at one for each interval of turns."""
    cells: tuple[tuple[str, float], ...] = ()
    """The gateways that have lately relayed its work, each with the last time."""

    def note_cells(self, gateways: Collection[str], at: float, seconds: float) -> None:
        """Note the gateways of its newest work, and forget those that it left ``seconds`` ago."""
        kept = {gateway: last for gateway, last in self.cells if last > at - seconds}
        self.cells = tuple((kept | dict.fromkeys(gateways, at)).items())


@dataclass(slots=True)
class Roster:
    """The members of one aggregator's fleet."""

    members: dict[str, Member] = field(default_factory=dict)
    votes: Votes = field(default_factory=Votes)
    """The sum of the members' votes."""
    former_size: int = 0
    """The size before a restart. The history names only a large fleet's latest contributors, and
    those that are online would pass for a majority of them."""
    former_until: float = -inf
    """By then, all that still belong to the fleet have been heard again."""
    pruned_at: float = -inf

    @property
    def size(self) -> int:
        """How many nodes belong to the fleet."""
        return max(len(self.members), self.former_size)

    def share_of(self, gateway: str, cells: Mapping[str, Collection[str]]) -> float:
        """Return the share of the fleet that works through a gateway; ``cells`` has each gateway's
        nodes in the open version. A roaming node is divided among its cells.
        """
        homes = {node: {each for each, _ in member.cells} for node, member in self.members.items()}
        for each, nodes in cells.items():
            for node in nodes:
                homes.setdefault(node, set()).add(each)
        own = sum(1 / len(each) for each in homes.values() if gateway in each)
        return own / max(self.size, len(homes), 1)

    def drop(self, node: str) -> None:
        """Forget a node, if it is a member."""
        if (member := self.members.pop(node, None)) is not None:
            self.votes = self.votes.replaced(member.votes, Votes())

    def leave_out(self, nodes: Collection[str]) -> None:
        """Forget these members, and the same share of those whose names a restart has lost."""
        self.former_size -= self.former_size * len(nodes) // max(1, len(self.members))
        for node in nodes:
            self.drop(node)

    def prune(self, now: float, seconds: float, *, hears_all: bool) -> None:
        """Forget the members that were not heard for ``seconds``.

        A node behind a gateway is heard only when it has a turn. Unless the aggregator
        ``hears_all``, the time since the last call does not count against any member.
        """
        excused = 0.0 if hears_all else min(now - self.pruned_at, seconds)
        self.pruned_at = now
        self.former_until = min(self.former_until + excused, now + seconds)
        if now > self.former_until:
            self.former_size = 0
        for node, member in list(self.members.items()):
            member.seen_at = min(member.seen_at + excused, now)
            if now > member.seen_at + seconds:
                self.drop(node)
