"""A full disk is not blamed on a task, and a killed cloud's temporary folders are removed."""

import errno
import os
import signal
import tempfile
from pathlib import Path

import pytest

from hetertrain._sandbox import stages
from hetertrain._sandbox.task_process import try_task
from hetertrain_cloud.control import stored_package
from hetertrain_cloud.control.jobs.task_code import folders_for
from hetertrain_cloud.store.work_folders import remove_abandoned, work_folder
from hetertrain_core.base.errors import StoreError, TaskError
from hetertrain_core.releases.packages import packages
from tests.support.nodes.publishers import ANNA, LIST

pytestmark = pytest.mark.forks_tasks

SOURCE = """
from hetertrain import SignalTask

class Full(SignalTask):
    signals, rate, window, target = ["Speed"], 5, 1, "Heat"
    optimizer = None

    def __init__(self):
        raise OSError(28, "No space left on device")

    def model(self):
        pass

class Vague(Full):
    def __init__(self):
        raise RuntimeError("unexpected pos 64 vs 0")
"""


def no_room(*_):
    raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))


@pytest.fixture
def installed(tmp_path, monkeypatch):
    (tmp_path / "writing.py").write_text(SOURCE)
    monkeypatch.syspath_prepend(tmp_path)


@pytest.mark.slow
@pytest.mark.usefixtures("installed")
def test_a_request_whose_task_finds_no_room_is_told_so(bench):
    body = {"name": "fleet", "specification": {"task": "writing:Full"}}
    refused = bench.client().post("/api/v1/jobs", json=body)
    assert (refused.status_code, refused.json()["code"]) == (503, "store_unavailable")
    assert tempfile.gettempdir() in refused.json()["detail"]


@pytest.mark.slow
@pytest.mark.usefixtures("installed")
def test_a_failure_that_names_no_cause_is_the_task_s_only_while_there_is_room(
    tmp_path, monkeypatch
):
    with pytest.raises(TaskError):
        try_task(None, tmp_path, "writing:Vague", {})
    monkeypatch.setattr(stages.os, "fsync", no_room)
    with pytest.raises(StoreError):
        try_task(None, tmp_path, "writing:Vague", {})


def test_a_package_that_finds_no_room_is_not_called_damaged(tmp_path, monkeypatch):
    (source := tmp_path / "task.py").write_text(SOURCE)
    content = packages.publish(packages.archive(source), "anna", ANNA, LIST)
    (file := tmp_path / packages.digest_of(content)).write_bytes(content)
    monkeypatch.setattr(stored_package, "kernel_refusal", lambda **_: "")
    monkeypatch.setattr(packages, "sync", no_room)
    package = stored_package.StoredPackage(file, allow_older_landlock=True)
    with pytest.raises(StoreError), folders_for("task:Full", package):
        pass


@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
def test_only_the_folders_of_a_killed_cloud_are_removed(tmp_path, monkeypatch):
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    command = Path(tempfile.mkdtemp(prefix="hetertrain-start-"))
    if not (child := os.fork()):
        with work_folder("release") as folder:
            (folder / "model").touch()
            os.kill(os.getpid(), signal.SIGKILL)
    os.waitpid(child, 0)
    with work_folder("task") as running:
        assert len([*tmp_path.iterdir()]) == 3
        remove_abandoned()
        assert {*tmp_path.iterdir()} == {command, running}
