"""Every process that runs a package's code has all its threads in the sandbox."""

from __future__ import annotations

import multiprocessing
from pathlib import Path

import pytest

from hetertrain._sandbox.task_process import export_task, try_task
from hetertrain_core.base.errors import TaskError
from hetertrain_core.base.logging import last_lines
from hetertrain_core.transport.pipes.pipe import AgentEnd, TrainerReady
from hetertrain_vehicle.settings import VehicleSettings
from hetertrain_vehicle.trainer.process.trainer_process import TrainerProcess
from tests.support.machine.kernels import at_python_start, cap_landlock, needs_sandbox
from tests.support.waiting import WAIT_SECONDS, wait_until

pytestmark = needs_sandbox

THREADS = """
import os, re, numpy
from pathlib import Path

files = Path("/proc/self/task").glob("*/status")
filters = [re.search("Seccomp_filters:(.*)", file.read_text())[1] for file in files]
assert len(filters) > 1 or len(os.sched_getaffinity(0)) == 1, "BLAS has started no thread"
assert len(set(filters)) == 1, "a thread is outside"
try:
    os.listdir(Path(__file__).parents[1])
    raise AssertionError("there is no sandbox")
except PermissionError:
    pass
"""
AS_IN_PYTHON_3_14 = """
from multiprocessing import context, get_context
context._default_context._default_context = get_context("forkserver")
"""
LOADER = f"""
import logging, torch, hetertrain

class Loading(hetertrain.Task):
    def model(self, node):
        return torch.nn.Linear(1, 1)

    def train_batches(self, node):
        rows = torch.arange(4.0)[:, None]
        options = dict(collate_fn=lambda some: logging.warning("collating") or torch.stack(some))
        options |= dict(num_workers=1, timeout={WAIT_SECONDS / 2})
        batches = list(torch.utils.data.DataLoader(rows, **options))
        print("loaded", node.data_directory.parents[2].name)
        assert torch.cat(batches).equal(rows)
        return batches

    def examples(self, node):
        return int((node.data_directory / "count").read_text())

    def loss(self, model, batch):
        return model(batch).sum()

    def evaluate(self, model, node):
        return dict()

    def optimizer(self, model):
        return torch.optim.SGD(model.parameters(), 0.1)
"""


@pytest.fixture
def code(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    for name in ("OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS"):
        monkeypatch.setenv(name, "4")
    folder = tmp_path / "code"
    folder.mkdir()
    (folder / "counting.py").write_text(f"{THREADS}\nraise RuntimeError('all are held')")
    (folder / "loading.py").write_text(THREADS + LOADER)
    return folder


@pytest.mark.slow
def test_a_trial_holds_the_threads_of_blas(code: Path) -> None:
    with pytest.raises(TaskError, match="all are held"):
        try_task(code, code.with_name("scratch"), "counting:", {})


@pytest.mark.slow
def test_an_export_holds_the_threads_of_blas(code: Path) -> None:
    with pytest.raises(TaskError, match="all are held"):
        export_task(code, code.with_name("scratch"), "counting:", {}, code / "weights")


def test_no_code_runs_beside_a_thread_that_began_earlier(
    code: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    early = "from threading import *; Thread(target=Event().wait, daemon=True).start()"
    at_python_start(monkeypatch, code.parent, early)
    with pytest.raises(TaskError, match="2 threads"):
        try_task(code, code.with_name("scratch"), "counting:", {})


@pytest.mark.slow
@pytest.mark.parametrize(
    ("abi", "key"), [(1, "EC"), pytest.param(6, "EC", marks=pytest.mark.soak), (6, "TSS2")]
)
def test_a_trainer_holds_all_threads_and_its_loader_works_under_the_longest_name(
    code: Path, monkeypatch: pytest.MonkeyPatch, abi: int, key: str
) -> None:
    if (abi, key) == (6, "EC"):
        at_python_start(monkeypatch, code.parent, AS_IN_PYTHON_3_14)
    else:
        cap_landlock(monkeypatch, code.parent, abi)
    code.with_name("node.key").write_text(f"-----BEGIN {key} PRIVATE KEY-----")
    settings = VehicleSettings(
        node="n" * 64,
        job="job",
        task="loading:",
        state_directory=code.with_name("state"),
        tls_key_file=str(code.with_name("node.key")),
        share_log=True,
    )
    (settings.directory / "data").mkdir(parents=True)
    (settings.directory / "data" / "count").write_text("4")
    # The tests' own process must not adopt what other tests leave behind.
    monkeypatch.setattr(
        "hetertrain_vehicle.trainer.process.trainer_process.adopt_orphans", lambda: None
    )
    trainers = TrainerProcess(multiprocessing.get_context("spawn"), settings, code)
    try:
        with trainers.start() as pipe:
            assert pipe.poll(WAIT_SECONDS)
            said = AgentEnd(pipe).receive()
    finally:
        trainers.stop()
    assert isinstance(said, TrainerReady), said
    assert said.examples == 4
    lines = {"task: WARNING:root:collating", f"task: loaded {code.parent.name}"}
    wait_until(lambda: lines <= set(last_lines()), "the task's output")
