"""Decides for a whole job whether BatchNorm's statistics are fixed.

The journal holds each decision with its values, so a replay does not depend on this state. No
checkpoint holds it either, because a report describes one vehicle's data.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass, field
from math import inf
from typing import Literal

from hetertrain.core.aggregation.update import Checkpoint
from hetertrain.core.batch_norm.evidence import NODES_MIN, Sample, fleet_statistics, unlike_ratio
from hetertrain.core.batch_norm.layers import Decision, Layer, is_fixed
from hetertrain.core.batch_norm.reports import Batches, decode_report
from hetertrain.core.recipe import RECIPE, BatchNorm

Mode = Literal["auto", "on", "off"]
MEMORY_VERSIONS = 256
"""A node is forgotten after this many versions, so that a retired one prevents no decision."""
LAG_FACTOR = 4
"""A stale report, as from an offline gateway, was measured with other weights. Its threshold is
raised while the job has fewer versions than this many times its lag."""
_OLDER = (
    "{} of the last {} vehicles cannot train with fixed statistics: they or their gateways are "
    "older than 0.8.0, they run a loop of their own, or the layers are not PyTorch's BatchNorm"
)


@dataclass(frozen=True, slots=True)
class Status:
    """Whether a job's statistics are fixed, and why."""

    fixed_at: int | None = None
    """The version since which they are fixed; None if they are not."""
    reason: str = "too few batches have been measured"

    @property
    def text(self) -> str:
        """The status as a sentence for people, without a full stop."""
        state = "not fixed" if self.fixed_at is None else f"fixed since version {self.fixed_at}"
        return f"BatchNorm's statistics are {state}, because {self.reason}"


@dataclass(slots=True)
class Watch:
    """The newest reports of one run's nodes."""

    layers: tuple[Layer, ...] = ()
    rules: BatchNorm = RECIPE.batch_norm
    mode: Mode = "off"
    status: Status = field(default_factory=Status)
    _reports: list[tuple[str, dict[str, Sample]]] = field(default_factory=list)
    """Each has a node, and its samples by layer."""
    _obeys: dict[str, tuple[int, bool]] = field(default_factory=dict)
    """The nodes that were heard last: at which version, and whether they obey fixed statistics."""
    _num_reports: int = 0
    _num_versions: int = 0
    _has_news: bool = False
    _was_unfixed: bool = False
    """All nodes but one must then obey, or a fleet near the limit would change back and forth."""

    def begin(self, mode: Mode, model: Checkpoint, before: Status | None = None) -> None:
        """Follow a job's option from this ``model`` on; ``before`` is the status last noted."""
        self.mode = mode
        if mode == "off":
            self.status = Status(None, "fix_batch_norm is off")
        elif not is_fixed(model.integers):
            self.status = Status()
        elif before is None or before.fixed_at is None:
            self.status = Status(
                model.version, "the job started from a model with fixed statistics"
            )
        else:
            self.status = before

    def add(self, node: str, base_version: int, content: bytes, newest: Checkpoint) -> None:
        """Take ``Update.batch_norm`` of an update that is merged into the ``newest`` version."""
        if self.mode == "off" or not self.layers:
            return
        rules, vector, lag = self.rules, newest.vector, newest.version - base_version
        self._obeys.pop(node, None)
        self._obeys[node] = newest.version, bool(content)
        if len(self._obeys) > rules.fleet_nodes:
            del self._obeys[next(iter(self._obeys))]
        if is_fixed(newest.integers) or not (report := decode_report(content, self.layers)):
            return
        age = max(1, self._num_versions - lag)
        youth, samples = max(rules.young_versions, LAG_FACTOR * lag) / age, {}
        for layer in (each for each in self.layers if each.name in report):
            if batches := report[layer.name]:
                samples[layer.name] = Sample(node, batches, rules.unlike_ratio * max(1, youth))
            else:
                mean, variance = (vector[at].astype(float) for at in (layer.mean, layer.variance))
                samples[layer.name] = Sample(node, Batches(mean, variance), inf)
        own = [index for index, (name, _) in enumerate(self._reports) if name == node]
        if len(own) >= rules.node_reports:
            del self._reports[own[0]]
        self._reports = [*self._reports, (node, samples)][-rules.reports_max :]
        self._num_reports, self._has_news = self._num_reports + 1, True

    def decide(self, newest: Checkpoint, left_out: Collection[str] = ()) -> Decision | None:
        """Return what changes with the version after ``newest``, if anything. Call this once for
        each version. Nodes that are ``left_out`` do not count.
        """
        self._num_versions += 1
        oldest, heard = newest.version - MEMORY_VERSIONS, self._obeys.items()
        obeys = [does for node, (at, does) in heard if at >= oldest and node not in left_out]
        older, rules = obeys.count(False), self.rules
        if is_fixed(newest.integers):
            # Just after a restart, few nodes are known.
            is_known = self._num_versions >= rules.young_versions
            if is_known and older > max(1, rules.older_share_max * len(obeys)):
                self.status = Status(None, _OLDER.format(older, len(obeys)))
                self._was_unfixed = True
                return {}
            return {} if self.mode == "off" else None
        if self.mode == "off" or not obeys:
            return None
        if older > min(rules.older_share * len(obeys), 1 if self._was_unfixed else inf):
            self.status = Status(None, _OLDER.format(older, len(obeys)))
            return None
        self.status = Status(None, self._waiting(obeys.count(True)))
        if not self._has_news or self._num_reports < rules.reports_min:
            return None
        self._has_news, samples = False, self._samples(left_out)
        if not samples or not (reason := self._reason(samples)):
            return None
        found = {name: fleet_statistics(each, rules) for name, each in samples.items()}
        self.status, self._reports, self._num_reports = Status(newest.version + 1, reason), [], 0
        return {name: [each.tolist() for each in both] for name, both in found.items()}

    def _waiting(self, num_nodes: int) -> str:
        """Say why the statistics are not fixed yet, although this many nodes would obey."""
        if self._num_reports < self.rules.reports_min:
            return Status().reason
        if num_nodes < NODES_MIN:
            return 'a comparison needs three vehicles; fix_batch_norm = "on" does without one'
        return "vehicles have not been found to differ"

    def _samples(self, left_out: Collection[str]) -> dict[str, list[Sample]]:
        """Return the samples of each layer that at least half of the reports have."""
        reports = [samples for node, samples in self._reports if node not in left_out]
        found = {
            each.name: [r[each.name] for r in reports if each.name in r] for each in self.layers
        }
        return {name: each for name, each in found.items() if 2 * len(each) >= len(reports) > 0}

    def _reason(self, samples: dict[str, list[Sample]]) -> str:
        """Say why the statistics should be fixed; the text is empty if they should not."""
        if self.mode == "on":
            return "fix_batch_norm is on"
        ratio, name = max((unlike_ratio(each, self.rules), name) for name, each in samples.items())
        if not ratio:
            return ""
        return (
            f"vehicles differ: in layer {name!r}, the variance between them is {ratio:.2f} times "
            "that within one"
        )
