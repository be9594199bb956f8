"""Who is there: the members of a fleet or cell, how far each has come, and who has flushed for the
running synchronisation.

What is asked for with each heartbeat is counted as it changes: a large fleet's heartbeats and
flushes must not each walk over the fleet.
"""

from dataclasses import dataclass, field

from hetertrain_core.protocol.events import NodeGone
from hetertrain_core.protocol.messages import Flushed, NodeState


@dataclass(slots=True)
class Members:
    """The nodes that speak to one aggregator, with how many active nodes each stands for (a
    gateway: its cell's).
    """

    active: dict[str, int] = field(default_factory=dict)
    num_active: int = 0
    """How many training nodes are there, those behind gateways included."""
    crowd: int = field(default=0, kw_only=True)
    """The most nodes that have trained at once since none did."""
    sync: int | None = None
    """The running synchronisation, if any."""
    flushed: set[str] = field(default_factory=set)
    num_flushed: int = 0
    """How many active nodes have flushed."""
    bases: dict[str, int] = field(default_factory=dict)
    """The version that each one's last work started from, or that it was asked for it."""

    def handle(self, event: NodeState | NodeGone | Flushed) -> None:
        """Take what a cell heard of its members."""
        match event:
            case NodeState():
                self._stand_for(event.node, event.active)
            case NodeGone(node):
                self.gone(node)
            case Flushed():
                self.flush(event.node, event.sync)

    def gone(self, node: str) -> None:
        """Forget a node that said goodbye or fell silent."""
        self._stand_for(node, 0)
        self.active.pop(node, None)
        self.bases.pop(node, None)

    def _stand_for(self, node: str, num_active: int) -> None:
        more = num_active - self.active.get(node, 0)
        self.active[node] = num_active
        before, self.num_active = self.num_active, self.num_active + more
        if self.num_active:
            self.crowd = max(self.num_active, self.crowd if before else 0)
        if node in self.flushed:
            self.num_flushed += more

    def worked(self, node: str, base_version: int) -> None:
        """Note an update."""
        if node in self.active:
            self.bases[node] = max(base_version, self.bases.get(node, 0))

    def laggards(self, version: int, lag: int) -> tuple[str, ...]:
        """Return those whose last work is older than ``lag``, each once until it works again."""
        late = sorted(n for n in self.active if version - self.bases.get(n, version) > lag)
        for node in late:
            self.bases[node] = version
        return tuple(late)

    def begin_sync(self, sync: int) -> None:
        """Start to count flushes."""
        self.sync = sync
        self.flushed, self.num_flushed = set(), 0

    def end_sync(self) -> None:
        """Stop counting flushes."""
        self.sync = None
        self.flushed, self.num_flushed = set(), 0

    def flush(self, node: str, sync: int | None) -> None:
        """Note that a node has flushed for ``sync``; one for another synchronisation is ignored."""
        if sync is not None and sync == self.sync and node not in self.flushed:
            self.flushed.add(node)
            self.num_flushed += self.active.get(node, 0)

    def unflushed(self) -> list[str]:
        """Return the members whose flush is awaited, in order."""
        return sorted(n for n, count in self.active.items() if count > 0 and n not in self.flushed)

    def share_flushed(self) -> float:
        """Return the share of active nodes that have flushed; 1 where nobody is there."""
        return self.num_flushed / self.num_active if self.num_active else 1.0
