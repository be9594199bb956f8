"""The statistics of a fleet, by which updates are weighed.

Each node counts once, however much it sends: its newest update is its *sample*. The medians are
taken over the samples of all nodes heard within ``max_lag`` versions, not only those in the newest
cut. So neither a flood nor a fast link lets one node set the standard. An update that was scaled
down still gives its own norm as its sample: if the work of most nodes changes, the median follows.

The samples depend on the set of contributions of each version, not on their order. They are part
of the state that a journal repeats and a snapshot holds. The resulting medians travel in the
manifest, so gateways need no samples.
"""

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import astuple, dataclass, field, replace
from math import inf
from statistics import median, median_low
from typing import Any

from hetertrain_core.aggregation.bound import Start
from hetertrain_core.aggregation.fleet_step import Apart, Phase
from hetertrain_core.aggregation.momentum import Together
from hetertrain_core.aggregation.pacing.roster import QUORUM_MAX
from hetertrain_core.aggregation.update import Mass, Partial
from hetertrain_core.learning import algorithm
from hetertrain_core.learning.layout import WHOLE, Range
from hetertrain_core.learning.policy import Statistics, WeightPolicy
from hetertrain_core.learning.recipe import RECIPE, Recipe, Weighing
from hetertrain_core.protocol.events import Attendance

CEILING_GROWTH, CEILING_MAX = 1 + 1 / 128, 2.0**60
"""A trained model's ceiling on the median norm doubles in 89 versions, and ends at the maximum."""
UNMEASURED_GROWTH = 1 + 1 / 48
"""It doubles in 34 steps whose agreement is unknown, because nothing else lifts it for them."""
ALONE_VERSIONS = 4
"""A node trains alone once this many versions have no other node's work. Journals are replayed with
it, so a change needs a new recipe."""


@dataclass(frozen=True, slots=True)
class AggregationTerms:
    """What a cut's step depends on, beside its updates: the arguments of ``update.aggregate``."""

    weights: WeightPolicy
    fleet_mass: Mass
    phase: Phase = None


@dataclass(frozen=True, slots=True)
class UpdateSample:
    """What a node's newest update was like."""

    version: int
    """The version that it went into."""
    examples: int
    norm: float
    covers: Range = WHOLE
    steps: int = 1
    """Snapshots up to 0.4.0 lack them, so a replay must not depend on them."""
    agreement: float = 0.0
    """That of its version's ``ServerOptimizer``. It is measured only under a ceiling."""


@dataclass(slots=True)
class FleetStatistics:
    """The newest sample of each node, and their medians."""

    samples: dict[str, UpdateSample] = field(default_factory=dict)
    mean_discount: float = 1.0
    """The running mean of s(lag): a fleet's usual lag counts as 1."""
    ceiling: float = 0.0
    """The most that the median norm may be while the steps disagree; 0: it is free. One vehicle's
    turn with Adam can ruin a trained model, even if it is of the usual length, and evaluation needs
    days to find a fault."""

    @classmethod
    def at_start(cls, first: Statistics, start: Start) -> FleetStatistics:
        """Return those of a new run, whose first version has the statistics ``first``."""
        return cls(ceiling=first.norm_median if start is Start.TRAINED else 0.0)

    def learn(
        self,
        partial: Partial,
        weights: WeightPolicy,
        before: Statistics,
        version: int,
        max_lag: int,
        attendance: Attendance | None = None,
        recipe: Recipe = RECIPE,
        agreement: float | None = None,
    ) -> Statistics:
        """Take the samples of a cut of ``version``; return the statistics for the next one.

        What was admitted in time and delayed over ``max_lag`` is not a fleet's usual lag: a
        gateway's day without the cloud would make everybody's next work count twice.

        ``agreement`` is that of the cut's ``ServerOptimizer``.
        """
        rules = recipe.weighing
        # Until there are samples, the median is only a stand-in (``bound.first_statistics``).
        norm = before.norm_median if self.samples or recipe.old_bounds else 0.0
        newest = {item.node: item for item in partial.in_order()}
        for node, item in newest.items():
            terms = item.examples, item.norm, item.covers, item.steps
            self.samples[node] = UpdateSample(version, *terms, agreement or 0.0)
        oldest = version - max_lag
        self.samples = {
            node: sample for node, sample in self.samples.items() if sample.version >= oldest
        }
        samples = self.samples.values()
        lags = (max(0, version - item.base_version) for item in newest.values())
        discounts = sorted(weights.discount(lag) for lag in lags if lag <= max_lag)
        if discounts:
            usual = sum(discounts) / len(discounts)
            self.mean_discount = _smooth(self.mean_discount, usual, rules.smoothing)
        cap = algorithm.examples_cap(median(sample.examples for sample in samples), rules)
        norms = [sample.norm for sample in samples]
        middle = median(norms)
        # A chain's updates would each have made a version, and there may be no other for a day.
        steps = 0 if recipe.old_bounds else sum(map(len, partial.chained.values()))
        is_measured = not (agreement is None or steps or recipe.old_ceiling)
        growth = CEILING_GROWTH if is_measured else UNMEASURED_GROWTH
        for _ in range(max(1, min(steps, max_lag))):
            norm = _smooth(norm, middle, rules.smoothing)
            self.ceiling *= growth * (self.ceiling < CEILING_MAX)
        if rules.norm_rises_at_once and attendance is not None and not attendance.is_apart:
            norm = max(norm, median_low(norms))
        if attendance is not None and not recipe.old_bounds:
            norm = min(norm, _median_max(norms, before, attendance, rules))
        if self.ceiling:
            most = self.ceiling
            # A faulty node agrees with its own earlier turns, so only a majority lifts the ceiling.
            if attendance and not (recipe.old_ceiling or _awaits_majority(len(norms), attendance)):
                agreement = median_low(sample.agreement for sample in samples)
                span = recipe.server_step.turn_span
                most = algorithm.trained_median_max(most, before.norm_median, agreement, span)
            norm = min(norm, most)
        return Statistics(cap, norm)

    def mass(self, cap: int) -> Mass:
        """Return the fleet's examples, of each node ``cap`` at most."""
        samples = self.samples.items()
        return Mass({node: (min(each.examples, cap), each.covers) for node, each in samples})

    def median_steps(self, partial: Partial) -> int:
        """Return the local steps in the median node's newest update, ``partial`` included.

        Nobody can verify steps. With the lower median, only a majority can overstate them.
        """
        steps = {node: sample.steps for node, sample in self.samples.items()}
        return median_low((steps | {item.node: item.steps for item in partial.in_order()}).values())

    def terms(
        self,
        partial: Partial,
        weights: WeightPolicy,
        cap: int,
        attendance: Attendance | None,
        recipe: Recipe = RECIPE,
    ) -> AggregationTerms:
        """Return how to cut ``partial``, before it is learnt from; ``cap`` is as for ``mass``.

        Nodes that work without seeing each other's updates correct the same error. So the divisor
        of a fleet that is together covers, beside the cut's own mass, what its updates have missed.
        In a first pass all nodes start from the same model, and it covers those still to come too.
        """
        fleet = self.mass(cap)
        if attendance is not None and attendance.is_apart:
            return AggregationTerms(
                weights, fleet, Apart(len(fleet.nodes.keys() | partial.mass.nodes))
            )
        if attendance is None or attendance.has_older:
            return AggregationTerms(weights, fleet)
        heard, own = Mass(fleet.nodes | partial.mass.nodes), partial.mass.total
        num_heard, known = len(heard.nodes), heard.total
        whole = known * max(1.0, attendance.num_active / num_heard)
        num_new = num_heard - len(fleet.nodes)
        is_first_pass = num_new >= recipe.server_step.newcomers_share * num_heard
        concurrent = whole if is_first_pass else own + self._missed(partial, fleet)
        least = algorithm.divisor(own, concurrent, whole, weights.fleet_share)
        examples = cap / recipe.weighing.examples_cap_medians
        is_alone = self._is_alone(partial) and not recipe.old_lone_push
        shares = own / whole, least / whole
        phase = Together(*shares, is_first_pass, attendance.steps, examples, is_alone)
        return AggregationTerms(replace(weights, fleet_share=least / known), heard, phase)

    def _is_alone(self, partial: Partial) -> bool:
        """Tell whether one node has made ``partial`` and the last ``ALONE_VERSIONS`` versions."""
        newest = max((each.version for each in self.samples.values()), default=0)
        recent = {n for n, each in self.samples.items() if each.version > newest - ALONE_VERSIONS}
        return len(recent | partial.nodes()) == 1

    def _missed(self, partial: Partial, fleet: Mass) -> float:
        """Return the mass of the other nodes that were merged since an update's base version, as
        the weighted mean over a partial's updates. Integers add up alike in any order.
        """
        merged_at, started_at = Counter[int](), Counter[int]()
        for node, (mass, _) in fleet.nodes.items():
            if node not in partial.mass.nodes:
                merged_at[self.samples[node].version] += mass
        for item in partial.contributions.values():
            started_at[item.base_version] += item.mass
        missed = sum(
            own * mass
            for base, own in started_at.items()
            for version, mass in merged_at.items()
            if version >= base
        )
        return missed / started_at.total()

    def skip_to(self, version: int) -> None:
        """Keep all samples where versions were skipped."""
        self.samples = {node: replace(each, version=version) for node, each in self.samples.items()}

    def to_plain(self) -> dict[str, Sequence[float]]:
        """Return the samples as plain data."""
        return {node: astuple(sample) for node, sample in self.samples.items()}

    @classmethod
    def from_plain(
        cls, samples: Mapping[str, Any], mean_discount: float, ceiling: float = 0.0
    ) -> FleetStatistics:
        """Rebuild from ``to_plain``."""
        known = {
            node: UpdateSample(
                version, examples, norm, tuple(rest[0]) if rest else WHOLE, *rest[1:]
            )
            for node, (version, examples, norm, *rest) in samples.items()
        }
        return cls(known, mean_discount, ceiling)


def _median_max(
    norms: Sequence[float], before: Statistics, attendance: Attendance, rules: Weighing
) -> float:
    """Return the most that the running median may be, given the sampled nodes' ``norms``.

    A faulty node sets the median of the first one or two. It then rises only to the last threshold,
    and it follows the healthy nodes down at once.
    """
    lower = algorithm.norm_limit(median_low(norms), rules)
    if _awaits_majority(len(norms), attendance):
        return min(lower, algorithm.norm_limit(before.norm_median, rules))
    return lower if len(norms) >= QUORUM_MAX else inf


def _awaits_majority(num_heard: int, attendance: Attendance) -> bool:
    """Tell whether one node still decides the medians. A fleet of two has nobody to wait for."""
    return num_heard < QUORUM_MAX and (attendance.is_apart or attendance.num_active > num_heard)


def _smooth(before: float, value: float, kept: float) -> float:
    return value if before == 0 else kept * before + (1 - kept) * value
