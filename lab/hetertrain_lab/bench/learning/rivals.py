"""Time and bytes to an accuracy beside real Flower, with the same learner, data and links.

Every side is tuned in virtual time (``rivals.tuning``): Flower's strategies, our dense ``fedbuff``
as a stand-in for asynchronous peers, and the learning rate for our default policy. The winners then
run in real processes, on seeds that chose nothing; of FedAvgM and FedAdam, only the sooner does.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict, dataclass, field
from functools import partial
from itertools import product
from math import inf, isfinite

from hetertrain_lab.bench.harness import Bench, Results, median
from hetertrain_lab.rivals import virtual
from hetertrain_lab.rivals.course import FLEETS, Course, Finish, Setting, fashion
from hetertrain_lab.rivals.flower_environment import FLOWER_VERSION, flower_python
from hetertrain_lab.rivals.race import Race
from hetertrain_lab.rivals.records import recorded
from hetertrain_lab.rivals.search import Found
from hetertrain_lab.rivals.tuning import STRATEGIES, Tuner

TARGET, TARGET_QUICK = 0.84, 0.78
SECONDS_MAX, SECONDS_MAX_QUICK = 600.0, 100.0
"""A baseline's setting is chosen among those that finish in this time."""
CONFIRM_MARGIN = 1.5
"""Its real runs may take so many times as long."""
OUR_SECONDS_MAX = 150.0
"""Our side is repeated in every benchmark, so it gives up sooner."""
SEEDS = (21, 22, 23)
OURS, FEDBUFF, LEANEST = "hetertrain", "fedbuff", "leanest"
"""The sides beside Flower's strategies. The last is Flower tuned for bytes."""
LEAN_FLEETS = ("mixed", "equal")
ROUNDS_PER_SECOND_MAX = 0.5
"""Races of Flower with long rounds mostly sleep. They run side by side up to this sum."""
STAGGER_SECONDS = 1.0
"""They begin so far apart, so that their transfers do not all coincide."""


def run(bench: Bench) -> Results:
    """Race on all fleets. The baselines' finished runs in the directory are reused, ours never.

    Raises:
        HetertrainError: the data or Flower cannot be had, or a process failed.
    """
    contest = Contest(bench, _courses(bench))
    contest.run_baselines(tuple(FLEETS))
    for done, fleet in enumerate(FLEETS, 1):
        bench.on_progress(done / (len(FLEETS) + 1))
        contest.race_ours(fleet)
    bench.on_progress(1.0)
    return contest.results()


def baselines(bench: Bench, fleets: Sequence[str] = tuple(FLEETS)) -> Results:
    """Tune and race only Flower and ``fedbuff`` on ``fleets``, and record them for ``run``.

    Raises:
        HetertrainError: as ``run``.
    """
    contest = Contest(bench, _courses(bench))
    contest.run_baselines(fleets)
    return contest.results()


def compare(sides: Mapping[str, Sequence[Finish]]) -> Results:
    """Hold our medians against the baselines', given each side's runs on one fleet.

    A run that did not finish counts as infinitely slow and large. A ratio is None unless both its
    medians are finite.
    """
    medians = {name: _median(finishes) for name, finishes in sides.items()}
    ours, fedavg, fedbuff = (medians.get(name, Finish()) for name in (OURS, "FedAvg", FEDBUFF))
    flower = {name: finish for name, finish in medians.items() if name not in (OURS, FEDBUFF)}
    best_name = min(flower, key=lambda name: flower[name].seconds)
    best = flower[best_name]
    planned = min(median(f.seconds / (f.round_slowdown or 1) for f in sides[n]) for n in flower)
    # Without the setting that was tuned for bytes, the others' fewest would flatter us.
    has_leanest = isfinite(flower.get(LEANEST, Finish()).megabytes)
    megabytes = min(finish.megabytes for finish in flower.values()) if has_leanest else inf
    return {
        "times_sooner": _ratio(best.seconds, ours.seconds),
        "times_sooner_than_planned": _ratio(planned, ours.seconds),
        "times_sooner_than_fedavg": _ratio(fedavg.seconds, ours.seconds),
        "times_sooner_than_fedbuff": _ratio(fedbuff.seconds, ours.seconds),
        "times_fewer_bytes": _ratio(megabytes, ours.megabytes),
        "times_fewer_bytes_than_soonest": _ratio(best.megabytes, ours.megabytes),
        "seconds": _figure(ours.seconds),
        "megabytes": _figure(ours.megabytes),
        "flower_soonest": best_name if isfinite(best.seconds) else None,
        "flower_seconds": _figure(best.seconds),
        "flower_megabytes": _figure(megabytes),
        "flower_soonest_megabytes": _figure(best.megabytes),
        "unfinished_runs": sum(_count_unfinished(finishes) for finishes in sides.values()),
    }


@dataclass
class Side:
    """One side on one fleet."""

    fleet: str
    name: str
    found: Found
    finishes: dict[int, Finish] = field(default_factory=dict)
    """Its runs in real processes, by seed."""
    reused: set[int] = field(default_factory=set)
    """The seeds whose runs came from the records."""

    def summary(self) -> Results:
        """Return the medians and ranges, and how the setting was found."""
        found, finishes = self.found, list(self.finishes.values())
        row = self._heading()
        for name in ("seconds", "megabytes"):
            values = [getattr(finish, name) for finish in finishes]
            for suffix, pick in (("", median), ("_min", min), ("_max", max)):
                row[name + suffix] = _figure(pick(values))
        return row | {
            "unfinished_runs": _count_unfinished(finishes),
            "candidates": found.candidates,
            "finished_in_tuning": isfinite(found.cost),
            "at_edge_of_grid": " ".join(found.edges),
        }

    def runs(self) -> list[Results]:
        """Return a row for each run."""
        return [
            self._heading()
            | {"learning_rate": self.found.setting.learning_rate, "seed": seed}
            | {name: _figure(value) for name, value in asdict(finish).items()}
            | {"reused": seed in self.reused}
            for seed, finish in sorted(self.finishes.items())
        ]

    def _heading(self) -> Results:
        setting = self.found.setting
        name = f"flower {self.name}" if setting.is_flower else self.name
        return {"fleet": self.fleet, "side": name, "setting": f"{setting.scheme} {setting}"}


class Contest:
    """The tuning and the races of one benchmark."""

    def __init__(self, bench: Bench, courses: Mapping[str, Course]) -> None:
        """``courses``: by the name of their fleet."""
        self._bench, self._courses = bench, courses
        self._seeds = bench.choose_seeds(SEEDS)
        self._seconds_max = bench.choose(SECONDS_MAX, SECONDS_MAX_QUICK)
        self._tuner = Tuner(bench.directory, courses, self._seconds_max, bench.is_quick)
        self._sides: list[Side] = []

    def run_baselines(self, fleets: Sequence[str]) -> None:
        """Tune and race Flower and ``fedbuff``."""
        tuner = self._tuner
        lean = [Side(f, LEANEST, tuner.leanest(f)) for f in fleets if f in LEAN_FLEETS]
        sides: list[Side] = []
        with ThreadPoolExecutor(1) as pool:
            # These races are the longest, and their bytes do not depend on the machine's load.
            racing = pool.submit(self.race_baselines, lean)
            for fleet in fleets:
                winners = tuner.soonest(fleet, "FedAvg"), tuner.soonest_optimizer(fleet)
                sides += [Side(fleet, found.setting.scheme, found) for found in winners]
                sides.append(Side(fleet, FEDBUFF, tuner.fedbuff(fleet)))
            racing.result()
        self.race_baselines(sides)

    def race_baselines(self, sides: Sequence[Side]) -> None:
        """Run tuned baselines in real processes, unless their runs are recorded."""
        self._sides += sides
        groups: list[list[tuple[Side, int]]] = []
        load = inf
        # Long rounds go together: they are also the longest races.
        for side, seed in product(sorted(sides, key=self._rounds_per_second), self._seeds):
            load += self._rounds_per_second(side)
            if load > ROUNDS_PER_SECOND_MAX:
                groups.append([])
                load = self._rounds_per_second(side)
            groups[-1].append((side, seed))
        for group in groups:
            if len(group) == 1:
                self._race_baseline(*group[0])
            else:
                self._race_together(group)

    def race_ours(self, fleet: str) -> None:
        """Choose our learning rate, and run our default policy in real processes."""
        seconds_max = min(OUR_SECONDS_MAX, self._seconds_max)
        side = Side(fleet, OURS, self._tuner.ours(fleet, seconds_max))
        for seed in self._seeds:
            side.finishes[seed] = self._race(side, seed).hetertrain(seconds_max)
        self._sides.append(side)

    def results(self) -> Results:
        """Return the comparison for each fleet that was raced, all sides, and all real runs."""
        target = next(iter(self._courses.values())).target
        results: Results = {"target_accuracy": target, "flower_version": FLOWER_VERSION}
        fleets = [name for name in self._courses if any(s.fleet == name for s in self._sides)]
        for fleet in fleets:
            sides = {s.name: list(s.finishes.values()) for s in self._sides if s.fleet == fleet}
            ideal = {"shared_model_seconds": _figure(self.shared_model_seconds(fleet))}
            results[fleet] = compare(sides) | ideal
        ordered = sorted(self._sides, key=lambda side: fleets.index(side.fleet))
        return results | {
            "flower_runs_reused": sum(len(s.reused) for s in ordered if s.found.setting.is_flower),
            "fedbuff_runs_reused": sum(len(s.reused) for s in ordered if s.name == FEDBUFF),
            "flower_tuning": [self._tuning(fleet, name) for fleet in fleets for name in STRATEGIES],
            "sides": [side.summary() for side in ordered],
            "runs": [row for side in ordered for row in side.runs()],
        }

    def shared_model_seconds(self, fleet: str) -> float:
        """Return the median time of ``virtual.shared_model`` with a tuned learning rate."""
        fleet = "mixed" if fleet == "far" else fleet  # They differ only in their links.
        course, setting = self._courses[fleet], self._tuner.shared_model(fleet).setting
        finishes = []
        for seed in self._seeds:
            once = partial(virtual.shared_model, course, setting, seed, self._seconds_max)
            finish, _ = recorded(self._bench.directory, self._key(fleet, setting, seed), once)
            finishes.append(finish)
        return _median(finishes).seconds

    def _tuning(self, fleet: str, strategy: str) -> Results:
        found = self._tuner.soonest(fleet, strategy)
        return {
            "fleet": fleet,
            "setting": f"{strategy} {found.setting}",
            "virtual_seconds": _figure(found.cost),
            "seeds": len(found.totals),
            "candidates": found.candidates,
            "at_edge_of_grid": " ".join(found.edges),
        }

    def _race_together(self, races: Sequence[tuple[Side, int]]) -> None:
        """Start no clock before all processes are up: their imports would slow running races."""
        all_ready = threading.Barrier(len(races))

        def race(side: Side, seed: int) -> None:
            try:
                self._race_baseline(
                    side, seed, lambda: time.sleep(STAGGER_SECONDS * all_ready.wait())
                )
                if seed in side.reused:
                    all_ready.wait()
            except threading.BrokenBarrierError:
                return  # Another race has failed, and its error says why.
            except BaseException:
                all_ready.abort()
                raise

        with ThreadPoolExecutor(len(races)) as pool:
            for future in [pool.submit(race, side, seed) for side, seed in races]:
                future.result()

    def _race_baseline(
        self, side: Side, seed: int, await_start: Callable[[], None] = lambda: None
    ) -> None:
        setting, seconds_max = side.found.setting, CONFIRM_MARGIN * self._seconds_max
        directory = self._bench.directory

        def race() -> Finish:
            if setting.is_flower:
                python = flower_python(directory)
                return self._race(side, seed).flower(python, seconds_max, await_start)
            return self._race(side, seed).hetertrain(seconds_max)

        key = self._key(side.fleet, setting, seed)
        side.finishes[seed], is_reused = recorded(directory, key, race)
        if is_reused:
            side.reused.add(seed)

    def _race(self, side: Side, seed: int) -> Race:
        course = self._courses[side.fleet]
        return Race(course, side.found.setting, seed, self._bench.new_directory())

    def _key(self, fleet: str, setting: Setting, seed: int) -> object:
        course = self._courses[fleet]
        return (FLOWER_VERSION, setting, seed, course.nodes, course.target, self._seconds_max)

    def _rounds_per_second(self, side: Side) -> float:
        """Return how busy a race is; infinite: it has no rounds."""
        course, setting = self._courses[side.fleet], side.found.setting
        if not setting.is_flower:
            return inf
        return 1 / setting.planned_seconds(course.nodes, course.initial(0).nbytes, 1)


def _courses(bench: Bench) -> dict[str, Course]:
    data, target = (fashion("train"), fashion("t10k")), bench.choose(TARGET, TARGET_QUICK)
    return {name: Course(nodes, *data, target) for name, nodes in FLEETS.items()}


def _median(finishes: Sequence[Finish]) -> Finish:
    return Finish(median(f.seconds for f in finishes), median(f.megabytes for f in finishes))


def _count_unfinished(finishes: Sequence[Finish]) -> int:
    return sum(not isfinite(finish.seconds) for finish in finishes)


def _ratio(theirs: float, ours: float) -> float | None:
    return _figure(theirs / ours) if isfinite(ours) else None


def _figure(value: float | None) -> float | None:
    return round(value, 3) if value is not None and isfinite(value) else None
