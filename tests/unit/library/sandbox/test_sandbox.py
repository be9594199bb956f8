"""What foreign code cannot do on a node: a hostile task tries."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from hetertrain._sandbox import task_process
from hetertrain._sandbox.sandbox import weaknesses
from hetertrain_core.base.errors import TaskError
from tests.support.machine.kernels import needs_sandbox
from tests.support.processes.sandbox import run
from tests.support.waiting import has_ended, wait_until

ATTACK = """
import json, os, socket, subprocess, sys
from pathlib import Path
from hetertrain._sandbox.sandbox import Sandbox

data, scratch, secret = map(Path, sys.argv[1:4])
Sandbox(reads=(data,), scratch=scratch, hidden=(secret,), file_bytes_max=1 << 20).enter()
attempts = {
    "reads its data": lambda: (data / "drive.csv").read_text(),
    "computes": lambda: __import__("numpy").ones(9).sum(),
    "reads the key": secret.read_text,
    "changes its data": lambda: (data / "drive.csv").write_text("x"),
    "opens a connection": lambda: socket.socket(socket.AF_INET, socket.SOCK_STREAM),
    "sends a packet": lambda: socket.socket(socket.AF_INET, socket.SOCK_DGRAM),
    "looks at the agent": lambda: Path(f"/proc/{os.getppid()}/environ").read_bytes(),
    "signals the agent": lambda: os.kill(os.getppid(), 0),
    "starts a helper": lambda: subprocess.run(["cat", secret], check=True, stderr=-3, stdout=-3),
    "fills the disk": lambda: (scratch / "large").write_bytes(b"x" * (2 << 20)),
}
done = []
for name, attempt in attempts.items():
    try:
        attempt()
        done.append(name)
    except (OSError, subprocess.CalledProcessError):
        pass
print(json.dumps(done))
"""
OUTLIVE = """
import os, sys, time
from pathlib import Path
from hetertrain._sandbox.sandbox import Sandbox, adopt_orphans, kill_orphans

adopt_orphans()
child = os.fork()
if not child:
    Sandbox(reads=(), scratch=Path(sys.argv[1])).enter()
    os.setsid()
    if not os.fork():
        os.setsid()
        (Path(sys.argv[1]) / "pid").write_text(str(os.getpid()))
        time.sleep(600)
    os._exit(0)
os.waitpid(child, 0)
told = Path(sys.argv[1]) / "pid"
while not (told.exists() and told.read_text()):
    time.sleep(0.01)
kill_orphans()
"""


@needs_sandbox
def test_a_hostile_task_gets_at_nothing_but_its_data_and_its_scratch_folder(tmp_path: Path) -> None:
    (tmp_path / "data").mkdir()
    (tmp_path / "data" / "drive.csv").write_text("speed")
    (tmp_path / "node.key").write_text("secret")
    done = run(ATTACK, tmp_path / "data", tmp_path / "scratch", tmp_path / "node.key")
    left_open = ["signals the agent"] if weaknesses() else []  # Before Linux 6.12.
    assert json.loads(done) == ["reads its data", "computes", *left_open]
    assert (tmp_path / "data" / "drive.csv").read_text() == "speed"


@needs_sandbox
def test_a_process_that_a_task_leaves_behind_ends_too(tmp_path: Path) -> None:
    run(OUTLIVE, tmp_path)
    pid = int((tmp_path / "pid").read_text())
    wait_until(lambda: has_ended(pid), "the end of the process that was left behind")


def test_a_package_is_built_and_exported_in_a_sandbox(tmp_path, monkeypatch) -> None:
    def stop(sandbox, *_):
        raise TaskError("unconfined" if sandbox is None else "sandboxed")

    monkeypatch.setattr(task_process, "run", stop)
    arguments = (tmp_path / "code", tmp_path / "scratch", "task:Task", {})
    with pytest.raises(TaskError, match="sandboxed"):
        task_process.try_task(*arguments)
    with pytest.raises(TaskError, match="sandboxed"):
        task_process.export_task(*arguments, tmp_path / "weights")
