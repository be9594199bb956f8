"""What the cloud measures is the mean of a job's last versions."""

from __future__ import annotations

from pathlib import Path

import numpy as np

from hetertrain_cloud.control.jobs.models import model_file, order_rollback
from hetertrain_cloud.evaluation.evaluator import Average
from hetertrain_cloud.evaluation.files import EvaluatedModel, ModelFiles
from hetertrain_cloud.store.checkpoints import (
    ROLLBACK_FILE,
    checkpoint_path,
    metadata_of,
    write_model,
)
from hetertrain_core.base.logging import silent_logger
from hetertrain_core.learning.layout import ParameterLayout
from hetertrain_core.protocol.description import ModelDescription
from tests.support.builders import SIZE, make_checkpoint


def test_the_mean_follows_a_job_and_calms_its_noise() -> None:
    rng, average = np.random.default_rng(1), Average()
    first = make_checkpoint(version=1, value=5.0)
    assert np.array_equal(average.add(first).vector, first.vector)
    for version in range(2, 1000):
        # Far away at first, then around 1.
        value = 5.0 if version < 100 else 1.0 + float(rng.normal())
        mean = average.add(make_checkpoint(version=version, value=value))
    assert mean.version == 999
    assert np.allclose(mean.vector, 1.0, atol=0.3)


def test_the_mean_of_an_old_job_follows_a_new_season_within_ten_days() -> None:
    average, versions_a_day = Average(), 6
    for version in range(3000):  # On a test bench, before the cars take turns.
        average.add(make_checkpoint(version=version, value=0.0))
    for turn in range(50 * versions_a_day):
        day = turn / versions_a_day
        model = make_checkpoint(version=3000 + turn, value=float(day >= 40))
        mean = average.add(model, now=day * 86_400)
    assert np.allclose(mean.vector, 1.0, atol=0.1)


def test_a_version_goes_out_as_it_was_measured_and_nodes_return_to_the_version_itself(
    tmp_path: Path,
) -> None:
    layout = ParameterLayout.of({"w": np.zeros(SIZE, np.float32)}, {"w"})
    itself, mean = make_checkpoint(7, value=1.0), make_checkpoint(7, value=2.0)
    write_model(checkpoint_path(tmp_path / "checkpoints", 7), layout, itself, {})
    assert metadata_of(model_file(tmp_path, 7))["digest"] == itself.digest()

    ModelFiles(tmp_path, ModelDescription(layout), silent_logger()).write(
        EvaluatedModel(mean, "{}")
    )
    assert metadata_of(model_file(tmp_path, 7))["digest"] == mean.digest()
    order_rollback(tmp_path, 7)
    assert metadata_of(tmp_path / ROLLBACK_FILE)["digest"] == itself.digest()
