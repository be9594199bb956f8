"""The fleet's second moment: a robust mean of the newest summaries (``learning.moments``).

No version depends on the pool, so a replay need not repeat it exactly. A checkpoint has only the
mean, because people download checkpoints, and a summary describes one vehicle's data.
"""

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from hetertrain_core.learning.layout import Vector
from hetertrain_core.learning.moments import (
    AGE_VERSIONS,
    Factors,
    decode_summary,
    encode_summary,
    summary_size,
)
from hetertrain_core.learning.policy import JobConfig
from hetertrain_core.learning.recipe import SecondMoment
from hetertrain_core.protocol.messages import FleetMoments

NODES_MIN = 3
"""With fewer nodes there is no majority, and each keeps its own moment."""


class _Sample(NamedTuple):
    base_version: int
    values: Vector
    levels: NDArray[np.floating]


@dataclass(slots=True)
class MomentPool:
    """The summaries of one run with one set of task parameters."""

    plan: dict[str, Factors] = field(default_factory=dict)
    """The layout of the model's summaries."""
    first_base: int = 0
    """Updates that started from an earlier version may have had another loss."""
    summary: bytes = b""
    """The published mean; empty until enough nodes have reported."""
    version: int = 0
    """The version with which ``summary`` was published."""
    malformed: set[str] = field(default_factory=set)
    """Nodes whose summaries could not be read, until the driver has reported them."""
    _samples: dict[str, _Sample] = field(default_factory=dict)
    """Each node's newest summary, in the order of arrival."""
    _dropped: dict[str, float] = field(default_factory=dict)
    """By node, the factor of a sudden and lasting fall in its gradients."""
    _mean: Vector | None = None
    _peaks: NDArray[np.floating] | float = 0.0
    """The highest level that each tensor has had in ``_mean``, slowly forgotten."""
    _has_news: bool = False

    def add(self, node: str, base_version: int, summary: bytes, rules: SecondMoment) -> None:
        """Take the summary of a merged update in place of its node's last, if it is well-formed."""
        if not summary or base_version < self.first_base:
            return
        if (values := decode_summary(summary, summary_size(self.plan))) is None:
            self.malformed.add(node)
            return
        levels = _levels(values[None], self.plan)[0]
        # A newcomer is compared with the pool, but not with its one highest node.
        known = [self._samples.pop(node)] if node in self._samples else self._samples.values()
        falls = sorted(_ratio(each.levels, levels) for each in known)
        fall = falls[-2:][0] if falls else 1.0
        if fall > rules.outlier_factor and node not in self._dropped:
            self._dropped[node] = fall
        elif not 1 / rules.steady_factor <= fall <= rules.steady_factor:
            self._dropped.pop(node, None)
        self._samples[node], self._has_news = _Sample(base_version, values, levels), True
        if len(self._samples) > rules.pool_nodes:
            del self._samples[oldest := next(iter(self._samples))]
            self._dropped.pop(oldest, None)

    def publish(self, version: int, left_out: Collection[str], rules: SecondMoment) -> None:
        """Update the mean for a new version, and publish it if it has drifted or is getting old."""
        oldest, known = version - AGE_VERSIONS, sorted(self._samples.items())
        samples = {n: s for n, s in known if s.base_version >= oldest and n not in left_out}
        if not self._has_news or len(samples) < NODES_MIN:
            return
        mean = robust_mean(np.stack([each.values for each in samples.values()]), self.plan, rules)
        if self._mean is None or self._has_other_scale(self._mean, samples, rules):
            self._peaks, self._dropped = 0.0, self._far_below(mean, samples, rules)
        else:
            mean = self._smoothed(self._mean, mean, rules)
        self._mean, self._has_news = mean, False
        before = decode_summary(self.summary, mean.size)
        if before is None or self.version < oldest or _drift(before, mean) > rules.drift_octaves:
            self.summary, self.version = encode_summary(mean), version

    def _smoothed(self, before: Vector, mean: Vector, rules: SecondMoment) -> Vector:
        """Return the next running mean, given the ``mean`` of the newest summaries."""
        old, new = _levels(np.stack((before, mean)), self.plan)
        self._peaks = np.fmax(rules.peak_memory * self._peaks, old)
        is_at_floor = np.maximum(old, new) < rules.peak_share * self._peaks
        kept = np.where(is_at_floor, rules.peak_memory, rules.smoothing)
        blend = mean + _spread(kept, self.plan).astype(np.float32) * (before - mean)
        return np.where(np.isnan(blend), np.fmax(before, mean), blend)

    def _has_other_scale(
        self, mean: Vector, samples: Mapping[str, _Sample], rules: SecondMoment
    ) -> bool:
        """Tell whether the loss was scaled down, or the nodes that set ``mean`` were faulty.

        Most nodes then drop at once, by one factor. Nodes that fit their data get there by
        degrees, and their gradients differ by orders of magnitude.
        """
        dropped = {node: each for node, each in samples.items() if node in self._dropped}
        falls = np.array([self._dropped[node] for node in self._far_below(mean, dropped, rules)])
        alike = (np.sum((falls >= each) & (falls <= rules.steady_factor * each)) for each in falls)
        return 2 * int(max(alike, default=0)) > len(samples)

    def _far_below(
        self, mean: Vector, samples: Mapping[str, _Sample], rules: SecondMoment
    ) -> dict[str, float]:
        """Return the factor by which each node is below ``mean``, if it exceeds an outlier's."""
        levels = _levels(mean[None], self.plan)[0]
        falls = {node: _ratio(levels, each.levels) for node, each in samples.items()}
        return {node: fall for node, fall in falls.items() if fall > rules.outlier_factor}

    def pop_malformed(self) -> list[str]:
        """Return the nodes whose summaries could not be read since the last call, sorted."""
        nodes, self.malformed = sorted(self.malformed), set()
        return nodes

    def withdrawn(self, version: int) -> MomentPool:
        """Return an empty pool, whose message for this ``version`` replaces what nodes hold."""
        return MomentPool(self.plan, self.first_base, version=version if self.version else 0)

    def message(self, config: JobConfig) -> FleetMoments | None:
        """Return the published mean for the versions of this ``config``, if there is one."""
        if not self.version or not config.policy.awaits_merge:
            return None
        run_id, terms = config.run_id, config.terms_digest
        return FleetMoments(run_id=run_id, version=self.version, terms=terms, summary=self.summary)

    def to_plain(self) -> dict[str, Any]:
        """Return what a checkpoint keeps, as plain data."""
        return {
            "first_base": self.first_base,
            "summary": self.summary.hex(),
            "version": self.version,
            "peaks": np.asarray(self._peaks).tolist(),
        }

    def restore(self, plain: Mapping[str, Any]) -> None:
        """Continue from what ``to_plain`` returned."""
        self.first_base, self.version = int(plain["first_base"]), int(plain["version"])
        self.summary = bytes.fromhex(plain["summary"])
        self._mean = decode_summary(self.summary, summary_size(self.plan))
        self._peaks = np.asarray(plain.get("peaks", 0.0))


def robust_mean(samples: Vector, plan: dict[str, Factors], rules: SecondMoment) -> Vector:
    """Average summaries so that no minority of nodes decides a value.

    A value's cap follows its own median or its tensor's, whichever is larger. Its own would be zero
    for a row that few nodes train.

    Args:
        samples: one summary for each node, shape ``(nodes, size)``.
        plan: their layout.
        rules: the limits.

    Returns:
        The mean, shape ``(size,)``. It is NaN for tensors that too few nodes train.
    """
    levels = _levels(samples, plan)
    usual, has_quorum = _lower_median(levels), (levels >= 0).sum(axis=0) >= NODES_MIN
    is_counted = _spread((levels <= rules.outlier_factor * usual) & has_quorum, plan)
    values, counts = np.where(is_counted, samples, np.nan), is_counted.sum(axis=0)
    medians = np.maximum(_lower_median(values), _spread(usual, plan))
    sums = np.nansum(np.minimum(values, rules.node_medians * counts * medians), axis=0)
    mean: Vector = (sums / np.where(counts, counts, np.nan)).astype(np.float32)
    return mean


def _levels(samples: Vector, plan: dict[str, Factors]) -> NDArray[np.floating]:
    """Return the mean of each tensor's values, shape ``(nodes, tensors)``."""
    sums = np.add.reduceat(samples, [each.start for each in plan.values()], axis=1, dtype=float)
    return np.divide(sums, [each.end - each.start for each in plan.values()])


def _ratio(above: NDArray[np.floating], below: NDArray[np.floating]) -> float:
    """Return the median ratio of two summaries' levels; 1 if they have no tensor in common."""
    is_shared = (above > 0) & (below > 0)
    ratios = np.sort(above[is_shared] / below[is_shared])
    return float(ratios[ratios.size // 2]) if ratios.size else 1.0


def _spread(by_tensor: NDArray[Any], plan: dict[str, Factors]) -> NDArray[Any]:
    """Repeat each tensor's entry of the last axis for all of its values."""
    return np.repeat(by_tensor, [each.end - each.start for each in plan.values()], axis=-1)


def _lower_median(values: NDArray[np.floating]) -> NDArray[np.floating]:
    """Return each column's lower median without its NaNs, which sort last."""
    middles = ((values >= 0).sum(axis=0) - 1) // 2
    return np.take_along_axis(np.sort(values, axis=0), middles[None], axis=0).ravel()


def _drift(before: Vector, after: Vector) -> float:
    """Return the mean distance of two summaries' values in octaves, counting at most two each."""
    with np.errstate(all="ignore"):
        octaves = np.abs(np.log2(after / before))
    is_used = (before > 0) | (after > 0)
    return float(np.fmin(octaves[is_used], 2).sum()) / max(1, int(is_used.sum()))
