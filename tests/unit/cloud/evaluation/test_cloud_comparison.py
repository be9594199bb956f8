"""On the cloud's data, too, the best and the released versions are evaluated again."""

from __future__ import annotations

from queue import Queue
from types import SimpleNamespace

import pytest

from hetertrain_cloud.aggregator.driver import JobDriver
from hetertrain_cloud.control.findings.divergence import judge
from hetertrain_cloud.control.jobs.models import best
from hetertrain_cloud.evaluation.evaluator import Evaluated, Evaluator
from hetertrain_cloud.evaluation.job import EvaluationSetup
from hetertrain_cloud.schemas.options.job_options import JobOptions
from hetertrain_cloud.store.history import JobHistory
from hetertrain_cloud.store.records.comparison_record import COMPARISON_NOTE
from hetertrain_cloud.store.supervisor_files import RELEASED_FILE, ReleasedVersions
from hetertrain_core.base.logging import silent_logger
from hetertrain_core.evaluation.evaluation import Result
from hetertrain_core.learning.policy import SYNC_PRESETS, WeightPolicy
from hetertrain_core.link.downlink.downlink import Downlink
from hetertrain_core.protocol.model import Checkpoint
from tests.support.builders import SilentLink, SlowDisk
from tests.support.cloud.jobs.job_driver import LAYOUT, TENSORS, make_versions


class Scripted(Evaluator):
    """Takes a model's error from a function of its version."""

    def evaluate(self, checkpoint):
        metrics = {"mae": self.error_of(checkpoint.version)}
        result = Result(node="cloud", metrics=metrics, version=checkpoint.version)
        return Evaluated(checkpoint, checkpoint.digest(), result)


def start(directory, data, found):
    evaluator = Scripted(None, None, LAYOUT, found.put, lambda: (None, None))
    evaluator.error_of = data
    options = JobOptions(headline_metric="mae", headline_direction="min")
    driver = JobDriver(
        downlink=Downlink("fleet", "cloud"),
        layout=LAYOUT,
        initial=Checkpoint(0, *LAYOUT.flatten(TENSORS)),
        policy=SYNC_PRESETS["fedasync"],
        weights=WeightPolicy(),
        run_id="run",
        directory=directory,
        evaluation=EvaluationSetup(options, {}, evaluator.offer, evaluator.compare_with),
        link=SilentLink(),
        wall_seconds=lambda: 1e9,
        log=silent_logger(),
    )
    driver.start(0.0)
    evaluator.start()
    return driver, evaluator


def live(directory, data, *, versions, then=None):
    """Run the job's aggregator for some versions; ``then``: its data after the first of them."""
    driver, evaluator = start(directory, data, found := Queue())
    if best(directory) is not None:
        driver.evaluation.take_cloud(found.get(timeout=60), 0.0)
    for _ in range(versions):
        make_versions(driver, 1)
        driver.evaluation.take_cloud(found.get(timeout=60), 0.0)
        evaluator.error_of = then or data
    evaluator.stop()
    driver.close(0.0)
    history = JobHistory(directory)
    return SimpleNamespace(
        best=best(directory),
        mae=lambda version: history.measured(version)["mae"],
        comparison=COMPARISON_NOTE.read(history),
        divergence=judge(history, history.headline(), best(directory)),
    )


def summer(version):
    return 1 / (1 + version)


def winter(version):
    return 100 / (1 + version)


def test_best_models_do_not_pile_up_behind_a_slow_disk_and_the_last_is_kept(tmp_path):
    driver, evaluator = start(tmp_path, summer, found := Queue())
    disk = SlowDisk()
    for minute in range(5):
        driver.store.writer = None
        make_versions(driver, 1)
        driver.evaluation.take_cloud(found.get(timeout=60), 60.0 * minute)
        driver.store.commit(60.0 * minute)
        driver.store.writer = disk
        driver.evaluation.tick(60.0 * minute + 30)
        driver.store.commit(60.0 * minute + 30)
        while lanes := [job.lane for job in disk.jobs if job.lane != "file"]:
            driver.written(disk.perform(lanes[0]), 60.0 * minute + 30)
    evaluator.stop()
    assert len(disk.jobs) == 1
    driver.close(300.0)
    assert best(tmp_path) == 5


def test_a_start_renews_the_best_versions_score_without_a_new_version(tmp_path):
    top = live(tmp_path, summer, versions=3).best
    job = live(tmp_path, winter, versions=0)
    assert (job.best, job.mae(top)) == (top, winter(top))
    assert job.comparison.of(top).has_drifted


def test_data_that_changes_while_a_job_runs_is_drift_and_no_divergence(tmp_path):
    released = live(tmp_path, summer, versions=3).best
    RELEASED_FILE.write(tmp_path, ReleasedVersions((released,), (released,)))

    job = live(tmp_path, summer, versions=6, then=winter)

    assert (job.best, job.divergence) == (released + 6, None)
    assert job.mae(released) == winter(released)
    compared = job.comparison.of(released)
    assert compared.has_drifted
    assert compared.gain.share == pytest.approx(1 - winter(job.best) / winter(released))


def test_a_warm_start_that_stands_for_a_release_is_compared_on_the_present_data(tmp_path):
    RELEASED_FILE.write(tmp_path, ReleasedVersions((0,)))
    driver, evaluator = start(tmp_path, summer, found := Queue())
    driver._begin(0.0)
    driver.evaluation.take_cloud(found.get(timeout=60), 0.0)
    make_versions(driver, 1)
    driver.evaluation.take_cloud(found.get(timeout=60), 0.0)
    evaluator.stop()
    driver.close(0.0)
    assert COMPARISON_NOTE.read(JobHistory(tmp_path)).of(0).gain.share == pytest.approx(0.5)

    job = live(tmp_path, winter, versions=2)
    assert job.comparison.of(0).gain.share == pytest.approx(1 - winter(job.best) / winter(0))


def test_new_versions_that_are_worse_on_the_same_data_still_diverge_after_drift(tmp_path):
    top = live(tmp_path, summer, versions=3).best
    job = live(tmp_path, lambda version: 5.0 if version <= top else 50.0, versions=4)
    assert (job.divergence.best_version, job.divergence.best) == (top, 5.0)
