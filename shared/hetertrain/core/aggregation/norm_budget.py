"""How much one node may move one version.

A node's mass counts once in a cut while its deltas add up, so without a bound on their sum a flood
of updates would move the model by their number. The cut cannot mend that: its sums are of all nodes
by then, and a flood looks like a day's work that a gateway collected without its cloud. So the gate
that a node speaks to holds it to a sum of norms between two cuts.

A node's updates that are within the bound together pass in any order. Beyond it the first ones do,
and the others return to their node.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from hetertrain import codec
from hetertrain.core.aggregation.gate import reject
from hetertrain.core.messages import Reason, Update, Verdict
from hetertrain.core.policy import Statistics

SHARE_UPDATES = 4
"""Between two cuts a node may add this many times what one update may. An honest node needs no
more: it sends about once a period, and cuts are at most two periods apart, a sync's three.
"""


@dataclass(slots=True)
class NormBudget:
    """What each node has added since the last cut."""

    added: dict[str, float] = field(default_factory=dict)
    """In updates at the limit."""

    def refuse(
        self, update: Update, delta: codec.Decoded, usual: Statistics, newest: Statistics
    ) -> Verdict | None:
        """Return the verdict on an update that is too much; None: it counts now.

        ``usual`` are the statistics of its base version. Where nothing was usual yet, it is not
        scaled down, and is measured by the ``newest`` version's.
        """
        limit = (usual if usual.norm_median else newest).norm_limit
        counts = min(delta.norm(), usual.norm_limit) / limit
        total = self.added.get(update.node, 0.0) + counts
        if total > SHARE_UPDATES:
            detail = f"as much as {total:.2g} of the largest updates since the last version"
            return reject(update, Reason.SHARE, detail, measured=total, limit=SHARE_UPDATES)
        self.added[update.node] = total
        return None

    def renew(self) -> None:
        """Start counting again, after a cut."""
        self.added.clear()
