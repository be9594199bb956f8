"""Whether a slow machine is told from a fleet that learns badly."""

from __future__ import annotations

import os
import subprocess
import sys
import threading
from pathlib import Path

import pytest

from hetertrain_lab.demo import machine
from hetertrain_lab.demo.machine import MachineWatch, processor_seconds, verdict
from tests.support.waiting import wait_until

RIVALS = 7
SPIN = "while True: pass"


def test_only_a_machine_that_is_too_slow_is_named_as_the_reason() -> None:
    assert verdict(10.0, 20.0, 0.01) == ""
    assert verdict(0.0, 0.0, 0.0) == ""
    assert "for a processor 9 times as long" in verdict(10.0, 90.0, 0.01)
    assert "a write to the disk took 0.4 s" in verdict(10.0, 20.0, 0.4)


def test_processes_that_share_a_processor_with_others_are_seen_to_wait(tmp_path: Path) -> None:
    watch = MachineWatch()
    spinning = [subprocess.Popen([sys.executable, "-c", SPIN]) for _ in range(RIVALS)]
    try:
        for process in spinning:
            os.sched_setaffinity(process.pid, {min(os.sched_getaffinity(0))})
        # It must run several times as long beside its rivals as it did before it was pinned.
        enough = 0.05 + 5 * processor_seconds(spinning[-1].pid)[0]
        with watch.over(tmp_path, lambda: [spinning[-1].pid]):
            wait_until(lambda: processor_seconds(spinning[-1].pid)[0] >= enough, "its share")
    finally:
        for process in spinning:
            process.kill()
            process.wait()
    assert "waited for a processor" in watch.verdict()


def test_a_write_that_hangs_until_the_end_counts(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    hangs, ends = threading.Event(), threading.Event()

    def hang(_file: int) -> None:
        hangs.set()
        ends.wait()

    monkeypatch.setattr(os, "fsync", hang)
    monkeypatch.setattr(machine, "WRITE_INTERVAL_SECONDS", 0.0)
    monkeypatch.setattr(machine, "WRITE_SECONDS_MAX", 0.0)
    watch = MachineWatch()
    with watch.over(tmp_path, lambda: [os.getpid()]):
        hangs.wait()
    assert "disk" in watch.verdict()
    ends.set()
