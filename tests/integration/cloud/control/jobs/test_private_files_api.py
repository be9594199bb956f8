"""The cloud sends no secret to vehicles, whichever program has packed or exported it."""

import io
import re
import shutil
import subprocess

import pytest

from hetertrain_cloud.control.releases.create.packing import Packing
from hetertrain_core.base.errors import TaskError
from hetertrain_core.identity.security import load_or_make_key
from hetertrain_core.releases.packages.packages import digest_of, publish, write_archive
from tests.support.cloud.control import JOB, code
from tests.support.nodes.publishers import ANNA, LIST
from tests.support.paths import ROOT


@pytest.fixture
def key(tmp_path):
    load_or_make_key(path := tmp_path / "a.key")
    return path


def store(bench, files):
    """Store a package as a command of 0.10.0 makes it, and return its digest."""
    write_archive(content := io.BytesIO(), files)
    package = publish(content.getvalue(), "anna", ANNA, LIST)
    bench.plane.files_directory.mkdir(parents=True, exist_ok=True)
    (bench.plane.files_directory / digest_of(package)).write_bytes(package)
    return digest_of(package)


def test_no_job_is_created_with_an_older_commands_package_that_has_a_key(bench, key):
    specification = JOB["specification"] | {"package": store(bench, {"state/a.key": key})}

    answer = bench.client().post("/api/v1/jobs", json=JOB | {"specification": specification})

    assert (answer.status_code, code(answer)) == (422, "private_file")


def test_no_job_changes_to_a_package_with_a_state_directory(bench, tmp_path):
    (empty := tmp_path / "empty").touch()
    client = bench.client()
    client.post("/api/v1/jobs", json=JOB).raise_for_status()
    wanted = JOB["specification"] | {"package": store(bench, {"state/car/owner.lock": empty})}

    answer = client.put("/api/v1/jobs/fleet", json=wanted, headers={"If-Match": "*"})

    assert (answer.status_code, code(answer)) == (422, "private_file")


def test_a_release_has_no_key_that_its_task_has_exported(bench, key, tmp_path):
    (exported := tmp_path / "exported").mkdir()
    key.rename(exported / "model.bin")

    with pytest.raises(TaskError) as raised:
        Packing(exported, bench.plane.files, [])
    assert raised.value.code == "private_file"


def test_the_security_policys_command_finds_a_key_in_a_stored_package(bench, key, tmp_path):
    leaky, sound = store(bench, {"state/a.key": key}), store(bench, {"task.py": ROOT / "LICENSE"})
    (bench.plane.files_directory / "model").write_bytes(bytes(9))
    (script,) = re.findall(r"(?s)```bash\n(.*?)```", (ROOT / "SECURITY.md").read_text("utf-8"))

    shutil.copytree(bench.plane.files_directory, tmp_path / "state/control/files")
    printed = subprocess.check_output(["bash", "-c", script], cwd=tmp_path / "state", text=True)

    assert all(text in printed for text in ("state/a.key", "task.py", sound))
    assert re.findall("POSSIBLE SECRET in control/files/(.*)", printed) == [leaky]
