"""A large fleet on the road evaluates on samples: a job's evaluation and store, in virtual time."""

import random
from collections import Counter, defaultdict
from dataclasses import replace
from functools import partial
from types import SimpleNamespace

import pytest

from hetertrain_cloud.decisions.divergence import Point, find_divergence
from hetertrain_cloud.evaluation.files import EvaluatedModel
from hetertrain_cloud.evaluation.job import EvaluationSetup
from hetertrain_cloud.evaluation.sampling import CHECKS_MAX, SAMPLE_NODES, round_share
from hetertrain_cloud.schemas.options.job_options import JobOptions
from hetertrain_cloud.store.history import JobHistory
from hetertrain_cloud.store.supervisor_files import GROUPS_FILE
from hetertrain_core.aggregation.pacing.budget import Budget
from hetertrain_core.evaluation.evaluation import Headline, Result
from hetertrain_core.evaluation.messages import EvaluationPlan, EvaluationReport
from hetertrain_core.evaluation.outliers import AGREEMENT, compare
from hetertrain_core.evaluation.sample import place_of
from hetertrain_core.link.downlink.evaluation_server import EvaluationServer
from hetertrain_core.protocol.frames import pack, unpack
from hetertrain_core.protocol.messages import GATEWAY_ROLE
from hetertrain_core.protocol.traffic import Traffic
from hetertrain_lab.sim.simulator import memory_directory
from tests.support.builders import make_state
from tests.support.cloud.jobs.job_driver import start

HOUR, DAY, STEP_HOURS = 3600, 86_400, 2
BUSES, BROKEN = {f"car-{n}" for n in range(5)}, "car-7"
MAE = Headline("mae", "min")
GATEWAY = make_state("depot", role=GATEWAY_ROLE, plan="", moments=0, active=0)


class Road:
    """Each car makes two trips a day. Five buses have five times the cars' error."""

    def __init__(self, folder, count, gateway=None, **options):
        self.folder, self.gateway, self.history = folder, gateway, JobHistory(folder)
        self.options = JobOptions(evaluate_on_nodes=True, outliers="suspend", **options)
        self.rng, self.now, self.version = random.Random(1), 0.0, 0
        self.cars = [make_state(f"car-{n}", plan="") for n in range(count)]
        self.scale = {car.node: self.rng.lognormvariate(0, 0.3) for car in self.cars}
        self.scale |= dict.fromkeys(BUSES, 5.0)
        self.broken, self.season, self.plateau_at, self.harmed_from = set(), 1, None, 10**9
        self.asked, self.open_hours, self.models = defaultdict(set), Counter(), Counter()
        self.cell = EvaluationServer({}, None, lambda plan: plan, Traffic())
        GROUPS_FILE.write(folder, (tuple(map(place_of, BUSES)),))
        self.start()

    def start(self):
        self.driver = start(self.folder, evaluation=EvaluationSetup(self.options))
        self.on_nodes = self.driver.evaluation.on_nodes
        self.on_nodes._elapsed = lambda now: now
        self.driver.start(self.now)
        self.rounds = self.on_nodes.rounds

    def plan_for(self, state, server=None):
        server, sent = server or self.driver.cell.evaluation, []
        server.publish = lambda _topic, plan: sent.append(plan)
        server.on_heartbeat(state, self.now)
        server.forget(state.node)
        return sent[0]

    def result(self, node, candidate):
        error = self.season * self.scale[node] * (1 + 1 / (candidate.version + 1))
        error *= 3 if candidate.version >= self.harmed_from else 1
        mae, agreement = (100.0, 0.0) if node in self.broken else (error, 0.9)
        said = {"version": candidate.version, "request": candidate.request}
        return Result(node=node, metrics={"mae": mae, AGREEMENT: agreement}, **said)

    def answer(self, cars):
        if self.gateway:
            self.cell.offer(unpack(pack(self.plan_for(self.gateway))), {})
        server = self.cell if self.gateway else self.driver.cell.evaluation
        for car in cars:
            if owed := self.plan_for(car, server).candidates:
                self.asked[owed[0].request].add(car.node)
                self.models[int(self.now // DAY)] += len(owed)
                server.note(results := tuple(self.result(car.node, each) for each in owed))
                sender = (self.gateway or car).node
                self.on_nodes.take(EvaluationReport(node=sender, results=results), self.now)

    def drive(self, days):
        on_nodes, online = self.on_nodes, self.driver.cell.downlink.nodes
        for _ in range(int(days * 24 / STEP_HOURS)):
            cars = self.rng.sample(self.cars, len(self.cars) * STEP_HOURS // 12)
            if self.plateau_at is None:
                self.version += 1
                model = replace(self.driver.machine.checkpoint, version=self.version)
                on_nodes.count([SimpleNamespace(node=car.node) for car in cars], self.version)
                on_nodes.propose(partial(EvaluatedModel, model, "{}"), self.now, ends_sync=False)
            if self.gateway:
                online["depot"] = replace(self.gateway, votes=(len(cars), 0))
            else:
                online.update((car.node, car) for car in cars)
            on_nodes.tick(self.now)
            online.clear()
            self.driver.tick(self.now)
            self.answer(cars)
            self.open_hours[self.rounds.challenger] += STEP_HOURS * self.rounds.is_open
            self.now += STEP_HOURS * HOUR
        return self

    @property
    def record(self):
        return next(r for r in self.history.newest_evaluations("nodes", 2) if r.is_complete)


@pytest.fixture
def make(monkeypatch):
    def build(count, **more):
        roads.append(road := Road(folder, count, **more))
        monkeypatch.setattr(
            type(road.driver.cell.downlink.turns),
            "plateau_seconds",
            lambda _, now: 0.0 if road.plateau_at is None else now - road.plateau_at,
        )
        monkeypatch.setattr(type(road.driver.cell), "tick", lambda *_: None)
        return road

    roads = []
    with memory_directory() as folder:
        yield build
        roads[0].driver.close(roads[0].now)


def test_a_fleet_of_64_is_asked_as_a_whole(make):
    road = make(64).drive(3)
    assert not road.rounds.samples
    assert road.record.needed == 33
    assert type(road.plan_for(GATEWAY)) is EvaluationPlan


@pytest.mark.slow
@pytest.mark.parametrize(
    ("count", "gateway"),
    [
        pytest.param(300, None, marks=pytest.mark.soak),
        (300, GATEWAY),
        pytest.param(3000, None, marks=pytest.mark.soak),
        pytest.param(3000, GATEWAY, marks=pytest.mark.soak),
    ],
)
def test_samples_reach_every_car_and_keep_buses_and_a_broken_car_in_view(make, count, gateway):
    road = make(count, gateway=gateway)
    road.broken = {BROKEN}
    road.drive(14 if count == 300 else 25)
    rounds = list(road.asked.values())
    times = Counter(node for each in rounds for node in each - BUSES - {BROKEN})
    assert len(times) == count - 6
    assert max(times.values()) <= len(rounds) / 2 + 1
    assert max(map(len, rounds)) <= 2 * SAMPLE_NODES + min(CHECKS_MAX, count / 5)
    assert max(road.open_hours.values()) <= 8
    assert BUSES | {BROKEN} <= rounds[-2]
    assert road.on_nodes.watch.doubted == {BROKEN}
    assert not road.on_nodes.watch.suspended  # It does the others no harm.
    assert road.record.summary.sample.fleet == pytest.approx(count, rel=0.35)
    assert len(rounds[-2]) == pytest.approx(count * round_share(count, 3 * DAY), rel=0.5)


@pytest.mark.slow
def test_a_round_of_3000_cars_asks_few_and_closes_within_hours(make):
    road = make(3000).drive(1)
    assert max(map(len, road.asked.values())) <= 3 * SAMPLE_NODES
    assert max(road.open_hours.values()) <= 6


@pytest.mark.slow
def test_watched_cars_count_for_their_group_but_not_for_the_fleet(make):
    road = make(300, evaluation_seconds=3 * DAY).drive(5.5)
    record = road.record
    stored = {each.node: each.metrics["mae"] for each in road.history.results(record.version)}
    sampled = [value for node, value in stored.items() if record.summary.sample.counts(node)]
    assert stored.keys() >= BUSES
    assert not record.left_out
    assert len(sampled) + record.num_absent == SAMPLE_NODES
    assert record.summary.metrics["mae"] == pytest.approx(sum(sampled) / len(sampled))
    assert record.summary.basis("mae") == f"{len(sampled)} nodes sampled from about 300"
    counted = {"mae": replace(record.summary.figures["mae"], examples=900)}
    summary = replace(record.summary, figures=counted, is_held_out=True)
    assert summary.basis("mae").endswith("about 300, with 900 examples")
    assert road.driver.evaluation.comparisons.newest.models[1].gain.nodes == len(sampled)


def test_a_car_without_budget_is_not_asked(make):
    road, car = make(3).drive(0.1), make_state("car-0", plan="")
    assert road.plan_for(car).candidates
    spending = road.driver.cell.downlink.turns.spending
    spending.budget = Budget.of(1, 100)
    spending.judge(replace(car, month_bytes=10**7), 1, None)
    assert not road.plan_for(car).candidates


def test_a_restart_keeps_the_sample_and_its_figure(make):
    road = make(300).drive(2)
    road.driver.close(road.now)
    samples, summary = road.rounds.samples, road.record.summary
    road.start()
    assert road.rounds.samples == samples
    road.on_nodes.tick(road.now)
    road.driver.tick(road.now)
    assert road.record.summary == summary


@pytest.mark.slow
def test_a_plateau_costs_a_fraction_of_the_first_day_and_winter_is_noticed(make):
    road = make(300).drive(3)
    road.plateau_at = road.now
    road.drive(15)
    comparisons = road.driver.evaluation.comparisons
    assert sum(road.models[day] for day in range(6, 18)) / 12 < road.models[0] / 20
    assert not comparisons.drifted_at
    road.season = 1.8
    road.drive(7)
    assert comparisons.drifted_at


@pytest.mark.slow
def test_harm_by_a_suspended_car_is_rolled_back(make):
    road = make(300, evaluation_seconds=DAY).drive(2)
    road.broken, road.harmed_from = {"car-0"}, road.version
    road.drive(4)
    (rollback,) = road.on_nodes.rollbacks
    assert rollback.to < road.harmed_from <= rollback.harmed


@pytest.mark.parametrize(
    ("options", "needed"), [({"stop_when": "mae < 0.1"}, 33), ({"evaluation_nodes": 100}, 100)]
)
def test_options_get_the_answers_that_they_need(make, options, needed):
    record = make(300, **options).drive(2).record
    assert record.summary.answered >= record.needed == needed


@pytest.mark.slow
def test_a_fleet_that_shrinks_is_asked_as_a_whole_again(make):
    road = make(300, gateway=GATEWAY).drive(2)
    del road.cars[12:]
    assert road.drive(16).record.summary.sample is None


def test_outliers_that_outnumber_the_sample_still_differ():
    results = [Result(node=f"n{n}", metrics={"mae": 50.0 if n < 9 else 1.0}) for n in range(12)]
    watched = {each.node for each in results[:9]}
    assert {n for n, each in compare(MAE, results, watched).items() if each.differs} == watched


def test_one_watched_car_does_not_hide_the_divergence_of_samples():
    same = {"nodes": 64, "by_node": {BROKEN: 100.0}, "rival": 1.0, "is_sample": True}
    points = [Point(n, value, panel=n, **same) for n, value in enumerate((1.0, 9.0, 9.0, 9.0))]
    assert find_divergence(MAE, points, in_a_row=3)
