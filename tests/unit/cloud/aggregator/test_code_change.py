"""An aggregator that starts with other code keeps the job's history, and its model if that fits."""

from dataclasses import replace

import numpy as np
import pytest
from safetensors.numpy import load_file

from hetertrain_cloud.aggregator.code_change import CodeChange
from hetertrain_cloud.aggregator.driver import JobDriver
from hetertrain_cloud.aggregator.replay import replay
from hetertrain_cloud.control.jobs.doubts import release_doubts
from hetertrain_cloud.control.jobs.job_code import misfit
from hetertrain_cloud.control.jobs.models import best, model_file, order_rollback
from hetertrain_cloud.evaluation.files import EvaluatedModel
from hetertrain_cloud.evaluation.job import EvaluationSetup
from hetertrain_cloud.schemas.options.job_options import JobOptions
from hetertrain_cloud.store.history import JobHistory
from hetertrain_cloud.store.records.code_record import code_at
from hetertrain_core.base.errors import SettingsError
from hetertrain_core.base.logging import silent_logger
from hetertrain_core.evaluation.evaluation import Result
from hetertrain_core.evaluation.messages import EvaluationReport
from hetertrain_core.learning.layout import ParameterLayout
from hetertrain_core.learning.policy import SYNC_PRESETS, WeightPolicy
from hetertrain_core.link.downlink.downlink import Downlink
from hetertrain_core.protocol.model import Checkpoint
from tests.support.builders import SIZE, SilentLink, make_update

SHAPES = {"a": 2, "b": SIZE - 2}
REORDERED, RESHAPED = {"b": SIZE - 2, "a": 2}, {"a": 3, "b": SIZE - 3}


def layout_of(shapes, local=()):
    return ParameterLayout.of(
        {n: np.zeros(s, np.float32) for n, s in shapes.items()}, shapes, local
    )


def start(directory, package="old", shapes=SHAPES, first=0.0, **code):
    layout = layout_of(shapes)
    return JobDriver(
        downlink=Downlink("fleet", "cloud"),
        layout=layout,
        initial=Checkpoint(0, np.full(SIZE, first, np.float32), np.empty(0, np.int64)),
        policy=SYNC_PRESETS["fedasync"],
        weights=WeightPolicy(),
        run_id="000000010000",
        directory=directory,
        keep_journal=True,
        package=package,
        link=SilentLink(),
        wall_seconds=lambda: 1e9,
        log=silent_logger(),
        **code,
    )


def train(driver, num, run_id=None):
    gate = driver.machine.gate
    for _ in range(num):
        version = driver.machine.checkpoint.version
        update = make_update("n0", version, base_version=version)
        update = replace(update, layout=gate.layout, run_id=run_id or gate.run_id)
        driver._take_cell(update, float(version))
        driver.tick(float(version))


@pytest.fixture
def trained(tmp_path):
    """A job at version 13 whose best is 4; its newest checkpoint is 10."""
    driver = start(tmp_path)
    driver.start(0.0)
    train(driver, 4)
    driver.versions.files.write(EvaluatedModel(driver.machine.checkpoint, "{}"))
    driver.versions.files.mark_best(4)
    train(driver, 9)
    driver.close(0.0)
    return driver


def rows(directory, after):
    found = JobHistory(directory).after(after)
    return [(row["version"], row["rolled_back_to"], row["package"]) for row in found]


def weights(directory, version):
    return {name: each.tolist() for name, each in load_file(model_file(directory, version)).items()}


def test_the_best_and_the_newest_model_become_versions_of_the_new_code_once(tmp_path, trained):
    old_best = weights(tmp_path, 4)
    for _ in range(2):
        driver = start(tmp_path, "new", code_number=1)
        driver.close(0.0)
    assert rows(tmp_path, 12) == [(13, None, "old"), (14, 4, "new"), (15, 13, "new")]
    assert (best(tmp_path), weights(tmp_path, 14)) == (14, old_best)
    assert driver.machine.checkpoint.digest() == trained.machine.checkpoint.digest()
    assert [code_at(JobHistory(tmp_path), v).code.number for v in (13, 14)] == [0, 1]


def test_an_update_of_the_old_code_is_not_merged_and_the_whole_job_replays(tmp_path, trained):
    driver = start(tmp_path, "new")
    driver.start(0.0)
    train(driver, 1, trained.machine.gate.run_id)
    assert driver.machine.checkpoint.version == 15
    train(driver, 2)
    driver.close(0.0)
    found = replay(tmp_path, layout_of(SHAPES))
    assert (found.first_version, found.last_version, found.is_clean) == (0, 17, True)


@pytest.mark.usefixtures("trained")
def test_tensors_in_another_order_keep_their_values(tmp_path):
    before = weights(tmp_path, 4), weights(tmp_path, 10)
    start(tmp_path, "new", REORDERED).close(0.0)
    assert (weights(tmp_path, 14), weights(tmp_path, 15)) == before


@pytest.mark.usefixtures("trained")
def test_tensors_that_do_not_fit_are_named_and_nothing_changes(tmp_path):
    with pytest.raises(SettingsError, match=r"tensor 'a'.*--new-model"):
        start(tmp_path, "new", RESHAPED)
    assert (rows(tmp_path, 13), best(tmp_path)) == ([], 4)


@pytest.mark.usefixtures("trained")
@pytest.mark.parametrize("shapes", [SHAPES, RESHAPED])
def test_a_new_generation_begins_a_new_model_under_the_same_history(tmp_path, shapes):
    driver = start(tmp_path, "new", shapes, 7.0, generation=1)
    assert (driver.machine.checkpoint.vector == 7).all()
    driver.start(0.0)
    train(driver, 2)
    driver.close(0.0)
    again = start(tmp_path, "new", shapes, 7.0, generation=1)
    assert again.machine.checkpoint.digest() == driver.machine.checkpoint.digest()
    assert rows(tmp_path, 12)[:2] == [(13, None, "old"), (14, None, "new")]
    assert best(tmp_path) is None
    assert replay(tmp_path, layout_of(shapes)).is_clean
    assert "untrained" in release_doubts(JobHistory(tmp_path), "fleet", 14)[0]


@pytest.mark.usefixtures("trained")
def test_a_rollback_to_a_model_that_no_longer_fits_does_not_stop_the_job(tmp_path):
    start(tmp_path, "new", RESHAPED, generation=1).close(0.0)
    order_rollback(tmp_path, 4)
    assert start(tmp_path, "new", RESHAPED, generation=1).machine.checkpoint.version == 14


@pytest.fixture(params=["new model, corrected again", "rollback to 0"])
def untrained(request, tmp_path):
    """A driver that evaluates on nodes, and whose newest version is a copy of an untrained one."""
    driver = start(tmp_path)
    driver.start(0.0)
    driver._begin(0.0)
    train(driver, 3)
    driver.close(0.0)
    code = {}
    if request.param == "rollback to 0":
        order_rollback(tmp_path, 0)
    else:
        start(tmp_path, generation=1).close(0.0)
        code = {"generation": 1, "code_number": 1}
    options = JobOptions(evaluate_on_nodes=True, evaluation_seconds=10, stop_when="mae <= 5")
    driver = start(tmp_path, evaluation=EvaluationSetup(options), **code)
    driver.start(0.0)
    driver._begin(0.0)
    yield driver
    driver.close(100.0)


def evaluate(driver, now, *errors):
    """Complete a round; ``errors``: of each car, for the challenger and then the incumbent."""
    for moment in (now, now + 1):
        driver.evaluation.tick(moment)
        driver.tick(moment)
    for entry, values in zip(driver.evaluation.on_nodes.rounds.on_offer, errors, strict=True):
        asked = {"version": entry.candidate.version, "request": entry.candidate.request}
        results = (Result(node=f"n{n}", metrics={"mae": v}, **asked) for n, v in enumerate(values))
        driver._take_cell(EvaluationReport(node="n0", results=tuple(results)), now + 1)
    for moment in (now + 2, now + 3):
        driver.evaluation.tick(moment)
        driver.tick(moment)


def test_a_copy_of_an_untrained_model_ends_no_job_and_loses_as_version_0_does(tmp_path, untrained):
    first = untrained.machine.checkpoint.version
    evaluate(untrained, 0.0, [2, 2, 2, 3])
    assert (best(tmp_path), untrained.evaluation.standing.outcome) == (None, "")
    train(untrained, 1)
    evaluate(untrained, 50.0, [1.9, 1.9, 1.9, 9000], [2, 2, 2, 3])
    assert best(tmp_path) == first + 1


def test_a_release_of_a_copy_of_an_untrained_model_is_warned_of(tmp_path, untrained):
    version = untrained.machine.checkpoint.version
    assert "untrained" in " ".join(release_doubts(JobHistory(tmp_path), "fleet", version))


def test_a_job_without_versions_begins_with_the_model_of_its_new_code(tmp_path):
    start(tmp_path).close(0.0)
    checkpoint = start(tmp_path, "new", RESHAPED, 7.0, code_number=1).machine.checkpoint
    assert (checkpoint.version, set(checkpoint.vector)) == (0, {7.0})


@pytest.mark.usefixtures("trained")
@pytest.mark.parametrize("step", ["note", "replace_best"])
def test_a_change_that_a_crash_interrupts_is_completed(tmp_path, monkeypatch, step):
    old_best = weights(tmp_path, 4)
    with monkeypatch.context() as patch:
        patch.setattr(CodeChange, step, lambda *_: 1 / 0)
        with pytest.raises(ZeroDivisionError):
            start(tmp_path, "new")
    start(tmp_path, "new").close(0.0)
    assert JobHistory(tmp_path).row(best(tmp_path))["package"] == "new"
    assert weights(tmp_path, best(tmp_path)) == old_best


@pytest.mark.parametrize(
    ("new", "text"),
    [
        (layout_of(REORDERED), ""),
        (layout_of(SHAPES | {"c": 1}, ["c"]), ""),
        (layout_of(SHAPES | {"c": 1}), "tensor 'c' is new"),
        (layout_of(SHAPES, ["a"]), "the new code does not train and share tensor 'a'"),
        (layout_of(RESHAPED), "tensor 'a' has shape (2,), and (3,) in the new code"),
    ],
)
def test_a_model_fits_if_its_trained_tensors_are_the_same(new, text):
    assert misfit(layout_of(SHAPES), new) == text
