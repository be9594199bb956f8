"""Time and bytes to an accuracy beside Flower and FLARE, with the same learner, data and links.

Every side is tuned in virtual time (``rivals.tuning``): Flower's strategies, FLARE's recipes, our
dense ``fedbuff``, and the learning rate for our default policy. The baselines' winners are stored
(``rivals.tuned``). All sides then run in real processes, on seeds that chose nothing; of FedAvgM
and FedAdam, and of FLARE's recipes, only the soonest does. No real run is ever reused, so each
ratio comes from one run on one machine.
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

from hetertrain_bench.harness import Bench, Results, median
from hetertrain_bench.rivals import tuned, virtual
from hetertrain_bench.rivals.course import FLARE_SCHEMES, FLEETS, Course, Finish, Setting, fashion
from hetertrain_bench.rivals.environment import (
    FLARE_VERSION,
    FLOWER_VERSION,
    flare_python,
    flower_python,
)
from hetertrain_bench.rivals.race import Race
from hetertrain_bench.rivals.records import recorded
from hetertrain_bench.rivals.search import Found
from hetertrain_bench.rivals.tuning import STRATEGIES, Tuner
from hetertrain_core.base.errors import HetertrainError

TARGET, TARGET_QUICK = 0.84, 0.78
SECONDS_MAX, SECONDS_MAX_QUICK = 600.0, 100.0
"""A baseline's setting is chosen among those that finish in this time."""
CONFIRM_MARGIN = 1.5
"""Its real runs may take so many times as long."""
OUR_SECONDS_MAX = 150.0
"""Our side gives up sooner."""
SEEDS = (21, 22, 23)
OURS, FEDBUFF, FLARE, LEANEST = "hetertrain", "fedbuff", "flare", "leanest"
"""The sides beside Flower's strategies. The last is Flower tuned for bytes."""
LEAN_FLEETS, FLARE_FLEET = ("mixed", "equal"), "mixed"
ROUNDS_PER_SECOND_MAX = 0.5
"""Races of Flower with long rounds mostly sleep. They run side by side up to this sum."""
STAGGER_SECONDS = 1.0
"""They begin so far apart, so that their transfers do not all coincide."""


def run(bench: Bench) -> Results:
    """Race all sides on all fleets.

    Raises:
        HetertrainError: the data or a peer cannot be had, or a process failed.
    """
    contest = Contest(bench, _courses(bench))
    contest.run(tuple(FLEETS))
    return contest.results()


def baselines(bench: Bench, fleets: Sequence[str] = tuple(FLEETS)) -> Results:
    """Race only Flower, FLARE and ``fedbuff`` on ``fleets``.

    Raises:
        HetertrainError: as ``run``.
    """
    contest = Contest(bench, _courses(bench))
    contest.run(fleets, with_ours=False)
    return contest.results()


def compare(sides: Mapping[str, Sequence[Finish]]) -> Results:
    """Hold our medians against the baselines', given each side's runs on one fleet.

    A run that did not finish counts as infinitely slow and large. A ratio is None unless both its
    medians are finite. ``times_sooner`` is against Flower; the fastest peer is Flower or FLARE.
    """
    medians = {name: _median(finishes) for name, finishes in sides.items()}
    ours, fedavg, fedbuff, flare = (
        medians.get(name, Finish()) for name in (OURS, "FedAvg", FEDBUFF, FLARE)
    )
    peers = {name: finish for name, finish in medians.items() if name not in (OURS, FEDBUFF)}
    flower = {name: finish for name, finish in peers.items() if name != FLARE}
    best_name = min(flower, key=lambda name: flower[name].seconds)
    best = flower[best_name]
    peer_name, peer = (FLARE, flare) if flare.seconds < best.seconds else ("flower", best)
    plans = {n: median(f.seconds / (f.round_slowdown or 1) for f in sides[n]) for n in peers}
    # Without the setting that was tuned for bytes, the others' fewest would flatter us.
    has_leanest = isfinite(flower.get(LEANEST, Finish()).megabytes)
    megabytes = min(finish.megabytes for finish in flower.values()) if has_leanest else inf
    return {
        "fastest_peer": peer_name if isfinite(peer.seconds) else None,
        "times_sooner_than_fastest_peer": _ratio(peer.seconds, ours.seconds),
        "times_sooner_than_fastest_planned": _ratio(min(plans.values()), ours.seconds),
        "times_fewer_bytes_than_fastest_peer": _ratio(peer.megabytes, ours.megabytes),
        "times_sooner": _ratio(best.seconds, ours.seconds),
        "times_sooner_than_planned": _ratio(min(plans[n] for n in flower), ours.seconds),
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
        "flare_seconds": _figure(flare.seconds),
        "flare_megabytes": _figure(flare.megabytes),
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
            "finished_in_tuning": found.cost != inf,
            "at_edge_of_grid": " ".join(found.edges),
        }

    def runs(self) -> list[Results]:
        """Return a row for each run."""
        return [
            self._heading()
            | {"learning_rate": self.found.setting.learning_rate, "seed": seed}
            | {name: _figure(value) for name, value in asdict(finish).items()}
            | {"reused": False}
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
        self._our_seconds_max = min(OUR_SECONDS_MAX, self._seconds_max)
        self._is_stored = not (bench.is_tuning or bench.is_quick)
        self._tuner = Tuner(bench.directory, courses, self._seconds_max, bench.is_quick)
        self._sides: list[Side] = []

    def run(self, fleets: Sequence[str], with_ours: bool = True) -> None:
        """Choose the settings, and race. Nothing is tuned while a race for time runs."""
        if FLARE_FLEET in fleets:
            flare_python(self._bench.directory)  # If this fails, no race has been run in vain.
        lean = [Side(f, LEANEST, self._leanest(f)) for f in fleets if f in LEAN_FLEETS]
        with ThreadPoolExecutor(1) as pool:
            # These races are long, and their bytes do not depend on the machine's load.
            racing = pool.submit(self.race_sides, lean)
            sides = [side for fleet in fleets for side in self._soonest(fleet)]
            if with_ours:
                sides += [Side(f, OURS, self._tuner.ours(f, self._our_seconds_max)) for f in fleets]
            for fleet in fleets:
                self.shared_model_seconds(fleet)  # Its runs are recorded for the results.
            racing.result()
        self.race_sides(sides, self._bench.on_progress)

    def race_sides(
        self, sides: Sequence[Side], on_progress: Callable[[float], None] = lambda _share: None
    ) -> None:
        """Run sides in real processes. All but Flower's slow ones have the machine alone."""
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
        for done, group in enumerate(groups, 1):
            if len(group) == 1:
                self._race(*group[0])
            else:
                self._race_together(group)
            on_progress(done / len(groups))

    def results(self) -> Results:
        """Return the comparison for each fleet that was raced, all sides, and all real runs."""
        target = next(iter(self._courses.values())).target
        results: Results = {"target_accuracy": target, "flower_version": FLOWER_VERSION}
        results |= {"flare_version": FLARE_VERSION, "stored_settings": self._is_stored}
        fleets = [name for name in self._courses if any(s.fleet == name for s in self._sides)]
        for fleet in fleets:
            sides = {s.name: list(s.finishes.values()) for s in self._sides if s.fleet == fleet}
            ideal = {"shared_model_seconds": _figure(self.shared_model_seconds(fleet))}
            results[fleet] = compare(sides) | ideal
        ordered = sorted(self._sides, key=lambda side: fleets.index(side.fleet))
        return results | {
            "flower_runs_reused": 0,
            "fedbuff_runs_reused": 0,
            "flower_tuning": [_tuning(f, found) for f in fleets for found in self._flower(f)],
            "flare_tuning": [_tuning(f, found) for f in fleets for found in self._flare(f)],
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

    def _soonest(self, fleet: str) -> list[Side]:
        """Return the baselines that race for time."""
        tuner, names = self._tuner, ("FedAvg", "FedAdam", FEDBUFF)
        if self._is_stored:
            winners = [tuned.found(fleet, name) for name in names]
        else:
            winners = [tuner.soonest(fleet, "FedAvg"), tuner.soonest_optimizer(fleet)]
            winners.append(tuner.fedbuff(fleet))
        sides = [Side(fleet, found.setting.scheme, found) for found in winners]
        if recipes := self._flare(fleet):
            best = min(recipes, key=lambda found: found.cost)
            if not best.setting.scheme.startswith("FedOpt"):
                raise HetertrainError(f"FLARE is soonest with {best.setting!r}, which has no race")
            sides.append(Side(fleet, FLARE, best))
        return sides

    def _leanest(self, fleet: str) -> Found:
        return tuned.found(fleet, LEANEST) if self._is_stored else self._tuner.leanest(fleet)

    def _flower(self, fleet: str) -> list[Found]:
        if self._is_stored:
            return [tuned.found(fleet, n) for n in STRATEGIES if n in tuned.SETTINGS[fleet]]
        return [self._tuner.soonest(fleet, name) for name in STRATEGIES]

    def _flare(self, fleet: str) -> list[Found]:
        if fleet != FLARE_FLEET:
            return []
        if self._is_stored:
            return [tuned.found(fleet, FLARE)]
        return [self._tuner.flare(scheme) for scheme in FLARE_SCHEMES]

    def _race_together(self, races: Sequence[tuple[Side, int]]) -> None:
        """Start no clock before all processes are up: their imports would slow running races."""
        all_ready = threading.Barrier(len(races))

        def race(side: Side, seed: int) -> None:
            try:
                self._race(side, seed, lambda: time.sleep(STAGGER_SECONDS * all_ready.wait()))
            except threading.BrokenBarrierError:
                return  # Another race has failed, and its error says why.
            except BaseException:
                all_ready.abort()
                raise

        with ThreadPoolExecutor(len(races)) as pool:
            for future in [pool.submit(race, side, seed) for side, seed in races]:
                future.result()

    def _race(self, side: Side, seed: int, await_start: Callable[[], None] = lambda: None) -> None:
        setting, directory = side.found.setting, self._bench.directory
        race = Race(self._courses[side.fleet], setting, seed, self._bench.new_directory())
        limit = self._our_seconds_max if side.name == OURS else CONFIRM_MARGIN * self._seconds_max
        if setting.is_flower:
            side.finishes[seed] = race.flower(flower_python(directory), limit, await_start)
        elif setting.is_flare:
            try:
                side.finishes[seed] = race.flare(flare_python(directory), limit)
            except HetertrainError:  # One crash of a peer must not void the hour's other races.
                race = Race(self._courses[side.fleet], setting, seed, self._bench.new_directory())
                side.finishes[seed] = race.flare(flare_python(directory), limit)
        else:
            side.finishes[seed] = race.hetertrain(limit)

    def _key(self, fleet: str, setting: Setting, seed: int) -> object:
        course = self._courses[fleet]
        return (FLOWER_VERSION, setting, seed, course.nodes, course.target, self._seconds_max)

    def _rounds_per_second(self, side: Side) -> float:
        """Return how busy a race is; infinite: it needs the machine alone."""
        course, setting = self._courses[side.fleet], side.found.setting
        if not setting.is_flower:
            return inf
        return 1 / setting.planned_seconds(course.nodes, course.initial(0).nbytes, 1)


def _courses(bench: Bench) -> dict[str, Course]:
    data, target = (fashion("train"), fashion("t10k")), bench.choose(TARGET, TARGET_QUICK)
    return {name: Course(nodes, *data, target) for name, nodes in FLEETS.items()}


def _tuning(fleet: str, found: Found) -> Results:
    return {
        "fleet": fleet,
        "setting": f"{found.setting.scheme} {found.setting}",
        "virtual_seconds": _figure(found.cost),
        "seeds": len(found.totals),
        "candidates": found.candidates,
        "at_edge_of_grid": " ".join(found.edges),
    }


def _median(finishes: Sequence[Finish]) -> Finish:
    return Finish(median(f.seconds for f in finishes), median(f.megabytes for f in finishes))


def _count_unfinished(finishes: Sequence[Finish]) -> int:
    return sum(not isfinite(finish.seconds) for finish in finishes)


def _ratio(theirs: float, ours: float) -> float | None:
    return _figure(theirs / ours) if isfinite(ours) else None


def _figure(value: float | None) -> float | None:
    return round(value, 3) if value is not None and isfinite(value) else None
