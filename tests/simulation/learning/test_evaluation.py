"""Evaluation on nodes with the drivers of production, in virtual time."""

from dataclasses import replace
from types import SimpleNamespace

import numpy as np
import pytest
from safetensors.numpy import load_file

from hetertrain import metrics as pooled
from hetertrain_cloud.control.findings.divergence import judge
from hetertrain_cloud.control.jobs.models import best, model_file
from hetertrain_cloud.control.queries.evaluation_view import measurements
from hetertrain_cloud.evaluation import sampling
from hetertrain_cloud.store.history import JobHistory
from hetertrain_core.learning.metrics import check_metrics, statistics_of
from hetertrain_core.link.downlink import evaluation_server
from hetertrain_core.protocol.messages import Trained
from hetertrain_lab.sim.learning.trainers import SyntheticLearner
from hetertrain_lab.sim.scenario import Scenario
from hetertrain_lab.sim.simulator import SimulatedFleet, memory_directory
from tests.support.simulation.evaluation import NEVER, run

SIZE, EXAMPLES = 6000, (900, 90, 10)


def error_of(vector, index):
    """Cars with a higher number have harder data."""
    return float(np.mean((vector - 0.5) ** 2)) * (1 + 9 * index)


class Car(SyntheticLearner):
    def __init__(self, index):
        super().__init__(SIZE, index)
        self.index = index

    def evaluate(self, _command, vector):
        metrics = {"mse": error_of(vector, self.index)}
        return Trained(steps=0, seconds=0, metrics=metrics, evaluated_examples=EXAMPLES[self.index])


@pytest.fixture
def make():
    def fleet(options=None, vehicles=None, seed=1, **more):
        plain = {
            "name": "evaluated",
            "job": options or {},
            "sync": {"evaluate_on_nodes": True},
            "vehicles": [
                {"count": 3, "step_seconds": (0.3, 0.5), "restart_seconds": NEVER}
                | (vehicles or {})
            ],
            "learning": {"parameters": SIZE},
        }
        made = SimulatedFleet(
            Scenario.model_validate(plain | more), seed, directory, is_checked=False
        )
        made.lesson.learner = lambda index, _life: Car(index)
        made.folder = directory / "cloud"
        made.history = JobHistory(made.folder)
        return made

    with memory_directory() as directory:
        yield fleet


def assert_true_figure(fleet, version, cars=(0, 1, 2)):
    vector = load_file(model_file(fleet.folder, version))["x"]
    truth = np.average([error_of(vector, i) for i in cars], weights=[EXAMPLES[i] for i in cars])
    assert fleet.history.measured(version) == {"mse": pytest.approx(truth, rel=1e-9)}


@pytest.mark.soak
@pytest.mark.parametrize("gateways", [0, 2])
@pytest.mark.parametrize("policy", ["sap", "fedavg", "fedbuff", "fedasync", "ssgd"])
def test_a_figure_is_of_the_kept_file_on_all_nodes_under_every_policy(make, policy, gateways):
    fleet = make({"stop_when": "mse <= 0.4 for 2"}, policy=policy, gateways={"count": gateways})
    run(fleet, 60, *fleet.processes)

    rows = fleet.history.metrics()
    assert rows[0]["version"] == 0
    assert best(fleet.folder) == min(rows, key=lambda row: row["metrics"]["mse"])["version"] > 0
    assert_true_figure(fleet, best(fleet.folder))
    assert "was met" in fleet.cloud.driver.evaluation.standing.outcome


@pytest.mark.slow
@pytest.mark.parametrize("gateways", [pytest.param(0, marks=pytest.mark.soak), 2])
def test_cars_outside_the_sample_download_no_candidate(make, monkeypatch, gateways):
    monkeypatch.setattr(sampling, "SAMPLE_NODES", 4)
    fleet = make({"evaluation_seconds": 10}, {"count": 12}, gateways={"count": gateways})
    fleet.lesson.learner = lambda index, _life: Car(index % 3)
    asking, ask = set(), evaluation_server.EvaluationServer.ask

    def note(server, request):
        if (number := server.plan.candidates[0].version) > first and request.node in names:
            asking.add((number, request.node))
        ask(server, request)

    run(fleet, 8, *fleet.processes)
    first = fleet.cloud.driver.evaluation.on_nodes.rounds.challenger
    names = {car.name for car in fleet.vehicles}
    monkeypatch.setattr(evaluation_server.EvaluationServer, "ask", note)
    run(fleet, 40)

    records = [r for r in fleet.history.newest_evaluations("nodes", 9) if r.version > first]
    assert {node for _, node in asking} == names
    assert sum(record.is_complete for record in records) >= 3
    assert len(asking) <= 5 * len(records)


def test_a_candidate_waits_for_cars_that_are_never_online_together(make):
    fleet = make()
    easy, middle, hard = fleet.vehicles
    run(fleet, 40, fleet.cloud, easy)
    easy.crash()
    run(fleet, 200, hard)
    hard.crash()
    (waiting,) = fleet.history.newest_evaluations("nodes", 1)
    assert (waiting.is_complete, waiting.absent) == (False, (easy.name,))
    assert fleet.history.measured(waiting.version) == {}
    fleet.cloud.crash()

    run(fleet, 40, middle)

    assert_true_figure(fleet, waiting.version, cars=(1, 2))
    assert_true_figure(fleet, best(fleet.folder), cars=answered(fleet, best(fleet.folder)))


@pytest.mark.slow
def test_a_hard_car_that_joins_is_no_divergence_but_a_model_that_fails_on_all_is(make, monkeypatch):
    fleet = make({"evaluation_seconds": 10})
    easy, *harder = fleet.vehicles

    def verdict():
        return judge(fleet.history, fleet.history.headline(), best(fleet.folder))

    run(fleet, 40, fleet.cloud, easy)
    run(fleet, 40, *harder)
    assert verdict() is None

    failed = Trained(steps=0, seconds=0, metrics={"mse": float("nan")}, evaluated_examples=10)
    sound, evaluate = load_file(model_file(fleet.folder, best(fleet.folder)))["x"], Car.evaluate

    def fail_unless_best(car, command, vector):
        return evaluate(car, command, vector) if np.array_equal(vector, sound) else failed

    monkeypatch.setattr(Car, "evaluate", fail_unless_best)
    run(fleet, 30)
    assert (verdict().best_version, verdict().value) == (best(fleet.folder), None)


def answered(fleet, version):
    return [int(result.node[-1]) for result in fleet.history.results(version)]


@pytest.mark.slow
@pytest.mark.parametrize(
    "seed", [0, *(pytest.param(each, marks=pytest.mark.soak) for each in range(1, 4))]
)
def test_figures_stay_true_through_crashes_outages_and_roaming(make, seed):
    troubles = {"crash_seconds": 40, "restart_seconds": (1, 5)}
    fleet = make(
        seed=seed,
        seconds=240,
        cloud=troubles,
        gateways={"count": 2} | troubles,
        vehicles=troubles | {"outage_share": 0.2, "roam_seconds": 30},
    )
    fleet.run()
    assert len(fleet.history.metrics()) >= 4
    assert_true_figure(fleet, best(fleet.folder), cars=answered(fleet, best(fleet.folder)))


def test_the_last_version_of_a_short_job_is_evaluated(make):
    fleet = make(policy="fedavg")
    run(fleet, 8, *fleet.processes)
    driver = fleet.cloud.driver
    last = driver.machine.checkpoint.version
    assert not driver.finish()
    run(fleet, 10)
    assert driver.finish()
    assert best(fleet.folder) == driver.machine.checkpoint.version == last > 0


@pytest.mark.slow
@pytest.mark.parametrize(
    "policy", ["sap", "fedavg", pytest.param("fedbuff", marks=pytest.mark.soak)]
)
def test_history_names_new_parameters_only_once_nodes_train_with_them(make, policy):
    fleet = make(policy=policy)
    run(fleet, 20, *fleet.processes)
    fleet.cloud.crash()
    before, fleet.policy = fleet.history.newest(), replace(fleet.policy, parameters='{"rate": 5}')
    run(fleet, 60)
    first, *_, last = fleet.history.after(before)
    assert (first["parameters"], last["parameters"]) == ({}, {"rate": 5})
    assert {car.driver.worker._parameters for car in fleet.vehicles} == {'{"rate": 5}'}


@pytest.mark.slow
@pytest.mark.parametrize("gateways", [0, 1])
def test_a_job_recovers_from_parameters_that_broke_every_trainer(make, gateways):
    fleet = make(policy="fedbuff", gateways={"count": gateways})
    run(fleet, 20, *fleet.processes)

    def fail_on_bad_parameters(car, order):
        def fail():
            car.driver.trainer_failed("the loss is nan", fleet.clock.now)
            later(5, lambda: car.driver.trainer_replaced(fleet.clock.now))

        def later(seconds, action):
            fleet.clock.at(fleet.clock.now + seconds, lambda: car.act(action))

        return lambda command, vector: (
            later(0.1, fail) if "bad" in command.parameters else order(command, vector)
        )

    for car in fleet.vehicles:
        car.driver._trainer = SimpleNamespace(
            command=fail_on_bad_parameters(car, car.trainer.command),
            interrupt=car.trainer.interrupt,
        )
    for parameters in ('{"rate": "bad"}', "{}"):
        fleet.cloud.crash()
        before, fleet.policy = fleet.history.newest(), replace(fleet.policy, parameters=parameters)
        run(fleet, 80)
    assert all(car.driver.uplink.state.train_failures for car in fleet.vehicles)
    assert fleet.history.newest() > before + 3
    assert not any(row["parameters"] for row in fleet.history.after(0))


@pytest.mark.slow
def test_stop_when_keeps_its_count_over_restarts_until_it_has_ended_the_job(make):
    fleet = make({"stop_when": "mse < 1e3 for 3", "evaluation_seconds": 20})

    def run_until_rounds(num):
        for _ in range(200):
            if sum(row["version"] > 0 for row in fleet.history.metrics()) >= num:
                break
            run(fleet, 1)
        return fleet.cloud.driver.evaluation.standing.outcome

    run(fleet, 1, *fleet.processes)
    outcomes = []
    for num in (1, 2, 3, 4):
        outcomes.append(bool(run_until_rounds(num)))
        fleet.cloud.crash()
        run(fleet, 1, fleet.cloud)
    assert outcomes == [False, False, True, False]


def errors_of(vector, index):
    return np.linspace(0, error_of(vector, index), EXAMPLES[index] // 10)


def evaluate_pooled(self, _command, vector):
    errors = errors_of(vector, self.index)
    found = check_metrics(
        {"rmse": pooled.rmse(errors, 0 * errors), "threshold": pooled.quantile(errors, 0.99)}
    )
    sent = {"statistics": statistics_of(found), "evaluated_examples": len(errors)}
    return Trained(steps=0, seconds=0, metrics={n: float(v) for n, v in found.items()}, **sent)


@pytest.mark.slow
@pytest.mark.parametrize("gateways", [0, 2])
def test_pooled_figures_pass_gateways_and_outlive_a_restart(make, monkeypatch, gateways):
    monkeypatch.setattr(Car, "evaluate", evaluate_pooled)
    fleet = make({"stop_when": "rmse <= 1000"}, gateways={"count": gateways})
    run(fleet, 25, *fleet.processes)
    assert "was met" in fleet.cloud.driver.evaluation.standing.outcome
    version = best(fleet.folder)
    fleet.cloud.crash()
    run(fleet, 2, fleet.cloud)

    vector = load_file(model_file(fleet.folder, version))["x"]
    errors = np.concatenate([errors_of(vector, index) for index in range(3)])
    truth = {"rmse": np.mean(errors**2) ** 0.5, "threshold": np.quantile(errors, 0.99)}
    assert fleet.history.measured(version) == pytest.approx(truth, rel=1e-9)
    summary = fleet.history.evaluations([version])[version].summary
    assert summary.basis("threshold") == "pooled over 3 nodes, 100 examples"


@pytest.mark.slow
def test_a_tracker_gets_the_pooled_figure_and_not_the_nodes_mean(make, monkeypatch, tmp_path):
    from hetertrain_cloud.operator.jobs.tracking import TensorBoardTracker, follow
    from tests.support.cloud.jobs.tracking import AT, Api, curve

    monkeypatch.setattr(Car, "evaluate", evaluate_pooled)
    fleet = make()
    run(fleet, 25, *fleet.processes)
    rows = measurements(fleet.history, fleet.history.metrics(10))
    api = Api([row.model_dump(mode="json") for row in rows])
    follow(api.client, "job", TensorBoardTracker("job", AT, str(tmp_path)))

    version = best(fleet.folder)
    vector = load_file(model_file(fleet.folder, version))["x"]
    errors = np.concatenate([errors_of(vector, index) for index in range(3)])
    assert dict(curve(tmp_path, "rmse"))[version] == pytest.approx(np.mean(errors**2) ** 0.5)
