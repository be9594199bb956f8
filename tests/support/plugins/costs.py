"""A pytest plugin that measures what each test file costs, and prints the costliest files.

A fixture's cost goes to the test during which it arises. The start of an interpreter is counted
if it inherits the test's ``PYTHONPATH``.
"""

import json
import os
import tempfile
import time
from collections import Counter, defaultdict
from contextlib import suppress
from pathlib import Path

import pytest

SITE = Path(__file__).with_name("site")
COLUMNS = {
    "wall_seconds": "wall s",
    "own_cpu_seconds": "own CPU s",
    "children_cpu_seconds": "children's CPU s",
    "interpreter_starts": "interpreters",
}
FILES_SHOWN = 15
_TICKS_PER_SECOND = os.sysconf("SC_CLK_TCK")


def pytest_addoption(parser):
    parser.addoption("--costs", metavar="FILE", help="write each test's cost there, as JSON lines")


def pytest_configure(config):
    descriptor, starts = tempfile.mkstemp(prefix="interpreter-starts-")
    os.close(descriptor)
    config.add_cleanup(Path(starts).unlink)
    os.environ["TEST_STARTS_FILE"] = starts
    config.pluginmanager.register(Meter(Path(starts)))
    if not hasattr(config, "workerinput"):  # xdist's workers inherit the path, and send reports.
        paths = (os.environ.get("PYTHONPATH"), str(SITE))
        os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, paths))
        config.pluginmanager.register(Summary(config.getoption("costs")))


def descendants(pid):
    """Yield the ids of a process's children, of their children, and so on."""
    with suppress(OSError):  # A process or thread can end at any time.
        for thread in Path(f"/proc/{pid}/task").iterdir():
            with suppress(OSError):
                for child in map(int, (thread / "children").read_bytes().split()):
                    yield child
                    yield from descendants(child)


def _children_cpu_seconds():
    """Add running descendants to those that have ended: shared servers outlive their tests."""
    times, ticks = os.times(), 0
    for pid in descendants(os.getpid()):
        with suppress(OSError):
            fields = Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()
            ticks += sum(map(int, fields[11:15]))
    return times.children_user + times.children_system + ticks / _TICKS_PER_SECOND


class Meter:
    """Attaches a test's cost to its last report, in the process that runs the test."""

    def __init__(self, starts):
        self._starts = starts

    def _read(self):
        starts = self._starts.stat().st_size
        return time.monotonic(), time.process_time(), _children_cpu_seconds(), starts

    def pytest_collection_finish(self):
        self._last = self._read()

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self, item):
        report = yield
        if report.when == "teardown":
            before, self._last = self._last, self._read()
            # An orphan takes its CPU time out of the sum, which can therefore fall.
            readings = zip(COLUMNS, before, self._last, strict=True)
            report.cost = {name: round(max(new - old, 0), 3) for name, old, new in readings}
            report.run = next(filter(item.get_closest_marker, ("soak", "slow")), "quick")
        return report


class Summary:
    """Sums the costs by file, in the process that prints the results."""

    def __init__(self, output):
        self._files = defaultdict(Counter)
        self._output = output and Path(output).absolute()
        if self._output:
            self._output.parent.mkdir(parents=True, exist_ok=True)
            self._output.write_text("")

    def pytest_runtest_logreport(self, report):
        if cost := getattr(report, "cost", None):
            self._files[report.fspath].update(cost)
            if self._output:
                line = {"file": report.fspath, "test": report.head_line, "run": report.run} | cost
                with self._output.open("a") as file:
                    file.write(json.dumps(line) + "\n")

    def pytest_terminal_summary(self, terminalreporter):
        if not self._files:
            return
        rows = sorted(
            self._files.items(),
            key=lambda row: -row[1]["own_cpu_seconds"] - row[1]["children_cpu_seconds"],
        )
        total = (f"all files ({len(rows)})", sum(self._files.values(), Counter()))
        terminalreporter.section("costliest files, by CPU time")
        terminalreporter.line("  ".join(COLUMNS.values()))
        for file, cost in (*rows[:FILES_SHOWN], total):
            cells = (f"{cost[name]:{len(title)}.0f}" for name, title in COLUMNS.items())
            terminalreporter.line("  ".join((*cells, file)))
