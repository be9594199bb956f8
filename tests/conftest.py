"""What all tests share."""

import gc
import os
import signal
import subprocess
from collections.abc import Generator, Iterator
from pathlib import Path

import pytest
from hypothesis import settings

from hetertrain_core.base.startup import fork_by_default, large_imports
from tests.support.plugins.marks import SLOW_FILE, further_combinations
from tests.support.processes import fork_server

pytest_plugins = [
    "tests.support.plugins.costs",
    "tests.support.plugins.hangs",
    "tests.support.plugins.scheduling",
    "tests.support.plugins.skips",
]
QUICK = "not slow and not soak"
"""The selection of script/test."""
BENCHMARKS = Path(__file__).with_name("benchmarks")

# No test asserts how long something takes.
settings.register_profile("any speed", deadline=None)
settings.load_profile("any speed")

# A shell's background commands ignore Ctrl-C, and so would the programs that tests start.
signal.signal(signal.SIGINT, signal.default_int_handler)

gc.set_threshold(fork_server.OBJECTS_PER_COLLECTION)

# Loading a task does this, but many tests pass theirs as objects.
fork_by_default()

# Vehicles that trained without a pause would keep the processor from all that tests wait for.
os.environ["HETERTRAIN_VEHICLE_STEP_SECONDS_MIN"] = "0.04"
os.environ["ORT_DISABLE_TELEMETRY"] = "1"
# Thread pools that spin for each other take hundreds of times as long on a busy machine.
os.environ["OMP_NUM_THREADS"] = "1"
if (_COPY := Path(__file__).parents[1] / "build/mosquitto").is_dir():  # See script/mosquitto.
    os.environ["PATH"] = f"{_COPY}{os.pathsep}{os.environ['PATH']}"


def pytest_configure(config: pytest.Config) -> None:
    """Try fewer examples of each property where slow tests are left out."""
    if config.getoption("markexpr") == QUICK:
        settings.register_profile("quick", deadline=None, max_examples=20)
        settings.load_profile("quick")


@pytest.fixture(autouse=True)
def _signal_handlers() -> Iterator[None]:
    """Undo the handlers of a command that ran in this process: they would swallow Ctrl-C."""
    handlers = {number: signal.getsignal(number) for number in (signal.SIGINT, signal.SIGTERM)}
    yield
    for number, handler in handlers.items():
        signal.signal(number, handler)


@pytest.fixture(autouse=True)
def _umask() -> Iterator[None]:
    """Undo the umask of a part that started in this process."""
    os.umask(before := os.umask(0))
    yield
    os.umask(before)


@pytest.fixture
def blank_plots(monkeypatch: pytest.MonkeyPatch) -> None:
    """Leave a report's plots empty. Drawing them is about a quarter of a short trial's cost."""
    monkeypatch.setattr("matplotlib.figure.Figure.tight_layout", lambda _: None)
    monkeypatch.setattr("matplotlib.figure.Figure.savefig", lambda *_, **__: None)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item: pytest.Item) -> Generator[None, object, object]:
    """Fork the processes that build, rehearse or export a task in a test marked ``forks_tasks``.

    Unlike a fixture, this hook also covers the fixtures that a module's tests share.
    """
    # Imported late, because it copies the environment that this file and the plugins set up.
    from tests.support.processes import commands

    fork_server.spare_repeated_work()
    with pytest.MonkeyPatch.context() as patch:
        if item.get_closest_marker("forks_tasks"):
            patch.setattr(subprocess, "_fork_exec", fork_server.forking_tasks(commands.server_for))
        return (yield)


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Keep the libraries that test modules import out of every later garbage collection."""
    with large_imports():
        return (yield)


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Do not even import a file of slow tests where those are left out."""
    if config.getoption("markexpr") == QUICK and collection_path.match("test_*.py"):
        source = collection_path.read_text(encoding="utf-8")
        return bool(SLOW_FILE.search(source)) or None
    return None


def pytest_itemcollected(item: pytest.Item) -> None:
    """Put off the benchmarks' tests to script/soak, and further ``variations`` by one run."""
    if item.path.is_relative_to(BENCHMARKS):
        item.add_marker("soak")
    elif item.get_closest_marker("variations") and any(item.callspec.indices.values()):
        item.add_marker("soak" if item.get_closest_marker("slow") else "slow")


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Put off further ``combinations`` to script/soak, and assign the tests to processes.

    Tests run in one process if they share a file, the browser or earlier releases.
    """
    for item in further_combinations(items):
        item.add_marker("soak")
    for item in items:
        folder = item.path.parent
        shares = folder if folder.name in ("browser", "compat") else item.path
        item.add_marker(pytest.mark.xdist_group(str(shares)))
