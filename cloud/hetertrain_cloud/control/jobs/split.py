"""How jobs of equal priority share the fleet: how many vehicles move, from which job to which.

Each move costs a vehicle a whole model, so the split starts from the stored assignments and changes
as few as it can. Nothing here depends on time or on chance, so that every control plane finds the
same split. ``leader.splitter`` chooses the vehicles and stores the result.
"""

from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import groupby

from hetertrain_cloud.control.db.tables import Job
from hetertrain_cloud.control.jobs.jobs import precedence
from hetertrain_cloud.control.nodes.fleet import Census
from hetertrain_cloud.control.nodes.share import Share

TOLERANCE = 0.05
"""Vehicles move only if a job has more than another by this fraction, and by more than one. Else
every vehicle that leaves a large fleet could cost another one a model."""
Options = tuple[str, ...]
"""The jobs among which a vehicle can be moved, oldest first."""
Group = tuple[Options, str]
"""Interchangeable vehicles: their options, and the one that they work on (empty: none yet)."""
Step = tuple[Options, str, str]
"""A move of vehicles with these options, from one job (empty: from none) to another."""


class JobContest:
    """The running jobs, and which of them compete for a vehicle."""

    def __init__(self, jobs: Sequence[Job]) -> None:
        running = [job for job in jobs if job.trains]
        self.jobs = sorted(running, key=lambda job: (precedence(job), job.created_at, job.name))
        self.planned = {job.name: planned_vehicles(job) for job in self.jobs}
        self._tiers = [list(equal) for _, equal in groupby(self.jobs, precedence)]

    def options(self, labels: Mapping[str, str], declined: frozenset[str]) -> Options:
        """Return the most important jobs that a vehicle can take, which are equal to each other."""
        for equal in self._tiers:
            able = (job for job in equal if job.name not in declined and not job.missing(labels))
            if names := tuple(job.name for job in able):
                return names
        return ()

    def group(self, labels: Mapping[str, str], share: Share) -> Group:
        """Return a vehicle's group. It is of no use to a job that excludes it."""
        able = self.options(labels, share.declined)
        options = tuple(job for job in able if job not in share.excluded)
        return options, share.job if share.job in options else ""

    def moves(self, groups: Mapping[Group, int]) -> Counter[Step]:
        """Return the moves that place all vehicles without a job, and make the split even.

        Args:
            groups: the number of vehicles in each group.
        """
        split = _Split(groups, self.planned)
        for (options, job), num in sorted(groups.items(), key=lambda g: (len(g[0][0]), g[0])):
            if options and not job:
                split.place(options, num)
        if split.chain(TOLERANCE):
            while chain := split.chain(0.0):
                split.move(chain)
        return Counter(dict(_differences(groups, split.held)))


def planned_vehicles(job: Job) -> int:
    """Return how many vehicles a private job needs for its plan; 0: the job is not private."""
    privacy = job.specification.get("privacy")
    if privacy is None:
        return 0
    return max(privacy.get("vehicles") or 0, privacy.get("batch_min") or 1)


class _Split:
    """A split that is being worked out, in numbers of vehicles."""

    def __init__(self, groups: Mapping[Group, int], planned: Mapping[str, int]) -> None:
        self._planned = planned
        self.held: dict[str, Counter[Options]] = {job: Counter() for job in planned}
        self._sizes = dict.fromkeys(planned, 0)
        for (options, job), num in sorted(groups.items()):
            if job:
                self._add(options, job, num)

    def _add(self, options: Options, job: str, num: int) -> None:
        self.held[job][options] += num
        self._sizes[job] += num

    def _surplus(self, job: str, change: int = 0) -> int:
        """Return how well off a job is with ``change`` more vehicles: its size, or 0 while a
        private job has no more than its plan needs.
        """
        size = self._sizes[job] + change
        return size if size > self._planned[job] else 0

    def place(self, options: Options, num: int) -> None:
        """Give each of ``num`` new vehicles to the job that needs it most."""
        if len(options) == 1:
            self._add(options, options[0], num)
            return
        for _ in range(num):
            self._add(options, min(options, key=lambda job: self._surplus(job, 1)), 1)

    def chain(self, tolerance: float) -> list[Step]:
        """Find the moves that pass one vehicle from a large job to a smaller one; empty: none do.

        It takes several moves if no vehicle of the large job can take the small one.
        """
        for source in sorted(self._sizes, key=self._surplus, reverse=True):
            chains = self._chains_from(source)
            target = min(chains, key=lambda job: self._surplus(job, 1))
            if self._surplus(target, 1) < (1 - tolerance) * self._surplus(source):
                return chains[target]
        return []

    def _chains_from(self, source: str) -> dict[str, list[Step]]:
        """Return the shortest chain of moves to each job that has one, the shortest first."""
        chains: dict[str, list[Step]] = {source: []}
        queue = [source]
        for job in queue:
            for options, num in self.held[job].items():
                for other in options if num else ():
                    if other not in chains:
                        chains[other] = [*chains[job], (options, job, other)]
                        queue.append(other)
        return chains

    def move(self, chain: Sequence[Step]) -> None:
        """Move one vehicle in each step."""
        for options, source, target in chain:
            self._add(options, source, -1)
            self._add(options, target, 1)


def _differences(
    before: Mapping[Group, int], after: Mapping[str, Counter[Options]]
) -> Iterator[tuple[Step, int]]:
    """Yield the fewest moves from one split to another: none of them undoes another."""
    for options in sorted({options for options, _ in before if options}):
        spare = {
            job: before.get((options, job), 0) - (after[job][options] if job else 0)
            for job in ("", *options)
        }
        for target in options:
            for source in spare:
                if (num := min(spare[source], -spare[target])) > 0:
                    spare[source] -= num
                    spare[target] += num
                    yield (options, source, target), num


@dataclass(frozen=True, slots=True)
class FleetShare:
    """A running job's part of the fleet."""

    job: Job
    vehicles: int


def split_around(job: Job, jobs: Sequence[Job], census: Census) -> list[FleetShare]:
    """Return the parts of a job and of the running jobs that compete for its vehicles.

    Moves that are still to be ordered count as made, so the result is right directly after a start.

    Returns:
        The parts, the most important job first; none if the job does not run or has no rival.
    """
    rivals = [each for each in jobs if each.name != job.name and each.trains]
    if not job.trains or not rivals:
        return []
    contest = JobContest([job, *rivals])
    groups: defaultdict[Group, int] = defaultdict(int)
    for labels, share, num in census.shares:
        groups[contest.group(labels, share)] += num
    sizes = Counter[str]()
    for (_, name), num in groups.items():
        sizes[name] += num
    for (_, source, target), num in contest.moves(groups).items():
        sizes.update({source: -num, target: num})
    own = [labels for labels, _, _ in census.shares if not job.missing(labels)]
    parts = [
        FleetShare(each, sizes[each.name])
        for each in contest.jobs
        if any(not each.missing(labels) for labels in own)
    ]
    return parts if len(parts) > 1 else []
