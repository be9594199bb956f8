"""Takes one car through a canary period, with the product's ``Installation`` and ``hear``.

Until the cloud decides, nothing that it does changes a car's course. So a course is computed once,
by the minutes driven, and many fleets can use it.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from itertools import batched, islice
from typing import NamedTuple

import numpy as np

from hetertrain_bench.learning.verdicts.cases import Agent, Case
from hetertrain_bench.learning.verdicts.schedules import draw_schedules
from hetertrain_bench.learning.verdicts.sources import ROUTE_MINUTES, Values
from hetertrain_cloud.control.releases.rollout.assigned_releases import needs_more
from hetertrain_cloud.control.releases.rollout.rollout import hear
from hetertrain_cloud.control.releases.rollout.rollout_state import Rollout
from hetertrain_core.releases.canary.detections import COSTS
from hetertrain_core.releases.canary.disagreement import DisagreementReport
from hetertrain_core.releases.canary.shadow import PairReport
from hetertrain_core.releases.record import ReleaseRecord
from hetertrain_core.releases.release import Manifest, ReleaseFile
from hetertrain_core.releases.standing import NO_REASON
from hetertrain_vehicle.releases import installation
from hetertrain_vehicle.releases.progress import DiskContents, ReleaseProgress
from hetertrain_vehicle.releases.release_states import release_states

OLD, NEW = RELEASES = "old", "new"
HISTORY_MINUTES, MINUTES_MAX = (120, 481), 720
HEARTBEAT_MINUTES = frozenset((*range(5, 30, 5), *range(30, 120, 10), *range(120, MINUTES_MAX, 20)))
"""A car judges and tells the cloud after these minutes of driving, and around each power cut."""
LATER_MINUTES = 40
"""After its canary period, it does so at this interval."""
DETECTOR_LAPS, MEANS_MINUTES = 3, 600
"""A detector's rare events then go on for about a year, and other errors for two weeks."""
Minute = dict[str, tuple[float, float]]
"""By metric, the old and the new model's value."""


class Course(NamedTuple):
    """How the new release fares in one car, unless the cloud rolls it back."""

    records: list[ReleaseRecord]
    """What the cloud knows, by the minutes driven. The last record ends the canary period."""
    contrast: float
    """The truth: the contrast of the two models' long-run means in this car."""
    more: Iterator[ReleaseRecord]
    later: list[ReleaseRecord]
    """The records of the minutes in which the cloud asks for more, as far as they were needed."""

    def record(self, minutes: int) -> ReleaseRecord:
        """Return what the cloud knows once the car has compared for so many minutes, from 1."""
        self.later.extend(islice(self.more, max(0, minutes - len(self.records) - len(self.later))))
        known = self.later if minutes > len(self.records) and self.later else self.records
        return known[min(minutes - len(self.records) * (known is self.later), len(known)) - 1]


def rollout_of(case: Case, digest: str = NEW) -> Rollout:
    """Return a release with the default options, as the cloud begins it."""
    return Rollout(
        name=digest,
        job="bench",
        digest=digest,
        frame=b"",
        labels={},
        shares=case.shares,
        vehicles_min=1,
        watch="" if case.has_defaults and digest == OLD else case.metric.watch,
        has_default_rule=case.has_defaults,
        has_default_stages=case.has_defaults,
    )


def draw_course(rng: np.random.Generator, route: Values, case: Case, agent: Agent) -> Course:
    """Let a car use the old release, and then try the new one."""
    car, route, _ = use_old_release(rng, route, case, agent)
    car.install(NEW)
    route *= case.weather * np.array([[1.0], [case.factor]])
    records, cuts = [car.heartbeat()[NEW]], set[float]()
    if case.trips:
        cuts = set(draw_schedules(rng, 1, case.trips).lengths.cumsum().round().tolist())
    for minute, values in enumerate(_minutes(rng, case, route[:, :MINUTES_MAX]), 1):
        car.drive(values)
        is_due = minute in HEARTBEAT_MINUTES or (values and case.report_minutes > 1)
        if is_due or cuts & {minute, minute + 1} or not car.is_comparing:
            car.heartbeat(loses_power=minute in cuts)
        records.append(car.records[NEW])
        if not car.is_comparing:
            break
    more = _go_on(car, rng.spawn(1)[0], case, np.roll(route, -len(records), axis=1))
    return Course(records, case.metric.contrast(route), more, [])


def _go_on(
    car: Car, rng: np.random.Generator, case: Case, route: Values
) -> Iterator[ReleaseRecord]:
    """Yield the records of each further minute for which a last stage waits."""
    car.ask_for_more()
    is_detector = case.metric.rule.metric in COSTS
    route = np.tile(route, DETECTOR_LAPS) if is_detector else route[:, :MEANS_MINUTES]
    for block in batched(_minutes(rng, case, route), LATER_MINUTES, strict=False):
        if car.is_comparing:
            car.drive_on(block)
            yield from [car.records[NEW]] * (len(block) - 1) + [car.heartbeat()[NEW]]


def use_old_release(
    rng: np.random.Generator, route: Values, case: Case, agent: Agent
) -> tuple[Car, Values, int]:
    """Return a car after two to eight hours, the route from there on, and the minutes driven."""
    car, history = Car(case, agent), rng.integers(*HISTORY_MINUTES)
    route = np.roll(route, rng.integers(ROUTE_MINUTES), axis=1)
    car.install(OLD)
    for values in _minutes(rng, case, route[:, -history:]):
        car.drive(values)
    car.heartbeat()
    return car, route, int(history)


def _minutes(rng: np.random.Generator, case: Case, errors: Values) -> Iterator[Minute]:
    columns = {name: each.tolist() for name, each in case.metric.reports(rng, errors).items()}
    for minute in range(errors.shape[1]):
        due = columns.items() if minute % case.report_minutes == 0 else ()
        yield {name: (old[minute], new[minute]) for name, (old, new) in due}


class Car:
    """An agent with its disk in memory, and the cloud's records of it."""

    def __init__(self, case: Case, agent: Agent) -> None:
        self._case, self._agent, self._now = case, agent, 0.0
        self._rollouts = {name: rollout_of(case, name) for name in RELEASES}
        self._disk, self._saved, self._order = (
            DiskContents(),
            ReleaseProgress().model_dump(),
            installation.AssignedRelease(),
        )
        self.records: dict[str, ReleaseRecord] = {}
        self._start()

    @property
    def is_comparing(self) -> bool:
        """Whether the new release's canary period goes on."""
        return self._machine.progress.trials[NEW].is_running

    def install(self, name: str) -> None:
        """Activate one of the ``RELEASES``."""
        files = {"model": ReleaseFile(sha256=str(RELEASES.index(name)) * 64, bytes=0)}
        number, watch, reports = (
            RELEASES.index(name) + 1,
            self._rollouts[name].watch,
            self._case.reports,
        )
        manifest = Manifest(
            job="bench", number=number, version=0, files=files, watch=watch, reports=reports
        )
        self._disk = replace(self._disk, whole={**self._disk.whole, name: manifest})
        self._order = installation.AssignedRelease(
            installation.ReleaseOffer(name, b"", manifest, ())
        )
        self._start()

    def ask_for_more(self) -> None:
        """Give the order that the cloud gives while its last stage lacks evidence."""
        last = replace(self._rollouts[NEW], shares=(1.0,))
        self._order = replace(self._order, unproven=[NEW] * needs_more(last, self.records[NEW]))
        self._machine.take(self._order, self._now)
        self._perform_effects()

    def drive(self, values: Minute, disagreements: Iterable[float] = ()) -> None:
        """Let a minute pass, in which the application reports errors or disagreements."""
        machine, active, shadow = self._machine, self._disk.current, self._disk.shadow
        self._now += 60
        machine.progress.pass_time(60, self._disk)
        own = active, {name: pair[active == NEW] for name, pair in values.items()}
        if values or disagreements:
            machine.report([own, PairReport(shadow, active, values)] if shadow else [own])
        machine.report(DisagreementReport(shadow, active, each) for each in disagreements)

    def drive_on(self, minutes: Sequence[Minute]) -> None:
        """Drive many minutes. A detector's many empty pairs go straight to the canary period."""
        trial = self._machine.progress.trials[NEW]
        for values in minutes:
            if trial.pairs and trial.pairs.counts and not any(map(any, values.values())):
                trial.pairs.differences.add(0.0)
                trial.pairs.pass_time(60)
            else:
                self.drive(values)

    def heartbeat(self, *, loses_power: bool = False) -> dict[str, ReleaseRecord]:
        """A power cut loses the last minute, unless that has brought a verdict."""
        self._machine.judge()
        may_restart = self._case.trips or self._disk.current == OLD  # Else saving only costs time.
        if not self._machine.is_saved or (may_restart and not loses_power):
            self._perform_effects()
        states = release_states(self._machine, NO_REASON, self._now)
        self.records = hear(self.records, states, self._rollouts, self._now, is_online=True)
        if loses_power:
            self._start()
        return self.records

    def _start(self) -> None:
        self._machine = installation.Installation(
            ReleaseProgress.model_validate(self._saved),
            allows_shadows=self._agent is Agent.PAIRED,
        )
        self._machine.take(self._order, self._now)
        self._perform_effects()

    def _perform_effects(self) -> None:
        while effect := self._machine.next("", lambda _: True, self._now):
            match effect:
                case installation.Save(progress):
                    self._saved = progress
                case installation.Switch(release):
                    self._disk = replace(self._disk, current=release)
                case installation.SwitchShadow(release):
                    self._disk = replace(self._disk, shadow=release)
            found = self._disk if isinstance(effect, installation.Verify) else None
            self._machine.done(found, "", self._now)
