"""Tells new work from a repeat when a node uses a sequence number for the second time.

A node that was reflashed, cloned or restored counts from where its image was taken. But it trains
on today's versions, whereas a repeated update keeps its base version. Work is therefore ordered by
run, base version and number. Whatever follows all of a node's merged work in that order cannot have
been merged, whichever route it takes and whatever its number is.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from hetertrain_core.aggregation.gate import Seen
from hetertrain_core.aggregation.update import Contribution
from hetertrain_core.protocol.messages import Update, UpdateOutcome, Verdict

STATE_COPIED = "state_copied"
"""The name of such a node's entry in the job's history, of its event, and of the alert."""


class Work(NamedTuple):
    """The identity of an update, or of a gateway's batch with its newest base version."""

    node: str
    run_id: str
    base_version: int
    seq: int

    @classmethod
    def of(cls, update: Update | Contribution, run_id: str) -> Work:
        """Return the identity of an update in a run."""
        return cls(update.node, run_id, update.base_version, update.seq)

    def notice(self, outcome: UpdateOutcome) -> Verdict:
        """Return the entry for the job's history when this work has revealed copied state."""
        fate = (
            "was merged"
            if outcome is UpdateOutcome.MERGED
            else "was dropped, as a copy may have sent it"
        )
        return Verdict(
            node=self.node,
            seq=self.seq,
            outcome=outcome,
            reason=STATE_COPIED,
            detail=f"it has used a sequence number again; the work {fate}",
            base_version=self.base_version,
        )


@dataclass(slots=True)
class NewestWork:
    """The upper bound of each node's merged work."""

    _by_node: dict[str, Work] = field(default_factory=dict)

    def precedes(self, work: Work) -> bool:
        """Tell whether the node has merged work, and all of that is older than ``work``."""
        return self._by_node.get(work.node, work) < work

    def goes_back(self, work: Work) -> bool:
        """Tell whether newer work has no higher number than the node's last."""
        return self.precedes(work) and work.seq <= self._by_node[work.node].seq

    def add(self, work: Work) -> None:
        """Note merged work."""
        self._by_node[work.node] = max(self._by_node.get(work.node, work), work)

    def to_plain(self) -> dict[str, dict[str, tuple[int, int]]]:
        """Return the base version and the number, by run and node."""
        plain: dict[str, dict[str, tuple[int, int]]] = {}
        for work in self._by_node.values():
            plain.setdefault(work.run_id, {})[work.node] = work.base_version, work.seq
        return plain

    @classmethod
    def from_plain(cls, plain: Mapping[str, Mapping[str, Sequence[int]]]) -> NewestWork:
        """Rebuild from ``to_plain``."""
        return cls({n: Work(n, run, *each) for run in plain for n, each in plain[run].items()})

    @classmethod
    def up_to(cls, run_id: str, version: int, seen: Seen) -> NewestWork:
        """Return safe bounds for a checkpoint that was stored without them."""
        return cls({node: Work(node, run_id, version, seen.newest(node)) for node in seen.above})
