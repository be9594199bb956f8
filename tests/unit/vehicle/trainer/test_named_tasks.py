"""An installed task that a job names runs outside the sandbox only if the owner trusts it."""

from __future__ import annotations

import multiprocessing
import os

import pytest

from hetertrain._sandbox import sandbox
from hetertrain_core.base.config import load
from hetertrain_core.base.errors import TaskError
from hetertrain_core.identity.enrolment import write_enrolment
from hetertrain_core.transport.pipes.pipe import AgentEnd
from hetertrain_edge.service import GatewaySettings
from hetertrain_vehicle.commands import inspection
from hetertrain_vehicle.commands.checks import vehicle_checks
from hetertrain_vehicle.settings import VehicleSettings
from hetertrain_vehicle.trainer.process.trainer_process import TrainerProcess
from tests.support.nodes.assignments import TASK, choice, taken
from tests.support.nodes.enrolment import URL, verified
from tests.support.nodes.files import NAME
from tests.support.nodes.owners_files import job_of
from tests.support.nodes.publishers import FINGERPRINT

pytestmark = pytest.mark.forks_tasks

needs_kernel = pytest.mark.skipif(bool(sandbox.weaknesses()), reason="this kernel has no sandbox")


@pytest.fixture
def trace(tmp_path, monkeypatch):
    """The file that the installed module ``tool`` writes when it is imported."""
    (site := tmp_path / "site").mkdir()
    (site / "tool.py").write_text(f"open({str(tmp_path / 'trace')!r}, 'w')")
    monkeypatch.syspath_prepend(site)
    monkeypatch.setenv("PYTHONPATH", str(site), prepend=os.pathsep)
    return tmp_path / "trace"


def named(folder, wanted, package="", **settings):
    made = choice(folder / "state", **{"allow_weak_sandbox": True} | settings)
    made.take(job_of(wanted, package))
    return made


@pytest.mark.parametrize(
    ("settings", "package", "is_sandboxed"),
    [
        ({"trusted_tasks": ()}, "", True),
        ({"trusted_tasks": ("other:*",)}, "", True),
        ({"trusted_tasks": ("hetertrain_lab.driving:*",)}, "", False),
        ({"trusted_tasks": (TASK,), "fleet_key": FINGERPRINT}, NAME, True),
        ({"trusted_tasks": (), "task": TASK}, "", False),
        ({}, "", False),
    ],
)
def test_the_owner_decides_what_runs_outside_the_sandbox(tmp_path, settings, package, is_sandboxed):
    made = named(tmp_path, TASK, package, **settings)

    assert (taken(made), made.settings().needs_sandbox) == ("odd", is_sandboxed)


def test_without_a_sandbox_only_a_trusted_task_is_taken(tmp_path, trace, monkeypatch):
    monkeypatch.setattr(sandbox, "_landlock_abi", lambda: 0)

    made = named(tmp_path, "tool:Task", allow_weak_sandbox=False)

    assert taken(made) == "next"
    assert "add its task to trusted_tasks" in made.refused["odd"]
    assert not trace.exists()


def test_no_job_names_a_module_of_python_itself(tmp_path):
    assert taken(named(tmp_path, "this:Task")) == "next"


def test_only_the_driving_task_is_trusted_with_or_without_an_enrolment(tmp_path, trace):
    file = write_enrolment(tmp_path, URL, verified(), None).settings

    assert load(VehicleSettings, {}, file).settings.trusted_tasks == (TASK,)
    assert named(tmp_path, "tool:Task").settings().needs_sandbox
    assert not trace.exists()


def test_a_gateways_own_trainer_has_a_job_of_its_own_and_so_takes_no_named_task(tmp_path):
    settings = GatewaySettings(node="gate", job="fuel", own_work_config=tmp_path / "own.toml")

    arguments = settings.own_work(settings.endpoint("gate"))

    assert arguments[arguments.index("--job") + 1] == "fuel"


@needs_kernel
@pytest.mark.parametrize(("package", "text"), [("", "Permission denied"), (NAME, "not installed")])
def test_inspect_imports_nothing_outside_the_sandbox_that_needs_it(tmp_path, trace, package, text):
    made = named(tmp_path, "tool:Task", package, trusted_tasks=(), fleet_key=FINGERPRINT)

    with pytest.raises(TaskError, match=text):
        inspection.inspect(made.settings(), steps=1, is_dry_run=True, choice=made)

    assert not trace.exists()


@needs_kernel
def test_the_doctor_imports_an_untrusted_module_in_the_sandbox(tmp_path, trace):
    named(tmp_path, "tool:Task", trusted_tasks=())
    settings = VehicleSettings(node="car-1", state_directory=tmp_path / "state", trusted_tasks=())

    (finding,) = vehicle_checks(settings)[0].run()

    assert "Permission denied" in str(finding)
    assert not trace.exists()


def first_words(made):
    trainers = TrainerProcess(multiprocessing.get_context("spawn"), made.settings(), made.code)
    connection = trainers.start()
    pipe = AgentEnd(connection)
    try:
        assert connection.poll(600)
        return pipe.receive()
    finally:
        pipe.close()
        trainers.stop()


@needs_kernel
@pytest.mark.slow
def test_a_module_that_a_job_names_changes_no_file_outside_the_sandbox(tmp_path, trace):
    failed = first_words(named(tmp_path, "tool:Task", trusted_tasks=()))

    assert failed.error == "PermissionError"
    assert not trace.exists()


@needs_kernel
@pytest.mark.slow
def test_an_installed_task_loads_in_the_sandbox(tmp_path):
    made = named(tmp_path, TASK, trusted_tasks=(), labels={"index": "0", "of": "2"})

    assert first_words(made).examples > 0
    assert (tmp_path / "state" / "car-1" / "scratch" / "hetertrain" / "odd").is_dir()
