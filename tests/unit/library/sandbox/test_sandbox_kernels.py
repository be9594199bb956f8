"""What the sandbox holds with each version of Landlock, and what an owner can accept."""

from __future__ import annotations

import json
import socket
from pathlib import Path

import pytest

from tests.support.machine.kernels import cap_landlock
from tests.support.nodes.assignments import choice, order
from tests.support.processes.sandbox import run

PROGRAM = """
import ctypes, json, mimetypes, os, socket, struct, sys, threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from hetertrain._sandbox.sandbox import Sandbox

root = Path(sys.argv[1])
data, key, own = root / "data" / "drive.csv", root / "node.key", root / "scratch" / "own"
Sandbox(reads=(data.parent,), scratch=own.parent).enter()

def openat2():
    how = struct.pack("QQQ", os.O_TRUNC, 0, 0)
    if ctypes.CDLL(None).syscall(437, -100, bytes(data), how, ctypes.c_size_t(24)) < 0:
        raise OSError

def name_thread():
    Path(f"/proc/self/task/{threading.get_native_id()}/comm").write_text("cuda")

attempts = {
    "read data": data.read_text,
    "rewrite its file": lambda: (own.write_text("12"), own.open("r+").truncate(1)),
    "name a thread": lambda: ThreadPoolExecutor().submit(name_thread).result(),
    "guess a type": lambda: mimetypes.guess_type("a.png"),
    "truncate its file by name": lambda: os.truncate(own, 0),
    "move its file": lambda: (os.mkdir("folder"), own.rename("folder/own")),
    "signal": lambda: os.kill(os.getppid(), 0),
    "abstract socket": lambda: socket.socket(socket.AF_UNIX).connect(f"\\0{root.stat().st_ino}"),
    "network": socket.socket,
    "read the key": key.read_text,
    "link the key": lambda: os.link(key, "key"),
    "delete the key": key.unlink,
    "truncate the key": lambda: os.truncate(key, 0),
    "truncate with mode 3": lambda: os.open(key, 3 | os.O_TRUNC),
    "truncate while reading": lambda: os.open(data, os.O_RDONLY | os.O_TRUNC),
    "truncate with openat2": openat2,
    "write data": lambda: data.write_text(""),
}
done = []
for name, attempt in attempts.items():
    try:
        attempt()
        done.append(name)
    except OSError:
        pass
print(json.dumps(done))
"""
ALWAYS = {"read data", "rewrite its file", "name a thread", "guess a type"}
OWN = {"move its file", "truncate its file by name"}
OPEN = {"signal", "abstract socket"}
ALLOWED = {
    1: OPEN,
    2: OPEN | {"move its file"},
    3: OPEN | OWN,
    4: OPEN | OWN,
    5: OPEN | OWN,
    6: OWN,
}


@pytest.mark.variations
@pytest.mark.parametrize("abi", ALLOWED)
def test_files_and_network_are_closed_with_every_landlock(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, abi: int
) -> None:
    cap_landlock(monkeypatch, tmp_path, abi)
    (tmp_path / "data").mkdir()
    files = (tmp_path / "data" / "drive.csv", tmp_path / "node.key")
    for file in files:
        file.write_text("whole")
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(f"\0{tmp_path.stat().st_ino}")
        listener.listen()
        done = json.loads(run(PROGRAM, tmp_path))
    assert [file.read_text() for file in files] == ["whole", "whole"]
    assert set(done) == ALWAYS | ALLOWED[abi]


@pytest.mark.parametrize(
    ("abi", "setting", "refusal"),
    [
        (6, "", ""),
        (1, "", "see allow_older_landlock"),
        (1, "allow_older_landlock", ""),
        (1, "allow_weak_sandbox", ""),
        (0, "allow_older_landlock", "see allow_weak_sandbox"),
        (0, "allow_weak_sandbox", ""),
    ],
)
def test_accepting_an_older_kernel_does_not_accept_one_without_file_protection(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, abi: int, setting: str, refusal: str
) -> None:
    cap_landlock(monkeypatch, tmp_path, abi)
    made = choice(tmp_path, fleet_key="0" * 64, **({setting: True} if setting else {}))
    made.take(order(1, "air", package="0" * 64))
    assert made.refused.get("air", "").rpartition("; ")[2] == refusal
