"""The fleet's class shares, from the newest report of each node.

No version depends on the pool, so a replay need not repeat it. A checkpoint has only the published
shares, because people download checkpoints, and a report describes one vehicle's data.
"""

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from itertools import islice
from statistics import median_low
from typing import Any

import numpy as np

from hetertrain_cloud.decisions.report_panel import QUORUM_SHARE, Panel
from hetertrain_core.learning.batch_norm.evidence import NODES_MIN
from hetertrain_core.learning.classes.shares import Shares, decode_shares, encode_shares
from hetertrain_core.learning.policy import JobConfig
from hetertrain_core.learning.recipe import RECIPE
from hetertrain_core.protocol.messages import HEADS_MAX, FleetClasses

DRIFT = 0.25
"""New shares are published once they change an offset by this much."""
UNLIKE_DISTANCE = 1 / 3
"""The squared distance of an unlike node's shares from the median node's. Among ten classes, such a
node has about 60 % of its labels in one."""


@dataclass(slots=True)
class ClassPool:
    """The reports of one run with one set of task parameters."""

    first_base: int = 0
    """Updates that started from an earlier version may have had other labels."""
    shares: dict[str, bytes] = field(default_factory=dict)
    """What was published, by head; empty until three nodes have reported."""
    version: int = 0
    """The version with which ``shares`` were published."""
    has_quorum: bool = False
    """Whether most of the fleet has had its say in them. Until then, they are only assumed."""
    has_unlike_nodes: bool = False
    """Whether enough nodes have reported, and ``are_unlike`` in any head."""
    _panel: Panel[Shares] = field(default_factory=lambda: Panel(RECIPE.batch_norm))
    _has_news: bool = False
    _repeaters: set[str] = field(default_factory=set)
    """The nodes that have reported since the last one that was new, including that one."""

    def add(self, node: str, base_version: int, report: Mapping[str, bytes]) -> None:
        """Take ``Update.classes`` of a merged update in place of its node's last."""
        found = {head: decode_shares(each) for head, each in report.items() if any(each)}
        if found and base_version >= self.first_base:
            known = self._panel.num_nodes
            self._panel.add(node, found)
            if self._panel.num_nodes > known or known == self._panel.rules.fleet_nodes:
                self._repeaters.clear()
            self._repeaters.add(node)
            self._has_news = True

    def publish(self, version: int, fleet_size: int, left_out: Collection[str]) -> None:
        """Publish the shares with a new ``version``, if enough nodes have reported a change.

        Args:
            version: the version that is about to be made.
            fleet_size: how many nodes the job expects, including parked ones.
            left_out: the nodes whose reports do not count.
        """
        panel, known = self._panel, self._panel.num_nodes
        panel.drop(left_out)
        has_news, self._has_news = self._has_news or panel.num_nodes < known, False
        if not has_news or panel.num_nodes < NODES_MIN:
            return
        is_ready = self._is_ready(fleet_size)
        if self.has_quorum and not is_ready:  # The cloud has restarted, or the fleet has grown.
            return
        heads, combine = self._heads(), fleet_shares if is_ready else assumed_shares
        self.has_quorum = is_ready
        is_shown = is_ready or panel.num_nodes >= panel.early_quorum(fleet_size)
        self.has_unlike_nodes = is_shown and any(map(are_unlike, heads.values()))
        found = {head: encode_shares(combine(nodes)) for head, nodes in heads.items()}
        if found.keys() != self.shares.keys() or any(
            _has_drifted(self.shares[head], each) for head, each in found.items()
        ):
            self.shares, self.version = found, version

    def _is_ready(self, fleet_size: int) -> bool:
        """Tell whether the reports speak for the fleet.

        The vehicles of owners who refuse never report, so the others must do without a quorum. A
        few faulty nodes must not hasten that: it takes half of a quorum, which is more than a third
        of the fleet, and most of them must have reported again since the last new node.
        """
        panel, quorum = self._panel, self._panel.quorum(fleet_size)
        if panel.num_nodes >= quorum:
            return True
        have_repeated = len(self._repeaters) >= QUORUM_SHARE * panel.num_nodes
        return panel.is_ready(quorum) and 2 * panel.num_nodes > quorum and have_repeated

    def _heads(self) -> dict[str, Shares]:
        """Return the reports, shape ``(nodes, classes)``, on each head that most nodes have."""
        found = {}
        for head in self._panel.names:
            reports = self._panel.values_of(head)
            size = median_low(map(len, reports)) if reports else 0
            alike = [each for each in reports if len(each) == size]
            if 2 * len(alike) > self._panel.num_nodes:
                found[head] = np.stack(alike)
        return dict(islice(found.items(), HEADS_MAX))

    def message(self, config: JobConfig) -> FleetClasses | None:
        """Return the published shares for the versions of this ``config``, if there are any."""
        if not self.version:
            return None
        run_id, terms = config.run_id, config.terms_digest
        return FleetClasses(run_id=run_id, version=self.version, terms=terms, shares=self.shares)

    def to_plain(self) -> dict[str, Any]:
        """Return what a checkpoint keeps, as plain data."""
        shares = {head: each.hex() for head, each in self.shares.items()}
        numbers = {"first_base": self.first_base, "version": self.version}
        return numbers | {"shares": shares, "has_quorum": self.has_quorum}

    @classmethod
    def from_plain(cls, plain: Mapping[str, Any]) -> ClassPool:
        """Continue from what ``to_plain`` returned; an empty mapping gives an empty pool."""
        shares = {head: bytes.fromhex(each) for head, each in plain.get("shares", {}).items()}
        first_base, version = int(plain.get("first_base", 0)), int(plain.get("version", 0))
        return cls(first_base, shares, version, bool(plain.get("has_quorum")))


def fleet_shares(nodes: Shares) -> Shares:
    """Return the mean of the nodes' shares, with zero for each class that gets no offset.

    A model learns whatever shares are published, so a few faulty nodes must not make a rare class
    common. But honest nodes may be the only ones that hold a class, and it must not be made rare
    either. Such a class is therefore left without an offset, and trained as without this rule.

    A class is believed up to twice its median share, which no minority can move beyond the other
    nodes' values. In a fleet whose nodes each hold other classes, the medians sum to less than 1,
    and any class may also have that remainder.

    Args:
        nodes: one report of each node, shape ``(nodes, classes)``.
    """
    mean, usual = nodes.mean(axis=0), np.median(nodes, axis=0)
    believed = np.where(mean <= 2 * usual + max(1 - usual.sum(), 0), mean, 0)
    shares: Shares = believed / (believed.sum() or 1)
    return shares


def assumed_shares(nodes: Shares) -> Shares:
    """Return the shares to use while too few ``nodes`` have reported, any of which may be faulty.

    Equal shares are nearer to the fleet's than its nodes' own are if those ``are_unlike``.
    Otherwise there is no offset yet.
    """
    classes = nodes.shape[1]
    return np.full(classes, are_unlike(nodes) / classes)


def are_unlike(nodes: Shares) -> bool:
    """Tell whether most ``nodes``, shape ``(nodes, classes)``, have main classes of their own."""
    distances = ((nodes - np.median(nodes, axis=0)) ** 2).sum(axis=1)
    return bool(np.median(distances) > UNLIKE_DISTANCE)


def _has_drifted(before: bytes, after: bytes) -> bool:
    if len(before) != len(after):
        return True
    # One level is added, or the rounding of a rare class would count as a change.
    old, new = (np.frombuffer(each, np.uint8) + 1.0 for each in (before, after))
    return bool(2 * np.abs(np.log(new / old)).max() > DRIFT)
