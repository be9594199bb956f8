"""Runs ``on_a_full_disk.py`` in a namespace, in which any user may mount a small disk."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.paths import ROOT
from tests.support.programs import leave_out, need_mosquitto

UNSHARE = ("unshare", "--map-root-user", "--mount")


@pytest.mark.slow
@pytest.mark.broker
def test_orders_work_on_a_full_disk(tmp_path):
    need_mosquitto()
    if subprocess.run([*UNSHARE, "true"], check=False).returncode:
        leave_out("a user namespace", "allow unprivileged user namespaces")
    cases = Path(__file__).with_name("on_a_full_disk.py")
    options = ("-q", "-p", "no:cacheprovider", f"--basetemp={tmp_path / 'cases'}")

    done = subprocess.run(
        [*UNSHARE, sys.executable, "-m", "pytest", *options, cases],
        cwd=ROOT,
        capture_output=True,
        text=True,
        check=False,
    )

    assert done.returncode == 0, done.stdout[-8000:] + done.stderr[-2000:]
