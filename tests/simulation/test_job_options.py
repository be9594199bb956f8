"""A scenario can set each option of a job, or is told why that would have no effect."""

from __future__ import annotations

import re

import pytest

from hetertrain_cloud.schemas.options.job_options import JobOptions
from hetertrain_cloud.store.history import JobHistory
from hetertrain_core.base.errors import SettingsError
from hetertrain_lab.sim.private.fleet import SimulatedPrivateFleet
from hetertrain_lab.sim.scenario import REFUSED_OPTIONS, parse_scenario
from hetertrain_lab.sim.simulator import SimulatedFleet, simulate

FLEET = {
    "name": "options",
    "seconds": 60,
    "vehicles": [{"count": 3, "step_seconds": (0.3, 0.5)}],
    "learning": {"parameters": 20},
}
DRIVING = {"task": "hetertrain_lab.driving:DrivingTask"}
ON_NODES = {"evaluate_on_nodes": True}
PRIVATE = {"privacy": {"reports": 2, "batch_min": 2}}


def policy(driver):
    return driver.machine.policy


def standing(driver):
    return driver.evaluation.standing


SIMULATED = {
    "policy": ("fedavg", {}, policy),
    "sync_seconds": (7, {}, policy),
    "sync_deadline_seconds": (7, {}, policy),
    "cut_seconds": (7, {}, policy),
    "cut_fraction": (0.9, {}, policy),
    "pace_steps": (7, {}, policy),
    "pace_seconds": (7, {}, policy),
    "compression": ("off", {}, policy),
    "parameters": ({"learning_rate": 0.5}, {}, policy),
    "pacing": ("fixed", {}, lambda driver: driver.turns.steps),
    "megabytes_per_month": (5, {}, lambda driver: driver.turns.spending.budget),
    "server_rate": (0.3, {}, lambda driver: driver.machine.weights),
    "strategy": ("fedadam", {}, lambda driver: driver._strategy),
    "strategy_options": ({"proximal_mu": 0.1}, {}, lambda driver: driver._strategy),
    "fix_batch_norm": ("off", {}, lambda driver: driver.machine.batch_norm.mode),
    "shared_moment": ("off", {}, lambda driver: driver.machine.rules.shares_moments),
    "class_offset": ("off", {}, lambda driver: driver.turns.training.offsets_classes),
    "keep_journal": (True, {}, lambda driver: driver._keep_journal),
    "max_versions": (3, {}, lambda driver: driver._max_versions),
    "evaluate_on_nodes": (True, {}, lambda driver: driver.evaluation is None),
    "evaluation_seconds": (7, ON_NODES, lambda driver: driver.evaluation.on_nodes._options),
    "evaluation_nodes": (2, ON_NODES, lambda driver: driver.evaluation.on_nodes._needed(0.0)),
    "outliers": ("ignore", ON_NODES, lambda driver: driver.versions.files.description),
    "headline_metric": ("error", ON_NODES, lambda driver: standing(driver)._name),
    "headline_direction": (
        "min",
        ON_NODES | {"headline_metric": "score"},
        lambda driver: standing(driver).headline,
    ),
    "stop_when": ("mse < 1", ON_NODES, lambda driver: standing(driver)._rule),
    "privacy": (PRIVATE["privacy"], {}, type),
    "deadline_days": (2, PRIVATE, lambda driver: driver.timetable.seconds),
}
"""By option: a value, the options that it needs, and the part of the driver that it changes."""


def fleet_of(directory, job, **more):
    scenario = parse_scenario(FLEET | {"job": job} | more)
    kind = SimulatedFleet if scenario.privacy is None else SimulatedPrivateFleet
    return kind(scenario, 1, directory)


def test_only_the_options_that_state_a_pace_make_vehicles_train_all_the_time():
    jobs = {
        name: JobOptions(**needed | {name: value}) for name, (value, needed, _) in SIMULATED.items()
    }
    fixed = {name for name, job in jobs.items() if job.privacy is None and not job.turn_steps()}
    assert fixed == {"pacing", "policy", "pace_seconds"}


def test_every_job_option_is_either_simulated_or_refused():
    assert sorted([*SIMULATED, *REFUSED_OPTIONS]) == sorted(JobOptions.model_fields)


@pytest.mark.variations
@pytest.mark.parametrize("name", SIMULATED)
def test_an_option_reaches_the_simulated_driver(name, tmp_path):
    value, needed, part_of = SIMULATED[name]
    more = {"learning": DRIVING} if name == "parameters" else {}

    parts = []
    for number, job in enumerate((needed, needed, needed | {name: value})):
        cloud = fleet_of(tmp_path / str(number), job, **more).cloud
        cloud.start()
        parts.append(part_of(cloud.driver))
        cloud.dismantle()

    assert parts[0] == parts[1] != parts[2]


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        *(({"job": {name: 1}}, f"job.{name}: {why}") for name, why in REFUSED_OPTIONS.items()),
        ({"job": {"max_version": 3}}, "job.max_version: unknown key: did you mean max_versions?"),
        ({"job": {"max_versions": 0}}, "max_versions: Input should be greater than"),
        ({"job": {"stop_when": "mse < 1"}}, "job.stop_when: the simulated cloud evaluates nothing"),
        ({"job": {"headline_metric": "mse"}}, "job.headline_metric: it needs learning.task or"),
        ({"job": {"parameters": {"width": 3}}}, "job.parameters: it needs learning.task"),
        ({"job": {"policy": "ssp"}, "policy": "sap"}, "give policy at the top or in [job]"),
        ({"job": {"cut_seconds": 1}, "sync": {"cut_seconds": 2}}, "it is also set in [sync]"),
        ({"job": PRIVATE | {"cut_seconds": 1}}, "a private job cannot have cut_seconds"),
    ],
)
def test_an_option_without_effect_is_refused_by_name(changes, message):
    with pytest.raises(SettingsError, match=re.escape(message)):
        parse_scenario(FLEET | changes)


def test_an_option_means_the_same_at_the_top_and_in_the_job_table():
    options = {"policy": "fedbuff", "pace_steps": 3}

    assert parse_scenario(FLEET | {"job": options}) == parse_scenario(FLEET | options | {"job": {}})


@pytest.mark.variations
@pytest.mark.parametrize(
    "more",
    [
        {},
        {"gateways": {"count": 1}},
        {"policy": "fedavg", "job": ON_NODES},
        {"job": {"privacy": {"reports": 9, "batch_min": 2}}, "seconds": 3600},
    ],
    ids=["direct", "gateway", "evaluated", "private"],
)
def test_a_run_ends_at_max_versions(more):
    scenario = parse_scenario(FLEET | more | {"job": more.get("job", {}) | {"max_versions": 3}})

    result = simulate(scenario, 1)

    assert result.versions == 3
    assert result.seconds < scenario.seconds


@pytest.mark.slow
def test_a_run_ends_when_its_stop_rule_holds(tmp_path):
    job = ON_NODES | {"stop_when": "mse < 1000 for 2", "evaluation_seconds": 5}
    fleet = fleet_of(tmp_path, job)

    result = fleet.run()

    assert fleet.cloud.outcome.startswith("the target mse < 1000 was met 2 times in a row")
    assert result.seconds < FLEET["seconds"]


@pytest.mark.slow
def test_the_task_and_the_report_follow_the_jobs_parameters_and_headline(tmp_path):
    job = {"parameters": {"learning_rate": 0.002}, "headline_direction": "min"}
    fleet = fleet_of(tmp_path, job, learning=DRIVING, seconds=8)
    fleet.is_checked = False

    result = fleet.run()

    assert fleet.lesson.task.parameters.learning_rate == 0.002
    assert JobHistory(fleet.cloud.directory).row(1)["parameters"] == job["parameters"]
    assert (result.headline.name, result.headline.direction) == ("r2", "min")
