"""A change to a job option takes effect when its declaration says so."""

import pytest
from pydantic import ValidationError

from hetertrain_cloud.client.parsing import parse
from hetertrain_cloud.control.db.audit import Change
from hetertrain_cloud.control.db.tables import Job
from hetertrain_cloud.control.operations.jobs import delete
from hetertrain_cloud.operator.jobs.job_requests import _effects
from hetertrain_cloud.schemas.job_specification import JobSpecification
from hetertrain_cloud.schemas.jobs import JobShown
from hetertrain_cloud.schemas.options.job_options import JobOptions
from hetertrain_cloud.schemas.options.option_kinds import Applies, declarations, names_of
from hetertrain_core.identity.security import utc_now
from tests.support.cloud.supervised import TASK, Supervised


@pytest.fixture
def supervised(tmp_path, monkeypatch):
    found = Supervised(tmp_path, monkeypatch)
    yield found
    found.database.close()


def test_every_option_is_declared():
    assert declarations(JobSpecification).keys() == JobSpecification.model_fields.keys()


def test_an_option_that_only_the_control_plane_reads_restarts_nothing():
    own = JobSpecification.model_fields.keys() - JobOptions.model_fields.keys()
    restarting = own & set(names_of(JobSpecification, Applies.RESTART))
    assert not restarting


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("evaluate_on_nodes", True),
        ("headline_metric", "mae"),
        ("stop_when", "r2 >= 0.9"),
        ("policy", "fedbuff"),
        ("max_versions", 9),
    ],
)
def test_a_running_aggregator_gets_a_changed_option_at_once(supervised, name, value):
    supervised.change(**{name: value})
    assert name in names_of(JobSpecification, Applies.RESTART)
    assert [each.is_alive() for each in supervised.started] == [False, True]
    assert supervised.started[-1].argument[name] == value


def test_an_aggregator_that_restarts_for_a_change_has_a_new_ones_time_to_respond(supervised):
    before = supervised.job().state_at
    supervised.change(stop_when="r2 > 0.9")
    assert (supervised.job().state, supervised.job().state_at > before) == ("running", True)


def test_a_live_option_leaves_the_aggregator_running(supervised):
    supervised.change(priority=3, train_when=("Vehicle.Speed < 1",))
    assert [each.is_alive() for each in supervised.started] == [True]


@pytest.mark.parametrize(
    ("options", "text"),
    [
        ({"headline_bounds": (0, 1)}, r"headline_bounds needs \[privacy\]"),
        ({"privacy": {}, "compression": "off"}, "a private job cannot have compression"),
    ],
)
def test_an_option_of_the_other_kind_of_job_is_refused(options, text):
    with pytest.raises(ValidationError, match=text):
        JobSpecification(task=TASK, **options)


@pytest.mark.parametrize(("wanted", "text"), [("running", "restarts"), ("stopped", "you start")])
def test_job_change_says_when_each_change_takes_effect(wanted, text):
    after = {"priority": 1, "policy": "fedavg", "seed": 0}
    job = {"specification": after, "wanted": wanted, "state": wanted}
    live, restart = _effects({"priority": 0, "policy": "sap", "seed": 0}, parse(JobShown, job))
    assert live == "priority: A change takes effect within seconds."
    assert restart.startswith("policy: ")
    assert text in restart


def test_a_failure_that_a_restart_does_not_cure_stays_shown_until_the_job_is_changed(supervised):
    supervised.started[-1].fail("settings_invalid: set new_run", 2)
    for moment in (1.0, 100.0, 101.0):
        supervised.poll(moment)
    job = supervised.job()
    assert supervised.started[-1].is_alive()
    assert (job.state, job.reason) == ("failed", "settings_invalid: set new_run")
    supervised.change(new_run=True)
    assert supervised.job().state == "running"


def test_a_job_whose_aggregator_was_killed_runs_again(supervised):
    supervised.started[-1].fail("", -9)
    for moment in (1.0, 100.0, 101.0):
        supervised.poll(moment)
    assert (supervised.job().state, supervised.job().restarts) == ("running", 1)


@pytest.mark.parametrize("is_deleted", [True, False])
def test_a_deleted_job_leaves_no_folder_though_its_aggregator_was_restarting(
    supervised, is_deleted
):
    supervisor, settings = supervised.supervisor, supervised.supervisor._settings
    supervisor._settings = settings.model_copy(update={"role": "aggregators"})
    with supervised.database.begin() as transaction:
        job = transaction.get(Job, "a")
        job.wanted = job.state = "stopped"
        job.earlier_code, job.code_failure = job.codes, "the tensors do not fit"
    supervised.poll()
    aggregator = supervised.started[-1]
    with supervised.database.begin() as transaction:
        if is_deleted:
            delete(Change(transaction, "operator", utc_now()), "a", settings.jobs_directory)
        else:  # As when another database takes the place of ours.
            transaction.delete(transaction.get(Job, "a"))
    (settings.jobs_directory / "a" / "checkpoints").mkdir(parents=True)

    supervisor._poll(1.0)

    assert not aggregator.is_alive()
    assert [path.name for path in settings.jobs_directory.iterdir()] == ["a"] * (not is_deleted)
