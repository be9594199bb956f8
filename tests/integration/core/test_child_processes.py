"""Child processes are restarted with backoff, killed if they hang, and end with their parent."""

import json
import os
import signal
import socket
import subprocess
import sys
from functools import partial
from pathlib import Path

import pytest

from hetertrain_core.base import child_process
from hetertrain_core.base.child_process import ChildProcess, Program
from hetertrain_core.base.errors import TransportError
from hetertrain_core.base.logging import silent_logger
from hetertrain_core.transport.brokers.broker import EmbeddedBroker
from tests.support.servers.ports import reserve_port
from tests.support.waiting import WAIT_SECONDS, wait_until


def test_a_child_that_ends_or_cannot_start_is_tried_again_after_longer_pauses():
    child = ChildProcess("a", silent_logger(), partial(Program, ["sh", "-c", "exit 3"]))
    child.poll(0.0)
    child.process.wait(WAIT_SECONDS)
    assert child.poll(1.0) == "the process ended with code 3"
    child.launch = partial(Program, ["/missing"])
    tried = [now for now in range(1, 17) if child.poll(now)]
    assert tried == [2, 4, 8, 16]


@pytest.mark.parametrize("waits", [True, False])
def test_a_child_that_ignores_its_stop_is_killed_and_not_restarted(monkeypatch, waits):
    monkeypatch.setattr(child_process, "STOP_SECONDS", 0.2)
    command = ["sh", "-c", "trap '' TERM; echo; read line"]
    launch = partial(Program, command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
    child = ChildProcess("a", silent_logger(), launch)
    child.start()
    process = child.process
    with process.stdout:
        process.stdout.readline()
    if waits:
        child.stop()
    else:
        child.terminate(0.0)
        child.poll(1.0)
    assert process.wait(WAIT_SECONDS) == -signal.SIGKILL
    assert not child.poll(100.0)
    assert not child.poll(200.0)
    assert child.process is None


def test_the_embedded_broker_refuses_a_port_that_is_taken(tmp_path):
    with socket.create_server(("127.0.0.1", 0)) as other:
        broker = EmbeddedBroker(tmp_path, other.getsockname()[1])
        with pytest.raises(TransportError, match=r"cannot listen.*in use"):
            broker.start()


@pytest.mark.slow
def test_the_clouds_embedded_broker_is_restarted_and_alone_loads_its_library(tmp_path):
    port, log = reserve_port(), tmp_path / "log"
    command = [sys.executable, "-m", "hetertrain", "cloud", "--log-json", f"--broker-port={port}"]
    command += [f"--state-directory={tmp_path / 'state'}", f"--listen-port={reserve_port()}"]
    command += ["--broker=embedded"]

    def events(name):
        return [json.loads(line) for line in log.read_text().splitlines() if f'"{name}"' in line]

    def has_library(pid):
        return "iotcore" in Path(f"/proc/{pid}/maps").read_text()

    def listens():
        with socket.socket() as caller:
            return caller.connect_ex(("127.0.0.1", port)) == 0

    with log.open("w") as file, subprocess.Popen(command, stderr=file) as cloud:
        try:
            wait_until(lambda: events("broker_connected"), "the control plane at its broker")
            pids = {each["process"]: each["pid"] for each in events("process_started")}
            assert not has_library(cloud.pid)
            assert [name for name, pid in pids.items() if has_library(pid)] == ["broker"]
            os.kill(pids["broker"], signal.SIGKILL)
            wait_until(lambda: len(events("broker_connected")) > 1, "the next broker")
        finally:
            cloud.kill()
    wait_until(lambda: not listens(), "the end of the orphan")


def test_the_embedded_brokers_free_port_is_reserved_before_it_starts(tmp_path):
    broker = EmbeddedBroker(tmp_path)
    with socket.socket() as other, pytest.raises(OSError, match="in use"):
        other.bind((broker.host, broker.port))
