"""Which nodes of a large fleet are asked in a round. This module does no IO.

The *sample* is the arc with the next ``SAMPLE_NODES`` nodes of the roster, from where the last
round's arc ended. A node that joins within the arc narrows it, as in a bottom-k sketch. The cloud
learns of a gateway's vehicles only from their results, so there the arc also has a limit.

Further nodes are *watched*: outliers, members of groups that the arc misses, and contributors that
are due for a *check*. They are not chosen at random, so they are no part of the fleet metrics.
"""

from collections.abc import Collection, Iterable
from dataclasses import dataclass, field
from heapq import nsmallest
from itertools import zip_longest
from math import inf

from hetertrain_cloud.evaluation.rounds import FRESH_SECONDS, SPACING_SECONDS_MAX, Rounds
from hetertrain_cloud.store.supervisor_files import GroupPlaces
from hetertrain_core.evaluation.messages import WATCHED_MAX, EvaluationPlan, SampledPlan
from hetertrain_core.evaluation.sample import PLACES, Sample, distance, place_of

SAMPLE_NODES = 64
MAJORITY_SECONDS = 3 * 3600.0
"""A round waits this long for half of its sample. Then a quarter completes it."""
PLATEAU_SPACING_SECONDS = 6 * 86_400.0
"""The time between a large fleet's rounds on a plateau. It is shorter than the roster's memory."""
GROUP_NODES, GROUP_NODES_MAX = 5, 128
"""How many members of each group are asked, and how many that may add to a round."""
CHECK_SECONDS, PLATEAU_CHECK_SECONDS, CHECKS_MAX = 14 * 86_400.0, 90 * 86_400.0, 512
"""A contributor is checked if it has no result of this age, up to this many in a round."""
SLACK = 1.5
"""An estimate of the fleet's size is trusted within this factor."""
WIDEN_SECONDS = 12 * 3600.0
"""The limit of an open round's arc doubles this often, because the fleet may have shrunk."""
SamplerState = tuple[int, int, dict[int, Sample]]
"""The start and the limit of the present round's arc, and each round's sample."""


def sample_size(evaluation_nodes: int | None) -> int:
    """Return the size of a job's samples. A fleet of at most this size is asked as a whole."""
    return max(SAMPLE_NODES, 2 * (evaluation_nodes or 0))


def round_share(
    vehicles: int,
    spacing_seconds: float,
    *,
    is_on_plateau: bool = False,
    evaluation_nodes: int | None = None,
) -> float:
    """Return the share, up to 1, of rounds at this spacing that an average vehicle evaluates.

    On a plateau, the share also accounts for the rounds that a large fleet skips, which it does not
    if ``evaluation_seconds`` is set. Outliers and small groups are not included.
    """
    size = sample_size(evaluation_nodes)
    if vehicles <= size:
        return 1.0
    seconds = max(spacing_seconds, PLATEAU_SPACING_SECONDS if is_on_plateau else 0.0)
    period = PLATEAU_CHECK_SECONDS if is_on_plateau else CHECK_SECONDS
    # Where the sample reaches every vehicle within the period, none is due for a check.
    checks = min(max(vehicles * seconds / period - size, 0.0), CHECKS_MAX)
    held = spacing_seconds / seconds if is_on_plateau else 1.0
    return held * min((size + checks) / vehicles, 1.0)


@dataclass(slots=True)
class Sampler:
    """Keeps the sample of one job's present round up to date. Times are elapsed seconds."""

    rounds: Rounds
    size: int = SAMPLE_NODES
    groups: GroupPlaces = ()
    _start: int = 0
    _limit: int = PLACES
    _watched: set[int] = field(default_factory=set)
    _checked: set[int] = field(default_factory=set)
    _seen_at: dict[str, float] = field(default_factory=dict)
    """When each node last answered. A restart keeps only that of the recent rounds."""
    _drawn_from: object = None

    def state(self) -> SamplerState:
        """Return what must survive a restart."""
        return self._start, self._limit, dict(self.rounds.samples)

    def restore(self, state: SamplerState) -> None:
        """Continue from a ``state``, once the rounds have their results again."""
        rounds = self.rounds
        self._start, self._limit, samples = state
        rounds.samples |= samples
        for entry in sorted(rounds.entries.values(), key=lambda each: each.requested_at):
            self._seen_at |= dict.fromkeys(entry.results, entry.requested_at)
        if sample := rounds.sample:
            others = [node for node in rounds.on_offer[0].current() if not sample.asks(node)]
            self._checked = set(map(place_of, others[:CHECKS_MAX]))

    def rotate(self, now: float) -> None:
        """Move on to the next arc, before a round begins."""
        sample, self._limit = self.rounds.sample, PLACES
        if sample is not None:
            self._start = (sample.start + sample.width) % PLACES
            if self._has_relayed():
                self._limit = min(int(SLACK * sample.width), PLACES)
        self._checked, self._drawn_from = set(), None
        since = now - self._check_seconds(is_on_plateau=True)
        self._seen_at = {node: at for node, at in self._seen_at.items() if at >= since}

    def _has_relayed(self) -> bool:
        return any(any(entry.routes.values()) for entry in self.rounds.entries.values())

    def draw(self, suspects: Collection[str], num_in_cells: int, now: float) -> bool:
        """Fit the round's sample to the fleet, and return whether it may have changed.

        Args:
            suspects: the nodes that have differed from the fleet.
            num_in_cells: how many vehicles are online behind gateways.
            now: the job's elapsed seconds.
        """
        rounds, before = self.rounds, self.rounds.sample
        if rounds.challenger is None:
            return False
        if num_in_cells > self.size:
            self._limit = min(self._limit, int(SLACK * PLACES * self.size / num_in_cells))
        outliers = rounds.distrusted.union(suspects)
        fleet = len(rounds.roster), rounds.left_out, rounds.elsewhere, outliers, self.groups
        inputs = fleet, self._limit, now // FRESH_SECONDS
        if inputs == self._drawn_from:
            return False
        self._drawn_from, known = inputs, list(map(place_of, rounds.expected(now)))
        rounds.set_sample(sample := self._arc(known, num_in_cells, now))
        if sample is not None:
            self._watched = self._of_groups(sample, set(known)) | set(map(place_of, outliers))
        return sample is not None or before is not None

    def _arc(self, known: list[int], num_in_cells: int, now: float) -> Sample | None:
        rounds, before = self.rounds, self.rounds.sample
        nearest = nsmallest(self.size + 1, (distance(self._start, place) for place in known))
        limit = self._limit << min(int(max(rounds.age(now), 0) / WIDEN_SECONDS), 32)
        counted = width = min(nearest[-1] if len(known) > self.size else PLACES, limit)
        if not rounds.is_open:
            counted = before.counted_width if before else PLACES
            width = min(width, before.width if before else PLACES)
        if width == PLACES:
            return None
        fleet = max(len(known), num_in_cells)
        estimate = sum(each < width for each in nearest) * PLACES // max(width, 1)
        if estimate > SLACK * fleet and self._has_relayed():
            fleet = estimate
        if before and not rounds.is_open:
            fleet = max(fleet, before.fleet)
        return Sample(start=self._start, width=width, counted_width=counted, fleet=fleet)

    def _of_groups(self, sample: Sample, known: set[int]) -> set[int]:
        """Choose each group's next members on the ring, those in the roster first."""
        gone = set(map(place_of, self.rounds.left_out | self.rounds.elsewhere))

        def rank(place: int) -> tuple[bool, int]:
            return place not in known, distance(sample.start, place)

        chosen = (
            nsmallest(GROUP_NODES, set(group) - gone, key=rank)
            for group in sorted(self.groups, key=len)
        )
        # Every group gets its first member before any gets its second.
        places = (place for row in zip_longest(*chosen) for place in row if place is not None)
        outside = dict.fromkeys(p for p in places if distance(sample.start, p) >= sample.width)
        return set(list(outside)[:GROUP_NODES_MAX])

    def see(self, node: str, now: float) -> None:
        """Note that a node has answered."""
        self._seen_at[node] = now

    def check(self, contributors: Iterable[str], now: float, *, is_on_plateau: bool) -> bool:
        """Watch the contributors that are due, at an even rate; return whether there were any."""
        if (sample := self.rounds.sample) is None:
            return False
        period = self._check_seconds(is_on_plateau=is_on_plateau)
        room = min(int(sample.fleet * self.rounds.age(now) / period), CHECKS_MAX)
        before = len(self._checked)
        for node in contributors:
            is_due = now - self._seen_at.get(node, -inf) > period and not sample.asks(node)
            if is_due and len(self._checked) < room:
                self._checked.add(place_of(node))
        return len(self._checked) > before

    def _check_seconds(self, *, is_on_plateau: bool) -> float:
        """Return a period in which all fit, or frequent drivers would take the others' checks."""
        sample = self.rounds.sample
        least = SPACING_SECONDS_MAX * sample.fleet / CHECKS_MAX if sample else 0.0
        return max(PLATEAU_CHECK_SECONDS if is_on_plateau else CHECK_SECONDS, least)

    def needed(self, now: float, *, may_hurry: bool) -> int:
        """Return how many answers complete the round by default."""
        if self.rounds.sample is None:
            return self.rounds.needed(now)
        is_late = may_hurry and self.rounds.age(now) >= MAJORITY_SECONDS
        return self.size // (4 if is_late else 2) + 1

    def plan(self, description: str) -> EvaluationPlan:
        """Return the round's plan, given the name of the description's blob."""
        candidates = tuple(entry.candidate for entry in self.rounds.on_offer)
        if (sample := self.rounds.sample) is None:
            return EvaluationPlan(description=description, candidates=candidates)
        return SampledPlan(
            description=description,
            candidates=candidates,
            start=sample.start,
            width=sample.width,
            watched=tuple(sorted(self._watched | self._checked)[:WATCHED_MAX]),
        )
