"""Training that a rollback has discarded never becomes a job's best version."""

import sqlite3
from contextlib import closing
from dataclasses import replace

import numpy as np
import pytest

from hetertrain_cloud.aggregator.driver import JobDriver
from hetertrain_cloud.control.jobs.models import best, model_file, order_rollback
from hetertrain_cloud.evaluation.evaluator import Evaluated
from hetertrain_cloud.evaluation.job import EvaluationSetup
from hetertrain_cloud.schemas.options.job_options import JobOptions
from hetertrain_cloud.store import history
from hetertrain_cloud.store.checkpoints import metadata_of
from hetertrain_cloud.store.history import JobHistory
from hetertrain_cloud.store.suspects import ROLLBACKS_NOTE, OwnRollback
from hetertrain_core.base.logging import silent_logger
from hetertrain_core.evaluation.evaluation import Result
from hetertrain_core.evaluation.messages import EvaluationReport
from hetertrain_core.learning.layout import ParameterLayout
from hetertrain_core.learning.policy import SYNC_PRESETS, WeightPolicy
from hetertrain_core.link.downlink.downlink import Downlink
from hetertrain_core.protocol.model import Checkpoint
from hetertrain_core.protocol.topics import CLOUD_CELL
from hetertrain_core.storage.store import FILE
from tests.support.builders import SIZE, SilentLink, make_update

LAYOUT = ParameterLayout.of({"a": np.zeros(SIZE, np.float32)}, ["a"], ())


class Job:
    """A driver whose versions have the errors that a test dictates, and otherwise a high one."""

    def __init__(self, directory, *, is_in_cloud):
        self.directory, self.is_in_cloud = directory, is_in_cloud
        self.errors, self.asked, self.now, self.driver = {}, [], 0.0, None
        self.restart()
        self.answer()

    def restart(self, **code):
        if self.driver is not None:
            self.driver.close(self.now)
        setup = EvaluationSetup(JobOptions(evaluate_on_nodes=True, evaluation_seconds=10))
        if self.is_in_cloud:
            setup = EvaluationSetup(JobOptions(evaluate_on_nodes=False), in_cloud=self.asked.append)
        self.driver = JobDriver(
            downlink=Downlink("fleet", "cloud"),
            layout=LAYOUT,
            initial=Checkpoint(0, np.zeros(SIZE, np.float32), np.empty(0, np.int64)),
            policy=SYNC_PRESETS["fedasync"],
            weights=WeightPolicy(),
            run_id="000000010000",
            directory=self.directory,
            evaluation=setup,
            link=SilentLink(),
            wall_seconds=lambda: 1e9,
            log=silent_logger(),
            **code,
        )
        self.driver.start(self.now)
        self.driver._begin(self.now)
        self.wait()

    def wait(self):
        for _ in range(3):
            self.now += 11
            self.driver.evaluation.tick(self.now)
            self.driver.tick(self.now)

    def train(self, error, *, is_answered=True):
        """Make a version, and return its number."""
        gate, base = self.driver.machine.gate, self.driver.machine.checkpoint.version
        update = make_update("n0", base, base_version=base)
        self.driver._take_cell(replace(update, layout=gate.layout, run_id=gate.run_id), self.now)
        self.errors[base + 1] = error
        self.wait()
        if is_answered:
            self.answer()
        return base + 1

    def questions(self):
        if self.is_in_cloud:
            return [self.asked.pop(0) for _ in range(len(self.asked))]
        return [each.candidate for each in self.driver.evaluation.on_nodes.rounds.on_offer]

    def answer(self, questions=None):
        for each in self.questions() if questions is None else questions:
            metrics = {"mae": self.errors.get(each.version, 100.0)}
            if self.is_in_cloud:
                result = Result(node=CLOUD_CELL, metrics=metrics)
                self.driver.evaluation.take_cloud(Evaluated(each, each.digest(), result), self.now)
            else:
                asked = {"version": each.version, "request": each.request}
                results = (Result(node="n0", metrics=metrics, **asked),)
                self.driver._take_cell(EvaluationReport(node="n0", results=results), self.now)
        self.wait()

    def keep(self, version):
        model_file(self.directory, version, is_promoted=True)
        return version

    def roll_back(self, version, **code):
        order_rollback(self.directory, version)
        self.restart(**code)

    @property
    def best(self):
        return best(self.directory)


@pytest.fixture(params=["nodes", "cloud"])
def job(request, tmp_path):
    made = Job(tmp_path, is_in_cloud=request.param == "cloud")
    yield made
    made.driver.close(made.now)


def test_an_evaluation_that_ends_after_the_rollback_chooses_nothing(job):
    sound = job.train(5)
    job.train(1, is_answered=False)
    late = job.questions()

    job.roll_back(sound)
    job.answer(late)
    assert job.best == sound

    job.answer()
    assert job.train(4) == job.best  # It need not beat the discarded version.
    assert not any(e.is_open for e in JobHistory(job.directory).evaluations([2]).values())


def test_a_discarded_best_version_gives_way_also_after_restarts(job, tmp_path):
    job.train(1)

    job.roll_back(0)
    assert job.best is None
    job.answer()
    later = job.train(50)
    job.restart()
    job.answer()

    assert job.best == later
    driver = job.driver
    driver.versions.write_final(tmp_path / "final", driver.machine.checkpoint, "{}")
    assert metadata_of(tmp_path / "final")["version"] == str(later)


def test_a_rollback_to_a_discarded_version_discards_the_training_since_the_first(job):
    sound, first_branch = job.keep(job.train(5)), job.keep(job.train(3))
    job.roll_back(sound)
    job.answer()
    second_branch = job.train(1)
    assert job.best == second_branch

    job.roll_back(first_branch)
    job.answer()

    assert job.best != second_branch
    assert job.train(2) == job.best


def test_an_automatic_rollback_discards_too(job):
    sound, harmed = job.train(5), job.train(1)
    ordered = [OwnRollback(nodes=("odd",), harmed=harmed, to=sound)]
    ROLLBACKS_NOTE.write(job.driver.store, ordered)

    job.restart()

    assert job.best == sound
    job.answer()
    assert job.train(4) == job.best


def test_new_code_does_not_carry_a_discarded_best_version_over(job):
    sound, discarded = job.keep(job.train(5)), job.train(1)

    job.roll_back(sound, package="new", code_number=1)

    rows = JobHistory(job.directory).after(discarded)
    assert {row["rolled_back_to"] for row in rows} == {sound}


def test_a_job_that_an_earlier_release_has_rolled_back_is_repaired_at_its_start(job, monkeypatch):
    sound, discarded = job.keep(job.train(5)), job.train(1)
    later = job.train(50), job.train(40)
    job.driver.close(job.now)
    with closing(sqlite3.connect(job.directory / FILE)) as database, database:
        database.execute("DELETE FROM notes WHERE name = 'copies'")
        database.execute(
            "UPDATE versions SET rolled_back_to = ? WHERE version = ?", (sound, later[0])
        )
    job.driver = None
    assert job.best == discarded

    monkeypatch.setattr(history, "VERSIONS_BYTES_MAX", 1)  # The rollback's row is deleted soon.
    job.restart()
    job.answer()
    assert job.best != discarded
    job.train(30)
    assert JobHistory(job.directory).row(later[0]) is None or not job.is_in_cloud
    job.driver.versions.files.mark_best(discarded)
    job.restart()
    assert job.best != discarded
