"""One seed's story: releases amid faults, then calm, in which everything must mend."""

from collections import Counter
from copy import deepcopy
from pathlib import Path
from random import Random

from hetertrain_cloud.decisions.lifecycle import UNDER_WAY, Phase
from hetertrain_core.releases.standing import Standing
from hetertrain_lab.sim.simulator import memory_directory
from hetertrain_lab.sim.stories.releases.car import KINDS, Car
from hetertrain_lab.sim.stories.releases.checks import CarWatch, check_cloud, require
from hetertrain_lab.sim.stories.releases.cloud import ReleaseCloud

TICK_SECONDS = 20.0
TROUBLED_TICKS, CALM_TICKS = 120, 30
CALM_TICK_SECONDS = 60.0
DAY_SECONDS = 86_400.0
CARS_MAX, RELEASES_MAX = 6, 8
GROWING_SEEDS, GROWING_TICKS = 4, 40
"""One story in so many goes on with a new class, for so many ticks."""
SUPERSEDING_SEEDS, SUPERSEDING_SEED = 10, 7
"""In one story of so many, the operator does not wait for a release under way."""
OLD, NEW = ("calm",), ("calm", "hasty")
PROGRAMS: list[list[tuple[str, ...]]] = [[OLD], [NEW], [OLD, NEW]]
REGIONS = ({"region": "north"}, {"region": "south"})


def simulate_releases(seed: int) -> Counter[str]:
    """Run one story; return how often each thing happened.

    Raises:
        AssertionError: an invariant is broken.
    """
    with memory_directory() as folder:
        story = Story(folder, Random(seed))  # noqa: S311
        story.supersedes = seed % SUPERSEDING_SEEDS == SUPERSEDING_SEED
        story.trouble()
        story.calm()
        if seed % GROWING_SEEDS == 0:
            story.grow()
    return story.counts


class Story:
    """A small fleet, its operator and its bad luck."""

    def __init__(self, folder: Path, chance: Random) -> None:
        self._chance, self._now = chance, 0.0
        self.counts: Counter[str] = Counter()
        self.cloud = ReleaseCloud(folder / "cloud", chance)
        self._backup = deepcopy(self.cloud.stored)
        self._watches: list[CarWatch] = []
        self._rates: dict[str, float] = {}
        self.supersedes = False
        for _ in range(chance.randint(1, 4)):
            self._enrol()

    def trouble(self) -> None:
        """Release models while things go wrong."""
        for _ in range(TROUBLED_TICKS):
            self.troubled_tick()

    def troubled_tick(self) -> None:
        """Let the operator, the cars and their bad luck act once."""
        self._operate()
        for watch in self._watches:
            self._travel(watch.car)
            self._harm(watch)
        self._tick(TICK_SECONDS)

    def calm(self) -> None:
        """End all faults, and insist on progress."""
        cloud = self.cloud
        for shadow in (each for each in cloud.offered() if each.state == Phase.SHADOW):
            cloud.roll_back(shadow)
        for car in (watch.car for watch in self._watches):
            if car.flipped:  # Files are verified at the next start.
                car.switch_off(self._now)
            car.is_on, car.has_link, car.drives = True, True, False
            car.disk.cut_in = car.disk.full_in = None
        self._settle()
        for watch in self._watches:
            watch.check_settled()
        for step in cloud.advance(self._now + 2 * DAY_SECONDS):
            if step.rollout.state == Phase.ROLLING_OUT:
                require(
                    step.is_stalled and step.reason, "a stall raises an alert", step.rollout.name
                )
                self.counts["stalled rollouts"] += 1
                cloud.roll_back(step.rollout)
        last = cloud.release("good", {}, 1.0, 20, self._now)
        for watch in self._watches:  # No later release can hide what this cut leaves behind.
            watch.car.disk.cut_in = self._chance.randrange(40)
        self._settle()
        for car in (watch.car for watch in self._watches):
            require(car.current == last, "the next release reaches every car", car.name)
        require(
            cloud.stored.rollouts[last].state == Phase.COMPLETE, "a good release completes", "last"
        )

    def grow(self) -> None:
        """Release a model with one more class, while programs are updated and downgraded."""
        cloud, chance, cars = self.cloud, self._chance, [watch.car for watch in self._watches]
        old = cloud.release("good", {}, 1.0, 20, self._now, classes=OLD)
        self._settle()
        for car in cars:
            car.update_program([OLD])
        new = cloud.release("good", {}, chance.choice((0.3, 1)), 1, self._now, classes=NEW)
        for _ in range(GROWING_TICKS):
            for car in cars:
                self._travel(car)
                if car.disk.cut_in is None and self._happens("cut", 0.06):
                    car.disk.cut_in = chance.randrange(60)
                if chance.random() < 0.05:
                    car.update_program(chance.choice(PROGRAMS))
                    self.counts["changed programs"] += 1
            self._tick(TICK_SECONDS)
        for car in cars:
            car.has_link, car.drives, car.disk.cut_in = True, False, None
        self._settle()
        for car in (each for each in cars if not each.can_run(new)):
            require(car.current == old, "an old program keeps a model", car.name)
        for car in cars:
            car.update_program([OLD, NEW])
        self._settle()
        for car in cars:
            require(car.current == new, "an updated program gets the release", car.name)

    def _settle(self) -> None:
        """Run until no vehicle has had news for longer than any retry takes."""
        before, quiet = None, 0
        for _ in range(10 * CALM_TICKS):
            for watch in self._watches:
                watch.car.is_on = True
            self._tick(CALM_TICK_SECONDS)
            said = [(s.release, s.state, s.is_good) for w in self._watches for s in w.car.states]
            before, quiet = said, quiet + 1 if said == before else 0
            is_done = all(
                s == Standing.TAKEN_BACK or (s == Standing.IN_USE and good) for _, s, good in said
            )
            if quiet >= (5 if is_done else CALM_TICKS):
                return
        require(False, "the fleet comes to rest", "all")

    def _tick(self, seconds: float) -> None:
        self._now = self._time_after(seconds)
        for watch in self._watches:
            try:
                if watch.car.is_on:
                    watch.car.tick(self._now)
            except Exception as error:  # whatever it is, the agent would have ended
                raise AssertionError(f"the agent always starts and runs ({error!r})") from error
            watch.check()
        steps = self.cloud.advance(self._now)
        check_cloud(self.cloud, steps)
        self.counts["automatic take-backs"] += sum(
            s.rollout.state == Phase.TAKEN_BACK for s in steps
        )

    def _time_after(self, seconds: float) -> float:
        return self._now + seconds

    def _happens(self, what: str, rate: float) -> bool:
        """Each story leaves some faults out and has more of others, so that none hides the rest."""
        if what not in self._rates:
            self._rates[what] = rate * self._chance.choice((0, 1, 1, 3))
        return self._chance.random() < self._rates[what]

    def _new_car(self, name: str) -> Car:
        return Car(name, self.cloud, self._chance, self.counts)

    def _enrol(self) -> None:
        car = self._new_car(f"car-{len(self._watches)}")
        self.cloud.fleet[car.name] = self._chance.choice(REGIONS)
        self._watches.append(CarWatch(car, self.cloud))

    def _operate(self) -> None:
        cloud, chance, offered = self.cloud, self._chance, self.cloud.offered()
        is_free = all(each.state not in UNDER_WAY for each in offered)
        is_free = is_free or (self.supersedes and chance.random() < 0.2)
        if any(each.state == Phase.SUPERSEDED for each in offered):
            self.counts["ticks with a superseded release"] += 1
        if is_free and len(cloud.models) < RELEASES_MAX and chance.random() < 0.3:
            labels, share = chance.choice(({}, {}, {}, {}, *REGIONS)), chance.choice((0.3, 1, 1))
            kind, vehicles = chance.choice(KINDS), chance.choice((1, 1, 20))
            is_shadow = bool(offered) and self._happens("shadow", 0.2)
            cloud.release(kind, labels, share, vehicles, self._now, is_shadow=is_shadow)
            self.counts["releases"] += 1
            self.counts["releases during a trial"] += any(
                s.state == Standing.IN_USE and s.is_good is None
                for w in self._watches
                for s in w.car.states
            )
        if offered and offered[0].state == Phase.SHADOW and chance.random() < 0.15:
            self.counts["shadows in cars"] += any(watch.car.shadow for watch in self._watches)
            cloud.promote(offered[0], self._now)
        elif offered and self._happens("take-back", 0.02):
            self._backup = deepcopy(cloud.stored)  # The worst moment for one.
            cloud.roll_back(chance.choice([offered[0], *offered]))
        if len(self._watches) < CARS_MAX and self._happens("enrolment", 0.02):
            self._enrol()
            self.counts["late enrolments"] += 1
        if self._happens("backup", 0.015):
            self._backup = deepcopy(cloud.stored)
        if self._happens("restore", 0.012):
            cloud.stored = deepcopy(self._backup)
            self.counts["restores"] += 1
            for watch in self._watches:
                watch.car.disconnect(self._now)

    def _travel(self, car: Car) -> None:
        chance = self._chance
        if not car.is_on:
            car.is_on = chance.random() < 0.3
        elif self._happens("ignition", 0.02):
            car.switch_off(self._now)
        car.drives = chance.random() < 0.85 if car.drives else self._happens("trip", 0.06)
        car.has_link = not self._happens("tunnel", 0.03) if car.has_link else chance.random() < 0.15
        if not car.has_link:
            car.disconnect(self._now)

    def _harm(self, watch: CarWatch) -> None:
        car, chance, cloud = watch.car, self._chance, self.cloud
        if car.disk.cut_in is None and self._happens("cut", 0.06):
            car.disk.cut_in = chance.randrange(60)
        if car.disk.full_in is None and self._happens("full", 0.02):
            car.disk.full_in = chance.randrange(20)
        elif car.disk.full_in == 0 and chance.random() < 0.2:
            car.disk.full_in = None
        if self._happens("flip", 0.015):
            car.flip()
        if self._happens("label", 0.005):
            labels = cloud.fleet[car.name] = chance.choice(REGIONS)
            watch.unfit |= {
                n for n, each in cloud.models.items() if each.labels not in ({}, labels)
            }
