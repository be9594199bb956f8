"""What the cloud's aggregator and a gateway share: they know their nodes, decide which updates may
enter, and weigh them.
"""

from dataclasses import dataclass, field

from hetertrain_core import codec
from hetertrain_core.aggregation.gate import Gate, Seen, quarantine, reject
from hetertrain_core.aggregation.newest_work import NewestWork
from hetertrain_core.aggregation.norm_budget import NormBudget
from hetertrain_core.aggregation.pacing.fleet_view import FleetView
from hetertrain_core.aggregation.pacing.members import Members
from hetertrain_core.learning.policy import Statistics, SyncPolicy, WeightPolicy
from hetertrain_core.learning.recipe import RECIPE, Recipe
from hetertrain_core.protocol.exclusions import LEFT_OUT
from hetertrain_core.protocol.messages import Content, Reason, Update, UpdateOutcome, Verdict


@dataclass(slots=True, kw_only=True)
class Collector:
    """One aggregator's rules and memory of whom it has heard."""

    gate: Gate
    policy: SyncPolicy
    weights: WeightPolicy
    recipe: Recipe = RECIPE
    statistics: dict[int, Statistics] = field(default_factory=dict)
    """By version, for each version that an update may start from."""
    seen: Seen = field(default_factory=Seen)
    newest_work: NewestWork = field(default_factory=NewestWork)
    members: Members = field(default_factory=Members)
    norm_budget: NormBudget = field(default_factory=NormBudget)
    view: FleetView = field(default_factory=FleetView)
    """The last one that came with an event."""

    def admit(
        self, update: Update, version: int, seen: Seen | None = None
    ) -> codec.Decoded | Verdict:
        """Return the delta of an update that its node sent here and that can be merged now, or the
        verdict that refuses it. ``version`` is the current one, and ``seen`` replaces our own.
        """
        delta = self.gate.examine(update, version, self.statistics, seen or self.seen)
        if isinstance(delta, Verdict):
            return delta
        if update.node in self.view.left_out:
            return quarantine(update, Reason.LEFT_OUT, LEFT_OUT)  # A rejected one would come again.
        if self.view.is_flooded:
            return reject(update, Reason.SHARE, "the node sends updates without having a turn")
        usual = self.statistics[update.base_version]
        newest = self.statistics.get(version, usual)
        return self.norm_budget.refuse(update, delta, usual, newest, self.recipe) or delta

    def note(self, content: Content, verdict: Verdict, base_version: int) -> None:
        """Remember what became of a content of a member, whose newest work is on a version."""
        self.seen.note(verdict)
        self.members.flush(content.node, content.sync)
        if verdict.outcome is UpdateOutcome.MERGED:
            self.members.worked(content.node, base_version)

    def laggards(self, version: int) -> tuple[str, ...]:
        """Return the nodes to ask for what they have: their last work is old."""
        if self.policy.pull_lag is None:
            return ()
        return self.members.laggards(version, self.policy.pull_lag)
