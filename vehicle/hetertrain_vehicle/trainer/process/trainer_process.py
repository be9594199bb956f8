"""Starts trainer processes, within limits, and knows how one ended; imports no torch itself."""

import ctypes
import io
import json
import math
import multiprocessing
import os
import resource
import signal
import stat
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import asdict
from multiprocessing.connection import Connection, Pipe, wait
from multiprocessing.context import ForkServerContext, SpawnContext
from multiprocessing.process import BaseProcess
from pathlib import Path
from typing import Any

from hetertrain._data.logs.cache_files import reserve
from hetertrain._sandbox.sandbox import (
    REFUSED_EXIT_CODE,
    Sandbox,
    adopt_orphans,
    kill_orphans,
    python_command,
)
from hetertrain._task import Node
from hetertrain_core.base import hardware
from hetertrain_core.base.errors import SettingsError, TrainError
from hetertrain_core.base.reasons import Code, Coded
from hetertrain_core.base.startup import large_imports
from hetertrain_core.link.service import end_with_process
from hetertrain_core.transport.pipes.pipe import TrainFailed
from hetertrain_vehicle.settings import VehicleSettings
from hetertrain_vehicle.trainer.data.data_reading import cache_of, reading_data
from hetertrain_vehicle.trainer.process.recovery import Recovery
from hetertrain_vehicle.trainer.process.task_output import collect_output, redirect_output

END_SECONDS, PINNED_END_SECONDS = 5.0, 0.01
NODE_FOLDERS = ("data_directory", "recordings")
HASH_SEED = "PYTHONHASHSEED"
_PR_SET_PDEATHSIG = 1


class TrainerProcess:
    """The trainer of one vehicle, and the next one after it failed."""

    def __init__(
        self,
        context: SpawnContext | ForkServerContext,
        settings: VehicleSettings,
        code: Path | None = None,
    ):
        """``code``: the folder of a task that came over the air. It runs in a sandbox, as any task
        does that ``needs_sandbox``.
        """
        self._context = context
        self._code = code
        self._is_sandboxed = code is not None or settings.needs_sandbox
        if self._is_sandboxed:
            adopt_orphans()
        self._settings = settings
        self._process: BaseProcess | None = None
        self._seconds = self._seconds_before = 0.0
        """Processor time of the present trainer, and of those before it."""
        share = settings.trainer_cpu_share or 1.0
        self.patience_seconds = settings.trainer_patience_seconds / share
        """How long an order may take at least; rests between steps count too."""
        self.load_seconds = settings.trainer_load_seconds
        """How long a trainer may take to load its task."""
        self.memory_mib = settings.trainer_memory_mib
        self.recovery = Recovery(settings.trainer_device)
        """Chooses each trainer's device and checks."""
        self._has_aborted = False

    def count_cpu_seconds(self) -> float:
        """Return the processor time of all trainers so far, with what their tasks started."""
        if self._process is not None and self._process.pid is not None:
            # A process that was killed is in no later sum.
            self._seconds = max(self._seconds, group_seconds(self._process.pid))
        return self._seconds_before + self._seconds

    def start(self) -> Connection:
        """Start a trainer, in place of the one before; return our end of its pipe."""
        self.stop()
        self._has_aborted = False
        settings = self._settings.model_copy(update={"trainer_device": self.recovery.device})
        self._process, pipe = start_trainer(
            self._context, settings, self._code, checks_indices=self.recovery.checks_indices
        )
        return pipe

    def ending(self) -> str:
        """Say how the trainer ended that closed its pipe."""
        process = self._process
        if process is None:
            return "it was not started"
        self.stop()
        peak = resource.getrusage(resource.RUSAGE_CHILDREN).ru_maxrss // 1024
        code = process.exitcode
        if code == REFUSED_EXIT_CODE and self._is_sandboxed:
            return "the sandbox cannot be entered: hetertrain vehicle doctor shows why"
        self._has_aborted = code == -signal.SIGABRT
        if code == -signal.SIGKILL:
            return f"killed, perhaps because memory ran out; children had up to {peak} MiB"
        if (limit := self._settings.trainer_memory_mib) is not None:
            # Libraries that cannot be mapped fail with errors that do not name memory.
            return f"ended with code {code}, perhaps because trainer_memory_mib is only {limit}"
        return f"ended with code {code}; children had up to {peak} MiB"

    def silent_failure(self) -> TrainFailed:
        """Return what can be guessed of a trainer that has crashed or hung, and so said nothing."""
        is_on_gpu = self.recovery.device != "cpu" and hardware.has_gpu()
        # PyTorch aborts if it frees pinned memory after a failed assertion.
        has_lost_gpu = is_on_gpu and self._has_aborted
        return TrainFailed(error="", message="", is_on_gpu=is_on_gpu, has_lost_gpu=has_lost_gpu)

    def pause(self) -> None:
        """Stop the process where it is. Those that load its batches load a few more."""
        self._signal(signal.SIGSTOP)

    def resume(self) -> None:
        """Let the process go on."""
        self._signal(signal.SIGCONT)

    def kill(self) -> None:
        """End the process and all that it has started, at once."""
        if self._process is not None and self._process.pid is not None:
            self.count_cpu_seconds()  # Of what is killed nothing is left to count.
            # It has not begun where it leads no group yet.
            with suppress(ProcessLookupError):
                os.killpg(self._process.pid, signal.SIGKILL)
            self._signal(signal.SIGKILL)

    def _signal(self, number: signal.Signals) -> None:
        # Until ``stop`` has joined it, its number is nobody else's, though it may have ended.
        if self._process is not None and self._process.pid is not None:
            os.kill(self._process.pid, number)

    def stop(self) -> None:
        """End the trainer, whose pipe is closed already, and what it may have left."""
        if self._process is not None:
            self.resume()
            # The agent's thread waits here, so the cloud could time it.
            seconds = PINNED_END_SECONDS if self._settings.is_pinned else END_SECONDS
            wait([self._process.sentinel], seconds)
            self.kill()
            self._process.join()
            self._process = None
            if self._is_sandboxed:
                kill_orphans()
            self._seconds_before, self._seconds = self._seconds_before + self._seconds, 0.0


class GivenTrainer:
    """A trainer that somebody else started: there is no other after it."""

    patience_seconds = math.inf
    """A loop of the user's own may take as long as it wants: there is no other."""
    load_seconds = math.inf
    """It may take as long as it wants before the first iteration, too."""

    def __init__(self, pipe: Connection) -> None:
        self._pipe: Connection | None = pipe

    @classmethod
    def at(cls, descriptor: int) -> GivenTrainer:
        """Take over the trainer that started this process, and end after it.

        Raises:
            SettingsError: the descriptor is not a socket's.
        """
        try:
            is_socket = stat.S_ISSOCK(os.fstat(descriptor).st_mode)
        except OSError:
            is_socket = False
        if not is_socket:
            raise SettingsError(f"trainer-fd {descriptor} is no socket: it is for hetertrain.join")
        os.set_inheritable(descriptor, False)
        end_with_process(os.getppid())
        return cls(Connection(descriptor))

    def start(self) -> Connection:
        """Return its pipe.

        Raises:
            TrainError: it has failed.
        """
        pipe, self._pipe = self._pipe, None
        if pipe is None:
            raise TrainError("the trainer failed, and there is no other")
        return pipe

    def ending(self) -> str:
        """Say what is known of its end."""
        return Coded.of(Code.LOOP_ENDED, "it closed its pipe")

    def count_cpu_seconds(self) -> float:
        """Leave that to its reports."""
        return 0.0

    def pause(self) -> None:
        """Leave it to end its order: it gets no other before it may train again."""

    def resume(self) -> None:
        """Wait for the next order, as it does."""

    def kill(self) -> None:
        """Leave it to whoever started it."""

    def stop(self) -> None:
        """Leave it to whoever started it."""


def start_trainer(
    context: SpawnContext | ForkServerContext,
    settings: VehicleSettings,
    code: Path | None = None,
    *,
    checks_indices: bool = False,
) -> tuple[BaseProcess, Connection]:
    """Start the trainer of one vehicle; return its process and the agent's end of the pipe."""
    assert settings.task is not None, "a trainer is started for a task"
    ours, theirs = Pipe()
    sandbox = settings.sandbox(code) if code is not None or settings.needs_sandbox else None
    folder = settings.job_directory
    if sandbox is not None:  # It can write nowhere else.
        folder = sandbox.scratch / "hetertrain" / folder.name
    limits = (settings.trainer_nice, settings.trainer_memory_mib, sandbox)
    arguments = (
        settings.task,
        node_of(settings),
        settings.step_seconds_min,
        settings.trainer_cpu_share,
        settings.trainer_threads,
    )
    output = collect_output() if settings.share_log else None
    process = context.Process(
        target=run_trainer,
        args=(theirs, *arguments, *limits, folder, settings.is_pinned, cache_of(settings)),
        kwargs={
            "output": output,
            "share_log": settings.share_log,
            "checks_indices": checks_indices,
        },
        name=f"trainer-{settings.node}",
        # A daemon may have no children, and a task's data may be loaded by some.
        daemon=False,
    )
    with _fixed_hashes():
        process.start()
    theirs.close()
    if output is not None:
        output.close()
    return process, ours


def hash_environment() -> dict[str, str]:
    """Return the variable that gives a set of strings the same order in each process of a task.

    A split of ``list(set(trips))``, or by ``hash(trip)``, would otherwise change at each start.
    """
    chosen = os.environ.get(HASH_SEED, "")
    return {HASH_SEED: chosen if chosen.isdecimal() else "0"}


@contextmanager
def _fixed_hashes() -> Iterator[None]:
    """Pass ``hash_environment`` to ``multiprocessing``, which takes no environment."""
    before = os.environ.get(HASH_SEED)
    os.environ.update(hash_environment())
    try:
        yield
    finally:
        if before is None:
            os.environ.pop(HASH_SEED, None)
        else:
            os.environ[HASH_SEED] = before


def group_seconds(leader: int) -> float:
    """Return the processor time of a process, its group, and what they have waited for.

    It waits for none of them: the number of one that has ended stays its own until whoever started
    it has done that.
    """
    with os.scandir("/proc") as entries:
        pids = [int(entry.name) for entry in entries if entry.name.isdecimal()]
    # The leader first: of a child that it waits for meanwhile nothing counts twice.
    return _process_seconds(leader) + sum(
        _process_seconds(pid) for pid in pids if pid != leader and _group_of(pid) == leader
    )


def _group_of(pid: int) -> int | None:
    try:
        return os.getpgid(pid)
    except ProcessLookupError:
        return None


def _process_seconds(pid: int) -> float:
    """Return what a process and its ended children took; 0: it is gone."""
    try:
        text = Path(f"/proc/{pid}/stat").read_text(encoding="utf-8", errors="replace")
    except OSError:
        return 0.0
    # The second field is the program's name, and may have spaces.
    ticks = text.rpartition(")")[2].split()[11:15]
    return sum(map(int, ticks)) / os.sysconf("SC_CLK_TCK")


def node_of(settings: VehicleSettings) -> Node:
    """Describe the node to its task."""
    return Node(
        id=settings.node,
        labels=settings.labels,
        data_directory=settings.directory / "data",
        recordings=settings.job_recordings,
        seed=settings.seed,
        device=settings.trainer_device,
    )


def node_from(fields: dict[str, Any]) -> Node:
    """Return the node whose fields came as JSON."""
    folders: dict[str, Any] = {name: fields[name] and Path(fields[name]) for name in NODE_FOLDERS}
    return Node(**fields | folders)


def run_trainer(
    pipe: Connection,
    task: str,
    node: Node,
    step_seconds_min: float,
    cpu_share: float | None,
    threads: int,
    nice: int,
    memory_mib: int | None,
    sandbox: Sandbox | None,
    folder: Path,
    is_pinned: bool,
    cache: tuple[Path, int],
    output: Connection | None = None,
    share_log: bool = False,
    checks_indices: bool = False,
) -> None:
    """Be a trainer process: the agent ends it by closing the pipe, not a Ctrl-C in the terminal. It
    leads a group of its own, with the processes that its task starts.
    """
    os.setpgid(0, 0)
    if output is not None:
        redirect_output(output)
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    _end_with_parent(os.getppid())
    # What a task starts begins as it would anywhere else, not as we did.
    multiprocessing.set_start_method(None, force=True)
    _let_children_end_with_us()
    take_limits(nice, memory_mib, node.device)
    reserve(cache[0])  # Not in the agent, whose timing must not depend on the data.
    rest = (step_seconds_min, cpu_share, threads, folder, is_pinned, share_log)
    for_gpu = (memory_mib, checks_indices)
    if sandbox is not None:
        # numpy has started threads here. A new interpreter has none, and keeps our id and limits.
        os.set_inheritable(pipe.fileno(), True)
        order = (pipe.fileno(), task, asdict(node), *rest, for_gpu, cache)
        text = json.dumps(order, default=os.path.abspath)
        os.execv(sys.executable, python_command(sandbox, __name__, text))  # noqa: S606  # ourselves
    with reading_data(*cache):
        _import_serve()(pipe, task, node, *rest, *for_gpu)


def take_limits(nice: int, memory_mib: int | None, device: str) -> None:
    """Hold this process to its owner's settings, before it uses a GPU; ``Gpu`` does the rest."""
    os.nice(nice)
    if memory_mib is not None:
        limit = memory_mib << 20
        # A limit on address space would count what PyTorch and CUDA only reserve.
        resource.setrlimit(resource.RLIMIT_DATA, (limit, limit))
    if device == "cpu":  # Tasks and their libraries also look for a GPU by themselves.
        os.environ["CUDA_VISIBLE_DEVICES"] = ""


def _import_serve() -> Callable[..., None]:
    if isinstance(sys.stdout, io.TextIOWrapper):  # A trainer is often killed, and flushes nothing.
        sys.stdout.reconfigure(line_buffering=True)
    with large_imports():
        from hetertrain_vehicle.trainer.optimizer.eager_optimizers import defer_compiler
        from hetertrain_vehicle.trainer.process.trainer_loop import serve

    defer_compiler()
    return serve


def _serve_in_sandbox(order: str) -> None:
    """Continue ``run_trainer`` in the new interpreter."""
    serve = _import_serve()
    descriptor, task, fields, *limits, folder, is_pinned, share_log, for_gpu, cache = json.loads(
        order
    )
    node = node_from(fields)
    _let_children_end_with_us()
    pipe = Connection(descriptor)
    with reading_data(Path(cache[0]), cache[1]):
        serve(pipe, task, node, *limits, folder and Path(folder), is_pinned, share_log, *for_gpu)


def _end_with_parent(parent: int) -> None:
    """Be killed when the parent dies: one that is paused would not notice that its pipe closes."""
    if sys.platform == "linux":
        ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
        if os.getppid() != parent:
            os._exit(1)  # It died before.


def _let_children_end_with_us() -> None:
    """Have what the task forks, as the workers of a ``DataLoader``, killed when this process dies.

    The system sends the signal when the *thread* ends that forked. Only the first one lives as long
    as the process, so children of others are left to themselves.
    """
    parent: int | None = None

    def note_parent() -> None:
        nonlocal parent
        is_first = threading.current_thread() is threading.main_thread()
        parent = os.getpid() if is_first else None

    def end_with_parent() -> None:
        if parent is not None:
            _end_with_parent(parent)

    os.register_at_fork(before=note_parent, after_in_child=end_with_parent)


if __name__ == "__main__":
    _serve_in_sandbox(sys.argv[1])
