"""The newest report of each node, so that a node has one voice however often it reports."""

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from math import ceil

from hetertrain_core.learning.batch_norm.evidence import NODES_MIN
from hetertrain_core.learning.recipe import BatchNorm

QUORUM_SHARE = 0.75
"""Reports speak for the fleet once this share of it has sent one. A faulty third of the
fleet is then still a minority."""
PATIENCE_REPORTS, PATIENCE_NODE_REPORTS = 64, 16
"""The missing nodes are no longer awaited after the first number of reports in a row from known
nodes, plus the second for each node that the quorum lacks."""
EARLY_SHARE = 1 / 3
"""Unlike nodes learn little until BatchNorm's statistics are fixed, so this share of the fleet
suffices for that. A faulty sixth is still a minority."""


@dataclass(slots=True)
class Panel[T]:
    """Reports do not expire, or a few busy nodes would outlast all that report once a day."""

    rules: BatchNorm
    _reports: dict[str, Mapping[str, T]] = field(default_factory=dict)
    _num_repeats: int = 0
    """The reports since the last one from an unknown node."""

    _bases: dict[str, int] = field(default_factory=dict)
    """By node, the base version of the update that had its report."""

    def add(self, node: str, report: Mapping[str, T], base_version: int = 0) -> None:
        """Replace a node's report, and forget the longest silent node if there are too many."""
        self._num_repeats = 0 if self._reports.pop(node, None) is None else self._num_repeats + 1
        self._reports[node], self._bases[node] = report, base_version
        if len(self._reports) > self.rules.fleet_nodes:
            del self._reports[oldest := next(iter(self._reports))], self._bases[oldest]

    def drop(self, nodes: Collection[str]) -> None:
        """Forget the reports of these nodes."""
        self._reports = {node: each for node, each in self._reports.items() if node not in nodes}
        self._bases = {node: self._bases[node] for node in self._reports}

    @property
    def awaits_backlogs(self) -> bool:
        """Whether several nodes have reported on the same new version, and most on older ones.

        Offline gateways deliver a day's reports one after the other. Until most have done so, the
        majority has measured with yesterday's weights, and today's reports would be the outliers.
        """
        bases = list(self._bases.values())
        return NODES_MIN <= bases.count(max(bases, default=0)) < QUORUM_SHARE * len(bases)

    @property
    def num_nodes(self) -> int:
        """How many nodes it has a report of."""
        return len(self._reports)

    def quorum(self, fleet_size: int) -> int:
        """Return how many nodes speak for a fleet of this size."""
        return min(ceil(QUORUM_SHARE * fleet_size), self.rules.fleet_nodes)

    def early_quorum(self, fleet_size: int) -> int:
        """Return how many nodes suffice to fix the statistics of a fleet of this size."""
        early = max(ceil(EARLY_SHARE * fleet_size), self.rules.reports_min)
        return min(early, self.quorum(fleet_size))

    def is_ready(self, quorum: int) -> bool:
        """Tell whether it has this ``quorum``, or the missing nodes seem never to report."""
        missing = quorum - self.num_nodes
        patience = PATIENCE_REPORTS + PATIENCE_NODE_REPORTS * missing
        return missing <= 0 or self._num_repeats >= patience

    @property
    def names(self) -> list[str]:
        """The layers that any report names, in alphabetical order."""
        return sorted({name for each in self._reports.values() for name in each})

    def values_of(self, layer: str) -> list[T]:
        """Return the nodes' values for a layer; none, unless at least half of them have some."""
        found = [each[layer] for each in self._reports.values() if layer in each]
        return found if 2 * len(found) >= self.num_nodes else []
