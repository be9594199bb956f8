"""How much one node may move one version.

A node's mass counts once in a cut while its deltas add up, so without a bound on their sum a flood
of updates would move the model by their number. The cut cannot mend that: its sums are of all nodes
by then, and a flood looks like a day's work that a gateway collected without its cloud. So the gate
that a node speaks to holds it to a sum of norms between two cuts.

A node's updates that are within the bound together pass in any order. Beyond it the first ones do,
and the others return to their node.
"""

from dataclasses import dataclass, field

from hetertrain_core import codec
from hetertrain_core.aggregation.gate import reject
from hetertrain_core.learning.algorithm import norm_limit
from hetertrain_core.learning.policy import EXAMPLES_CAP_FIRST, Statistics
from hetertrain_core.learning.recipe import RECIPE, Recipe
from hetertrain_core.protocol.messages import Reason, Update, Verdict


@dataclass(slots=True)
class NormBudget:
    """What each node has added since the last cut."""

    added: dict[str, float] = field(default_factory=dict)
    """By node, the sum of its norms, as a multiple of one update's norm limit."""

    def refuse(
        self,
        update: Update,
        delta: codec.Decoded,
        usual: Statistics,
        newest: Statistics,
        recipe: Recipe = RECIPE,
    ) -> Verdict | None:
        """Return the verdict on an update that is too much; None: it counts now.

        ``usual`` are the statistics of its base version. Those of a run's first version limit
        almost nothing, and any node can name that version. Such an update is therefore measured by
        the ``newest`` version's threshold, to which the cut shortens it, and its cap on examples.
        """
        rules = recipe.weighing
        limit = norm_limit(usual.norm_median or newest.norm_median, rules)
        excess = 1.0
        if usual.examples_cap == EXAMPLES_CAP_FIRST and not recipe.old_bounds:
            limit = min(limit, norm_limit(newest.norm_median, rules))
            excess = max(min(update.examples, usual.examples_cap) / newest.examples_cap, 1.0)
        counts = min(delta.norm() / limit, 1.0) * excess
        total = self.added.get(update.node, 0.0) + counts
        if total > rules.share_updates:
            detail = f"as much as {total:.2g} of the largest updates since the last version"
            return reject(update, Reason.SHARE, detail, measured=total, limit=rules.share_updates)
        self.added[update.node] = total
        return None

    def renew(self) -> None:
        """Start counting again, after a cut."""
        self.added.clear()
