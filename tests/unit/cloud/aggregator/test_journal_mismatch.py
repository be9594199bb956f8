"""A journal that replays to another model than was published is noticed, whatever the cause."""

import sqlite3
from contextlib import closing
from dataclasses import replace
from datetime import UTC, datetime, timedelta

import pytest

from hetertrain_cloud.aggregator.merge import aggregator
from hetertrain_cloud.aggregator.run_id import run_id_at
from hetertrain_cloud.control.alerts.jobs import mismatch_alerts
from hetertrain_cloud.store.history import JobHistory
from hetertrain_core.learning.strategies import AUTO, FEDAVG, StrategyConfig
from hetertrain_core.storage.store import FILE
from tests.support.cloud.jobs.job_driver import NOW, make_versions, start

RUN = run_id_at(NOW, 0)
STARTED = datetime.fromtimestamp(1e9, UTC)


def train(directory, strategy=FEDAVG):
    """Make version 14, four after a checkpoint; return the driver and each version's model."""
    driver, models = start(directory, strategy=strategy, run_id=RUN), {}
    for _ in range(14):
        make_versions(driver, 1)
        models[driver.machine.checkpoint.version] = driver.machine.checkpoint.vector.tolist()
    driver.tick(1000.0)
    return driver, models


def change_rule(patch, first_version):
    """Stand in for other software, whose step differs from some version on."""
    cut = aggregator.aggregate

    def other_cut(*arguments, **keywords):
        made = cut(*arguments, **keywords)
        return replace(made, vector=made.vector + 1) if made.version >= first_version else made

    patch.setattr(aggregator, "aggregate", other_cut)


def alerts(directory, now=STARTED):
    return [alert.text for alert in mismatch_alerts("fleet", JobHistory(directory), now)]


@pytest.mark.parametrize("name", [AUTO, "fedavg", "fedadam"])
@pytest.mark.parametrize("wrong", [11, 13])
def test_the_job_goes_on_from_its_last_verified_version_in_a_new_run(tmp_path, name, wrong):
    strategy = StrategyConfig.of(name, {})
    driver, models = train(tmp_path, strategy)
    driver.store.abandon()

    with pytest.MonkeyPatch.context() as patch:
        change_rule(patch, wrong)
        again = start(tmp_path, strategy=strategy, run_id=RUN)

    run_id, model = again.newest
    assert (model.version, model.vector.tolist()) == (15, models[wrong - 1])
    assert run_id > RUN
    assert JobHistory(tmp_path).row(15)["rolled_back_to"] == wrong - 1
    (text,) = alerts(tmp_path)
    assert f"published version {wrong}," in text
    assert f"back to version {wrong - 1} " in text
    assert not alerts(tmp_path, STARTED + timedelta(days=2))

    make_versions(again, 2)
    again.store.abandon()
    last_run_id, last = start(tmp_path, strategy=strategy, run_id=RUN).newest
    assert (last_run_id, last.digest()) == (run_id, again.newest[1].digest())


def test_a_clean_stop_loses_no_version_to_other_software(tmp_path, monkeypatch):
    driver, models = train(tmp_path)
    driver.versions.keep_newest(driver.machine.checkpoint, "{}")
    driver.close(1000.0)
    change_rule(monkeypatch, 11)

    assert start(tmp_path, run_id=RUN).newest[1].vector.tolist() == models[14]
    assert "back to version 14 " in alerts(tmp_path)[0]


def test_a_lost_update_gives_no_published_number_to_another_model(tmp_path):
    driver, models = train(tmp_path)
    driver.store.abandon()
    with closing(sqlite3.connect(tmp_path / FILE)) as database, database:
        first = "SELECT min(id) FROM records WHERE version = 12"
        database.execute(f"UPDATE records SET content = x'00' WHERE id = ({first})")

    _, model = start(tmp_path, run_id=RUN).newest

    assert (model.version, model.vector.tolist()) == (15, models[12])


def test_a_sound_journal_raises_no_alert(tmp_path):
    driver, _ = train(tmp_path)
    driver.store.abandon()

    assert start(tmp_path, run_id=RUN).newest[0] == RUN
    assert not alerts(tmp_path)
