"""Time and bytes to an accuracy beside real Flower, with the same learner, data and links.

Flower's local work and then its learning rate are chosen in virtual time on the first seed, once
for time and once for bytes; both choices then run in real processes. Heter-Train keeps its
defaults, and its learner tries the same learning rates on the first seed.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import asdict, dataclass, field
from functools import partial
from itertools import product
from math import isfinite
from statistics import median

from hetertrain_lab.bench.harness import Bench, Results
from hetertrain_lab.rivals import virtual
from hetertrain_lab.rivals.course import FLEETS, Course, Finish, Work, fashion
from hetertrain_lab.rivals.flower_environment import FLOWER_VERSION, flower_python
from hetertrain_lab.rivals.race import Race
from hetertrain_lab.rivals.records import recorded

TARGET, TARGET_QUICK = 0.84, 0.78
SECONDS_MAX, SECONDS_MAX_QUICK = 600.0, 60.0
SEEDS = (1, 2, 3)
RATES = (0.2, 0.1, 0.3, 0.4)
"""The most likely first, here and below: what is behind is ended early."""
WORKS = {
    "mixed": (
        *(Work("seconds", amount) for amount in (15, 60, 5, 30, 120)),
        *(Work("deadline", amount) for amount in (10, 15)),
        Work("steps", 100),
    ),
    "equal": tuple(Work("steps", amount) for amount in (25, 800, 10, 50, 100, 300, 2000)),
}
CONFIRM_MARGIN = 1.5
"""A real run of Flower may take so many times the time limit of its choice."""

Choice = tuple[Work, float]


def run(bench: Bench) -> Results:
    """Race on both fleets. Flower's finished runs in the directory are reused, ours never.

    Raises:
        HetertrainError: the data or Flower cannot be had, or a process failed.
    """
    data, target = (fashion("train"), fashion("t10k")), bench.choose(TARGET, TARGET_QUICK)
    results: Results = {"target_accuracy": target, "flower_version": FLOWER_VERSION}
    runs: list[Results] = []
    for done, (name, nodes) in enumerate(FLEETS.items()):
        contest = Contest(bench, name, Course(nodes, *data, target), runs)
        flower = [contest.flower(*choice) for choice in contest.choose_for_flower()]
        bench.on_progress((done + 0.5) / len(FLEETS))
        ideal = {"shared_model_seconds": _figure(contest.shared_model_seconds())}
        results[name] = compare(contest.hetertrain(), flower) | ideal
        bench.on_progress((done + 1) / len(FLEETS))
    return results | {"flower_runs_reused": sum(row["reused"] for row in runs), "runs": runs}


def compare(ours: Finish, flower: Sequence[Finish]) -> Results:
    """Hold our result against Flower's best for each figure; None where a side did not finish."""
    best = _best(flower)

    def ratio(theirs: float, own: float) -> float | None:
        return _figure(theirs / own) if isfinite(own) else None

    return {
        "times_sooner": ratio(best.seconds, ours.seconds),
        "times_fewer_bytes": ratio(best.megabytes, ours.megabytes),
        "seconds": _figure(ours.seconds),
        "megabytes": _figure(ours.megabytes),
        "flower_seconds": _figure(best.seconds),
        "flower_megabytes": _figure(best.megabytes),
    }


@dataclass
class Contest:
    """All runs on one fleet."""

    bench: Bench
    fleet: str
    course: Course
    runs: list[Results] = field(default_factory=list)
    """A row for each run in real processes."""

    def __post_init__(self) -> None:
        self._seeds = self.bench.choose(SEEDS, SEEDS[:1])
        self._rates = self.bench.choose(RATES, RATES[:1])
        self._seconds_max = self.bench.choose(SECONDS_MAX, SECONDS_MAX_QUICK)
        self._key = (self.course.nodes, self.course.target, self._seconds_max)

    def choose_for_flower(self) -> list[Choice]:
        """Return the soonest setting and, if it is another, the one with the fewest bytes."""
        found: dict[Choice, Finish] = {}

        def attempt(work: Work, rate: float) -> None:
            best, seed = _best(list(found.values())), self._seeds[0]
            trial = partial(virtual.fedavg, seconds_max=self._seconds_max, best=best)
            key = ("virtual", work, rate, seed, best, self._key)
            once = partial(trial, self.course, work, rate, seed)
            found[work, rate], _ = recorded(self.bench.directory, key, once)

        for work in WORKS[self.fleet]:
            attempt(work, self._rates[0])
        for (work, _), rate in product(_winners(found), self._rates[1:]):
            attempt(work, rate)
        return _winners(found)

    def flower(self, work: Work, rate: float) -> Finish:
        """Return the median of a setting in real processes."""

        def race(seed: int) -> Finish:
            python, seconds = (
                flower_python(self.bench.directory),
                CONFIRM_MARGIN * self._seconds_max,
            )
            return self._race(rate, seed).flower(python, work, seconds)

        finishes = []
        for seed in self._seeds:
            key = ("flower", FLOWER_VERSION, work, rate, seed, self._key)
            finish, is_reused = recorded(self.bench.directory, key, partial(race, seed))
            self._note(f"flower {work}", rate, seed, finish, is_reused=is_reused)
            finishes.append(finish)
        return _median(finishes)

    def hetertrain(self) -> Finish:
        """Return the median of the learning rate that is soonest on the first seed."""

        def race(rate: float, seed: int, seconds_max: float) -> Finish:
            finish = self._race(rate, seed).hetertrain(seconds_max)
            self._note("hetertrain", rate, seed, finish)
            return finish

        tried: dict[float, Finish] = {}
        for rate in self._rates:
            limit = min(self._seconds_max, _best(list(tried.values())).seconds)
            tried[rate] = race(rate, self._seeds[0], limit)
        rate = min(tried, key=lambda each: tried[each].seconds)
        others = [race(rate, seed, self._seconds_max) for seed in self._seeds[1:]]
        return _median([tried[rate], *others])

    def shared_model_seconds(self) -> float:
        """Return the median time of ``virtual.shared_model`` with its best learning rate."""
        key = ("shared", self._rates, self._seeds, self._key)
        return recorded(self.bench.directory, key, self._share_model)[0].seconds

    def _share_model(self) -> Finish:
        best = Finish().seconds
        for rate in self._rates:
            limit = min(best, self._seconds_max)
            times = [virtual.shared_model(self.course, rate, seed, limit) for seed in self._seeds]
            best = min(best, median(times))
        return Finish(best, 0.0)

    def _race(self, rate: float, seed: int) -> Race:
        return Race(self.course, rate, seed, self.bench.new_directory())

    def _note(
        self, side: str, rate: float, seed: int, finish: Finish, *, is_reused: bool = False
    ) -> None:
        figures = {name: _figure(value) for name, value in asdict(finish).items()}
        setting = {"fleet": self.fleet, "side": side, "learning_rate": rate, "seed": seed}
        self.runs.append(setting | figures | {"reused": is_reused})


def _winners(found: dict[Choice, Finish]) -> list[Choice]:
    soonest = min(found, key=lambda choice: found[choice].seconds)
    leanest = min(found, key=lambda choice: (found[choice].megabytes, found[choice].seconds))
    return list(dict.fromkeys((soonest, leanest)))


def _median(finishes: Sequence[Finish]) -> Finish:
    return Finish(median(f.seconds for f in finishes), median(f.megabytes for f in finishes))


def _best(finishes: Sequence[Finish]) -> Finish:
    """Return the least time and the fewest bytes, which may be of different runs."""
    known = (Finish(), *finishes)
    return Finish(min(f.seconds for f in known), min(f.megabytes for f in known))


def _figure(value: float | None) -> float | None:
    return round(value, 3) if value is not None and isfinite(value) else None
