"""A stored job goes on with today's rules, and its vehicles disclose nothing that is new."""

from contextlib import contextmanager
from dataclasses import replace

import numpy as np
import pytest

from hetertrain_cloud.aggregator.assembly import Assembly
from hetertrain_cloud.aggregator.driver import JobDriver
from hetertrain_cloud.aggregator.initial_model import from_task
from hetertrain_cloud.aggregator.job_folder import prepare_job
from hetertrain_cloud.aggregator.journal import read_record
from hetertrain_cloud.aggregator.replay import replay
from hetertrain_cloud.evaluation.job import EvaluationSetup
from hetertrain_cloud.schemas.options.job_options import JobOptions
from hetertrain_cloud.store.history import LADDER
from hetertrain_core.base.logging import silent_logger
from hetertrain_core.learning.recipe import RECIPE
from hetertrain_core.protocol import topics
from hetertrain_core.protocol.events import AggregationRecord
from hetertrain_core.protocol.frames import pack, unpack
from hetertrain_core.protocol.messages import GATEWAY_ROLE, Invitation
from hetertrain_core.storage.inbox import Inbox
from tests.support.builders import SilentLink, make_state, make_update
from tests.support.compat.old_fleet import TASK
from tests.support.compat.stored import RELEASES, unpacked
from tests.support.compat.stored_job import JOB, layout, opened

WATCHES_BATCH_NORM = RELEASES[RELEASES.index("4e4f76e8") :]
SHARES_CLASSES = RELEASES[RELEASES.index("d8b51e9a") :]


@contextmanager
def running(root, **options):
    """Start today's aggregator on a job's folder, and stop it cleanly."""
    prepare_job(root / JOB, layout())
    driver = Assembly(
        job="fleet",
        setup=EvaluationSetup(JobOptions(keep_journal=True, **options)),
        layout=layout(),
        initial=from_task(f"tests.compat.{TASK}", 0, print).initial,
        run_id="today",
        directory=root / JOB,
        link=SilentLink(),
        wall_seconds=lambda: 2e9,
        log=silent_logger(),
    ).plain_driver(JobDriver, 0.0)
    driver.start(0.0)
    yield driver
    driver.close(1e3)


def invitation(driver):
    """Return what a gateway is told, which are the rules for all turns in its cell."""
    state = make_state("stop", role=GATEWAY_ROLE, invitation=0, votes=(1, 1))
    downlink, topic = driver.cell.downlink, topics.state("stop", "fleet", "cloud")
    sent = [unpack(each.frame) for each in downlink.received(topic, pack(state), 1.0).send]
    return next(each for each in sent if isinstance(each, Invitation))


def cut(driver):
    """Let one update make a version, and return its number."""
    machine, version = driver.machine, driver.machine.checkpoint.version
    update = make_update(
        "car-9", version, np.full(layout().size, 1e-4, np.float32), base_version=version
    )
    update = replace(update, layout=layout().digest, run_id=machine.gate.run_id, integers=(1,))
    driver._take_cell(update, 2.0)
    driver.tick(100.0)
    assert machine.checkpoint.version > version
    return machine.checkpoint.version


@pytest.mark.variations
@pytest.mark.parametrize("commit", [*RELEASES, "new"])
def test_a_job_takes_todays_rules_and_asks_for_nothing_new(commit, tmp_path):
    if commit != "new":
        unpacked(commit, tmp_path)
    is_recent = commit in (*SHARES_CLASSES, "new")

    for _restart in range(3):
        with running(tmp_path) as driver:
            told = invitation(driver)
            assert told.follows_loss
            assert told.offsets_classes == driver.machine.offsets_classes == is_recent
            watches = not driver.versions.files.description.keeps_batch_norm
            assert watches == (commit in (*WATCHES_BATCH_NORM, "new"))
            version = cut(driver)
        with opened(tmp_path / JOB, ladder=LADDER) as store:
            records = [read_record(each, version - 1) for each in Inbox(store).since(version - 1)]
        assert [each.recipe for each in records if isinstance(each, AggregationRecord)] == [
            RECIPE.name
        ]

    assert replay(tmp_path / JOB, layout()).is_clean


def test_an_old_job_fixes_batch_norm_when_it_is_told_to_and_may_from_then_on(tmp_path):
    unpacked("33e40674", tmp_path)
    with running(tmp_path) as driver:
        assert 'fix_batch_norm = "on"' in driver.batch_norm.text

    for mode in ("on", "auto"):
        with running(tmp_path, fix_batch_norm=mode) as driver:
            assert driver.machine.batch_norm.mode == mode
            assert not driver.versions.files.description.keeps_batch_norm
            assert not driver.turns.training.offsets_classes
            cut(driver)

    assert replay(tmp_path / JOB, layout()).is_clean
