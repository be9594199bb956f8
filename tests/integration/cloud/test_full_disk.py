"""Runs ``on_a_full_disk.py`` in a namespace, in which any user may mount a small disk."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.paths import ROOT
from tests.support.processes.commands import run_program
from tests.support.programs import leave_out, need_mosquitto

UNSHARE = ("unshare", "--map-root-user", "--mount")
IN_A_NAMESPACE = """
import os, pathlib, subprocess, sys
user, group = os.getuid(), os.getgid()
os.unshare(os.CLONE_NEWUSER | os.CLONE_NEWNS)
for name, text in (("setgroups", "deny"), ("uid_map", f"0 {user} 1"), ("gid_map", f"0 {group} 1")):
    pathlib.Path("/proc/self", name).write_text(text)
subprocess.run(["mount", "--make-rprivate", "/"], check=True)
import pytest
from tests.support.sites.namespace import own_fork_server
with own_fork_server():
    sys.exit(pytest.main(sys.argv[1:]))
"""
"""Does what ``UNSHARE`` does, but keeps the imports of a forked program."""


@pytest.mark.slow
@pytest.mark.broker
def test_orders_work_on_a_full_disk(tmp_path):
    need_mosquitto()
    if subprocess.run([*UNSHARE, "true"], check=False).returncode:
        leave_out("a user namespace", "allow unprivileged user namespaces")
    cases = Path(__file__).with_name("on_a_full_disk.py")
    options = ("-q", "-p", "no:cacheprovider", f"--basetemp={tmp_path / 'cases'}")

    done = run_program([sys.executable, "-c", IN_A_NAMESPACE, *options, cases], cwd=ROOT)

    assert done.returncode == 0, done.stdout[-8000:] + done.stderr[-2000:]
