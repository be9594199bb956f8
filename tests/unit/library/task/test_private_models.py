"""What a private job trains of a model, and which models it cannot train."""

import re
from unittest.mock import Mock, patch

import numpy as np
import pytest

from hetertrain._task import Node, build_model, layout_of
from hetertrain._task.private import SUITABILITY_KEY, examine, recorded_in
from hetertrain_cloud.aggregator.initial_model import from_task
from hetertrain_cloud.evaluation.evaluator import Average
from hetertrain_cloud.key_holder.noise import simulated_noise
from hetertrain_cloud.schemas.options.privacy_options import PrivacyOptions
from hetertrain_core.base.errors import TaskError
from hetertrain_core.protocol.model import Checkpoint
from hetertrain_lab.sim.learning.fleet_task import FleetTask
from hetertrain_lab.sim.private_fleet import PrivateFleet
from hetertrain_lab.trial.private import PrivateTrial
from hetertrain_vehicle.trainer.private_step import private_delta
from hetertrain_vehicle.trainer.trainer import Trainer
from tests.support.tasks import frozen_tasks as tasks

SAMPLE = Node(id="sample")
OPTIONS = PrivacyOptions(epsilon=4, vehicles=4, batch_min=2, reports=2, versions=2)
NORM = {"1.weight", "1.bias", "1.running_mean", "1.running_var"}


def fleet_task(task):
    return FleetTask(f"{tasks.__name__}:{task.__name__}", {}, 0, {})


@pytest.mark.parametrize(
    ("task", "frozen"),
    [
        (tasks.Line, set()),
        (tasks.MasterWeights, set()),
        (tasks.FrozenMiddle, {"1.weight", "1.bias"}),
        (tasks.LeftOut, {"0.weight", "0.bias"}),
        (tasks.FrozenNorm, NORM),
    ],
)
def test_noise_changes_what_is_trained_and_no_bit_of_the_rest(task, frozen):
    fleet, average = fleet_task(task), Average()
    versions = PrivateFleet(fleet, [fleet.trainer(SAMPLE)], OPTIONS, simulated_noise(0), 0).run()
    *_, released = map(average.add, (fleet.initial, *versions))
    before, after = (
        fleet.layout.unflatten(each.vector, each.integers) for each in (fleet.initial, released)
    )
    same = {name for name in before if before[name].tobytes() == after[name].tobytes()}
    assert same - {"1.num_batches_tracked"} == frozen


@pytest.mark.parametrize("task", [tasks.LeftOut, tasks.SecondOptimiser])
def test_a_vehicle_reports_nothing_of_what_the_tasks_optimiser_leaves_out(task):
    trainer = Trainer(task(), SAMPLE)
    base, integers = trainer.vector()
    delta, failure = private_delta(trainer, base, integers, steps=2, learning_rate=0.1)
    moved = {name for name, each in trainer.layout.unflatten(delta, integers).items() if each.any()}
    assert (moved, failure) == ({"1.weight", "1.bias"}, None)


def test_an_average_keeps_the_sign_of_zero():
    average, version = Average(), Checkpoint(0, np.float32([-0.0, 0.0]), np.zeros(0, np.int64))
    average.add(version)
    assert average.add(version).vector.tobytes() == version.vector.tobytes()


def test_the_aggregator_knows_an_installed_tasks_frozen_tensors_under_the_same_digest():
    task = tasks.LeftOut()
    layout = from_task(f"{tasks.__name__}:LeftOut", 0, print, is_private=True).layout
    assert layout.frozen == {"0.weight", "0.bias"}
    assert layout.digest == layout_of(task, build_model(task, None)).digest


@pytest.mark.parametrize("sample", [None, SAMPLE])
@pytest.mark.parametrize(
    ("task", "text"),
    [
        (tasks.Normalised, "1.running_mean, 1.running_var .* Use GroupNorm"),
        (tasks.InstanceNormalised, "2.running_mean, 2.running_var .* Use GroupNorm"),
        (tasks.MovingWithExample, "changes the buffers 1.centre, .* 'local'"),
        (tasks.NothingToTrain, "nothing to train.* Unfreeze"),
    ],
)
def test_an_obstacle_is_named_with_its_remedy_also_without_data(task, text, sample):
    (obstacle,) = examine(task(), sample).obstacles
    assert re.search(text, obstacle)


@pytest.mark.parametrize("sample", [None, SAMPLE])
@pytest.mark.parametrize(
    "task",
    [
        tasks.FrozenMiddle,
        tasks.WithoutStatistics,
        tasks.FrozenNorm,
        tasks.UnsharedNorm,
        tasks.LocalStatistics,
    ],
)
def test_frozen_and_local_layers_are_no_obstacle(task, sample):
    found = examine(task(), sample)
    assert (found.obstacles, found.warnings) == ((), ())


@pytest.mark.parametrize(
    ("harmless", "harmful", "name"),
    [
        (tasks.Constant, tasks.Moving, "1.centre"),
        (tasks.LeftOut, tasks.SecondOptimiser, "0.weight"),
    ],
)
def test_what_only_data_can_decide_is_a_warning_without_a_sample(harmless, harmful, name):
    assert examine(harmless()) == examine(harmful())
    assert name in examine(harmful()).warnings[0]
    assert name in examine(harmful(), SAMPLE).obstacles[0]
    found = examine(harmless(), SAMPLE)
    assert (found.obstacles, found.warnings) == ((), ())


def test_malformed_findings_in_a_model_file_are_refused():
    with pytest.raises(TaskError, match="malformed"):
        recorded_in({SUITABILITY_KEY: '{"frozen": 3}'})


def warnings_of_trial(task):
    with patch("hetertrain_lab.trial.private.run_plain_job", side_effect=TaskError("skipped")):
        return PrivateTrial(fleet_task(task), [SAMPLE], 1, 0).compare(OPTIONS, Mock()).warnings


def test_try_names_the_obstacles_of_job_create_and_no_harmless_buffer():
    (obstacle,) = examine(tasks.Normalised()).obstacles
    assert f"{obstacle}. job create refuses such a model" in warnings_of_trial(tasks.Normalised)
    assert "initial values" not in " ".join(warnings_of_trial(tasks.FrozenNorm))
    with pytest.raises(TaskError, match="nothing to train"):
        warnings_of_trial(tasks.NothingToTrain)
