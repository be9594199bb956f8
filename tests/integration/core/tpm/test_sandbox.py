"""Task code cannot reach the TPM that holds its vehicle's key."""

import json
import subprocess

import pytest

from hetertrain._sandbox.sandbox import Sandbox, python_command
from hetertrain_core.transport.tpm.key import create_key
from hetertrain_vehicle.settings import VehicleSettings
from tests.support.machine.kernels import needs_sandbox
from tests.support.servers.tpm import tpm
from tests.support.waiting import WAIT_SECONDS

__all__ = ["tpm"]
pytestmark = [pytest.mark.slow, needs_sandbox]

TASK = """
import json, socket, subprocess, sys

def works(attempt):
    try:
        attempt()
    except (PermissionError, subprocess.CalledProcessError):
        return False
    return True

key, chip = sys.argv[1:]
print(json.dumps({
    "key file": works(lambda: open(key, "rb")),
    "a device": works(lambda: open("/dev/full", "r+b", 0)),
    "its socket": works(lambda: socket.socket(socket.AF_UNIX).connect(chip)),
    "its manager": works(
        lambda: subprocess.run(["tpm2_getrandom", "1"], check=True, capture_output=True)
    ),
}))
"""


def test_a_task_reaches_neither_the_key_file_nor_the_tpm(tpm, tmp_path):
    (key := tmp_path / "node.key").write_bytes(create_key())
    (code := tmp_path / "code").mkdir()
    (code / "attempts.py").write_text(TASK)
    settings = VehicleSettings(node="car", state_directory=tmp_path / "s", tls_key_file=str(key))

    def reached(sandbox):
        command = python_command(sandbox, "attempts", str(key), str(tpm.folder / "tpm"))
        command = [word for word in command if sandbox or word != "-P"]
        done = subprocess.run(command, cwd=code, capture_output=True, timeout=WAIT_SECONDS)  # noqa: PLW1510
        assert done.returncode == 0, done.stderr
        return set(json.loads(done.stdout).values())

    assert reached(None) == {True}
    assert reached(settings.sandbox(code)) == {False}


SHARING = """
import ctypes, multiprocessing, os, sys
from multiprocessing.reduction import DupFd

def lend(pipe):
    descriptor = ctypes.CDLL(None).memfd_create(b"batch", 0)
    os.write(descriptor, b"old")
    pipe.send(DupFd(descriptor))
    pipe.recv()
    sys.exit(os.pread(descriptor, 3, 0) != b"new")

if __name__ == "__main__":
    from sharing import lend
    for method in ("fork", "spawn"):
        ours, theirs = multiprocessing.Pipe()
        worker = multiprocessing.get_context(method).Process(target=lend, args=(theirs,))
        worker.start()
        os.pwrite(ours.recv().detach(), b"new", 0)
        ours.send(None)
        worker.join()
        print(worker.exitcode)
"""


def test_workers_share_memory_files_without_connecting_and_without_a_copy(tmp_path):
    (code := tmp_path / "code").mkdir()
    (code / "sharing.py").write_text(SHARING)
    sandbox = Sandbox(code=code, reads=(), scratch=tmp_path / "scratch", connects=False)
    command = python_command(sandbox, "sharing")
    assert subprocess.check_output(command, timeout=WAIT_SECONDS).split() == [b"0", b"0"]


CHOOSING = """
import multiprocessing
import sys

if sys.argv[1:]:
    multiprocessing.set_start_method(sys.argv[1])
print(multiprocessing.get_start_method())
"""


def test_workers_are_forked_unless_the_task_chooses_a_start_method(tmp_path):
    (code := tmp_path / "code").mkdir()
    (code / "choosing.py").write_text(CHOOSING)
    sandbox = Sandbox(code=code, reads=(), scratch=tmp_path / "scratch", connects=False)
    for chosen, used in (((), b"fork"), (("spawn",), b"spawn")):
        command = python_command(sandbox, "choosing", *chosen)
        assert subprocess.check_output(command, timeout=WAIT_SECONDS).strip() == used
