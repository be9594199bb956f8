"""A job that stops leaves its final model and its newest version, however its aggregator ends."""

import pytest
from safetensors.numpy import save_file

from hetertrain_cloud.aggregator.driver import CHECKPOINT_CUTS_MAX
from hetertrain_cloud.aggregator.service import AggregatorService, AggregatorSettings
from hetertrain_cloud.control.jobs import models
from hetertrain_cloud.server.stopping import END_SECONDS, REPAIR_SECONDS, REPAIRS_MAX
from hetertrain_cloud.store import checkpoints
from hetertrain_cloud.store.checkpoints import FINAL_DUE_FILE, kept_versions, read_model
from hetertrain_core.base.errors import StoreError
from tests.support.builders import SlowDisk
from tests.support.cloud.jobs.job_driver import LAYOUT, TENSORS, make_versions, start
from tests.support.cloud.supervised import Supervised


@pytest.fixture
def cloud(tmp_path, monkeypatch):
    """Supervise a job whose aggregator has marked its folder, and is slow to end."""
    found = Supervised(tmp_path, monkeypatch)
    found.mark = found.settings.jobs_directory / "a" / FINAL_DUE_FILE
    found.mark.parent.mkdir(parents=True, exist_ok=True)
    found.mark.touch()
    found.started[0].terminate = lambda: None
    yield found
    found.database.close()


def finish(cloud, moment):
    cloud.mark.unlink()
    cloud.started[-1].exitcode = 0
    cloud.poll(moment)


def test_a_slow_aggregator_has_time_to_write(cloud):
    cloud.order("stop")
    cloud.poll(END_SECONDS - 1)
    assert (cloud.started[0].exitcode, cloud.job().state) == (None, "running")
    finish(cloud, END_SECONDS)
    assert (len(cloud.started), cloud.job().state) == (1, "stopped")


@pytest.mark.parametrize(("action", "state"), [("stop", "stopped"), ("pause", "paused")])
def test_another_aggregator_writes_what_a_killed_one_has_not(cloud, action, state):
    cloud.order(action)
    cloud.poll(END_SECONDS)
    cloud.poll(END_SECONDS)
    assert (cloud.started[1].argument["trains"], cloud.job().state) == (False, "running")
    finish(cloud, END_SECONDS)
    assert (cloud.job().state, cloud.job().reason) == (state, "")


def test_a_completed_job_gets_its_final_model_too(cloud):
    cloud.started[0].fail("reached max_versions (3)", 0)
    cloud.poll()
    cloud.poll()
    assert (cloud.started[1].argument["trains"], cloud.job().state) == (False, "completed")


def test_an_aggregator_that_completes_during_a_poll_has_not_failed(cloud, monkeypatch):
    def complete(*_arguments, **_options):
        cloud.started[0].fail("reached max_versions (3)", 0)

    with monkeypatch.context() as patch:
        patch.setattr(cloud.supervisor._exclusions, "update", complete)
        cloud.poll()
    assert cloud.job().state == "running"
    cloud.poll()
    assert cloud.job().state == "completed"


def test_a_job_stops_with_a_reason_if_no_attempt_succeeds(cloud):
    cloud.order("stop")
    for count in range(20):
        cloud.poll(count * REPAIR_SECONDS)
    assert (len(cloud.started), cloud.job().state) == (1 + REPAIRS_MAX, "stopped")
    assert cloud.job().reason == "the final model is not written: the process ended with code -9"


def test_a_job_that_is_started_while_it_stops_trains_again(cloud):
    cloud.order("stop")
    cloud.order("start")
    assert [each.is_alive() for each in cloud.started] == [False, True]
    assert cloud.started[1].argument["trains"]


def after_a_kill(tmp_path):
    """Return the aggregator that follows one which was killed at version 3, and that version."""
    driver = start(tmp_path / "a")
    make_versions(driver, 3)
    driver.store.abandon()
    (tmp_path / "a" / FINAL_DUE_FILE).touch()
    save_file(TENSORS, file := tmp_path / "first.safetensors")
    settings = AggregatorSettings(job="a", state_directory=tmp_path, initial_model=file)
    return AggregatorService(settings), driver.machine.checkpoint


def test_the_journal_gives_the_final_model_and_the_newest_version(tmp_path):
    service, newest = after_a_kill(tmp_path)
    service.close()
    for file in (tmp_path / "a" / "final.safetensors", models.model_file(tmp_path / "a", 3)):
        assert read_model(file, LAYOUT).digest() == newest.digest()
    assert not (tmp_path / "a" / FINAL_DUE_FILE).exists()


def test_a_journal_that_does_not_close_costs_no_final_model(tmp_path):
    (service, _), disk = after_a_kill(tmp_path), SlowDisk()
    disk.finish = list
    service._driver.store.start(disk, 0.0)
    service._driver.store.write_file(list, 0.0)
    with pytest.raises(StoreError, match="has not answered"):
        service.close()
    assert read_model(tmp_path / "a" / "final.safetensors", LAYOUT).version == 3
    assert (tmp_path / "a" / FINAL_DUE_FILE).exists()


@pytest.mark.parametrize(("seconds", "apart"), [(32, 32), (1024, CHECKPOINT_CUTS_MAX)])
def test_checkpoints_of_a_large_model_are_spaced(seconds, apart, tmp_path, monkeypatch):
    monkeypatch.setattr(checkpoints, "SMALL_BYTES", 0)
    monkeypatch.setattr(checkpoints, "WRITE_BYTES_PER_SECOND", 4 * LAYOUT.size / seconds)
    make_versions(start(tmp_path), 62)  # One version takes a second.
    assert kept_versions(tmp_path / "checkpoints") == [0, 10, 10 + apart]
