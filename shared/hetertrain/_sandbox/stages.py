"""Runs a task's code in a process of its own, in stages that each have a deadline.

The question is JSON on the process's standard input. It replies with lines of JSON: a stage has
begun, here is the answer so far, or it has failed. What the task prints goes to standard error.
"""

import io
import json
import os
import select
import signal
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from time import monotonic
from typing import IO, Any, NoReturn

from hetertrain._sandbox.sandbox import Sandbox, explain, imitate, python_command
from hetertrain._sandbox.spare import Spare, take_spare
from hetertrain._task.failures import describe, place_of, without_remedy
from hetertrain._task.gpu_fallback import blames_gpu, describe_device
from hetertrain_core.base.errors import StoreError, TaskError
from hetertrain_core.base.startup import preload
from hetertrain_core.base.text import printable
from hetertrain_core.storage.full_disk import is_disk_full, names_full_disk

SECONDS = 600.0
"""Of each stage."""
GRACE_SECONDS = 30.0
"""How much longer the caller waits, so that the process can name the line where it hangs."""
STAGES_MAX = 16
"""So that foreign code cannot extend its time without end."""
REPLY_BYTES_MAX, TAIL_BYTES = 1 << 24, 500
ROOM_BYTES_MIN = 1 << 20
"""A disk that cannot take this much after a failure is taken to have caused it."""
_SIGNALLED = "its process was ended by a signal"
type _Process = subprocess.Popen[bytes] | Spare


@dataclass(slots=True)
class StagesOutcome:
    """How far a process has come."""

    answer: Any = None
    """The last that it gave."""
    stage: str = ""
    """The last that it began."""
    failure: str = ""
    """Empty: it has completed all stages."""
    is_certain: bool = False
    """The failure is the task's, not perhaps this machine's, as a deadline or a crash is."""
    device: str = "cpu"
    """The device that it has chosen, with ``Stages.use_device``."""
    device_text: str = ""
    """That device for people; empty: it has chosen none."""

    @property
    def has_failed_on_gpu(self) -> bool:
        """Whether it has failed on a GPU, for a cause that the CPU may not have."""
        is_suspect = blames_gpu(self.failure) or self.failure.startswith(_SIGNALLED)
        return self.device != "cpu" and is_suspect


def run(
    sandbox: Sandbox | None,
    module: str,
    question: Mapping[str, Any],
    on_stage: Callable[[str], object] = lambda _: None,
    seconds: float = SECONDS,
    *,
    is_own_code: bool = False,
    needs_torch: bool = True,
) -> StagesOutcome:
    """Ask a module that calls ``serve``, with so many ``seconds`` for each stage.

    ``is_own_code`` says that the sandbox's code comes from this user, and not from a cloud. Only
    such code runs on a system that has no sandbox. A question's ``path`` lists further folders to
    import from.

    Raises:
        NoRoomError: the process has failed, and the disk is full.
    """
    code = None if sandbox is None or sandbox.code is None else str(sandbox.code.absolute())
    if sys.platform != "linux" and is_own_code and sandbox is not None:
        question, sandbox = {**question, "imitated_scratch": str(sandbox.scratch.absolute())}, None
    outcome = StagesOutcome()
    with needing_room(), tempfile.TemporaryFile() as asked, tempfile.TemporaryFile() as printed:
        asked.write(json.dumps({**question, "code": code, "seconds": seconds}).encode())
        asked.seek(0)
        command = python_command(sandbox, *["hetertrain_core.base.startup"] * needs_torch, module)
        with _start(command, asked, printed, may_fork=sandbox is not None) as process:
            try:
                is_complete = _follow(process, outcome, on_stage, seconds + GRACE_SECONDS)
                with suppress(subprocess.TimeoutExpired):  # The task may have left a thread.
                    process.wait(GRACE_SECONDS)
                if not is_complete:
                    outcome.failure = _last_words(printed, process.poll())
            except TimeoutError:
                outcome.failure = f"it took longer than {seconds:g} s"
            except ValueError, LookupError, TypeError:
                outcome.failure = "its process gave a malformed reply"
            finally:
                process.kill()
        if outcome.failure:
            check_room(outcome.failure, None if sandbox is None else sandbox.scratch)
    return outcome


class NoRoomError(StoreError):
    """A task's process cannot work because a disk is full, which is no fault of the task."""


def check_room(failure: str, scratch: Path | None = None) -> None:
    """Raise a ``NoRoomError`` if a full disk explains a failure, whose files must still be there.

    Libraries report a short write in their own words, so this also tries to write a file.

    Args:
        failure: what has gone wrong.
        scratch: the folder in which the work has written. The default is that for temporary files.
    """
    place = scratch.parent if scratch else Path(tempfile.tempdir or os.getenv("TMPDIR") or "/tmp")  # noqa: S108
    cause = failure if names_full_disk(failure) else ""
    try:
        with tempfile.TemporaryFile(dir=place) as file:
            file.write(os.urandom(ROOM_BYTES_MIN))
            file.flush()
            os.fsync(file.fileno())
    except OSError as error:
        cause = str(error.strerror) if is_disk_full(error) else cause
    if cause:
        if place.name.startswith("hetertrain-"):  # That folder is about to be removed.
            place = place.parent
        quoted = printable(without_remedy(cause))[-TAIL_BYTES:]
        raise NoRoomError(f"the disk of {place} is full: free some space, and try again ({quoted})")


@contextmanager
def needing_room() -> Iterator[None]:
    """Raise a ``NoRoomError`` in place of an ``OSError`` about temporary files that found none."""
    try:
        yield
    except OSError as error:
        check_room(str(error))
        raise


def _start(command: list[str], asked: IO[bytes], printed: IO[bytes], *, may_fork: bool) -> _Process:
    if may_fork and (spare := take_spare()) is not None:
        return spare.start(command, asked, printed)
    return subprocess.Popen(command, stdin=asked, stdout=subprocess.PIPE, stderr=printed)  # noqa: S603  # our own program


def installed_path() -> list[str]:
    """Return a question's ``path`` for installed code: this process's, which an aggregator inherits
    too, but never the working directory.
    """
    return [each for each in sys.path if Path(each).is_absolute()]


def _follow(
    process: _Process,
    outcome: StagesOutcome,
    on_stage: Callable[[str], object],
    seconds: float,
) -> bool:
    """Take replies; return whether the last one came. Raises ``TimeoutError``."""
    give_up_at, begun, pending = monotonic() + seconds, set[str](), b""
    while chunk := _read(process, give_up_at):
        *lines, pending = (pending + chunk).split(b"\n")
        if len(pending) > REPLY_BYTES_MAX:
            raise ValueError
        for kind, value in map(json.loads, lines):
            if kind == "end":
                outcome.failure, outcome.is_certain = str(value[0]), bool(value[1])
                return True
            if kind == "answer":
                outcome.answer = value
            elif kind == "device":
                outcome.device, outcome.device_text = map(str, value)
            elif value not in begun and len(begun) < STAGES_MAX:
                outcome.stage, give_up_at = str(value), monotonic() + seconds
                begun.add(value)
                on_stage(outcome.stage)
    return False


def _read(process: _Process, give_up_at: float) -> bytes:
    """Wait for what a process writes; empty: it has ended. Raises ``TimeoutError``."""
    assert process.stdout is not None, "it is a pipe"
    poller = select.poll()
    poller.register(process.stdout, select.POLLIN)
    while monotonic() < give_up_at:
        has_ended = process.poll() is not None  # A worker of its loader may still hold the pipe.
        if poller.poll(0 if has_ended else 1000):
            return os.read(process.stdout.fileno(), 1 << 16)
        if has_ended:
            return b""
    raise TimeoutError


def _last_words(printed: IO[bytes], exit_code: int | None) -> str:
    if exit_code is not None and exit_code < 0:
        why = signal.strsignal(-exit_code)
        return f"{_SIGNALLED} ({why}): check its memory and native libraries"
    printed.seek(max(printed.seek(0, os.SEEK_END) - TAIL_BYTES, 0))
    line = printed.read(TAIL_BYTES).decode(errors="replace").strip().rpartition("\n")[2]
    return line or "its process ended without an error message"


class InconclusiveError(TaskError):
    """A stage failed for what may be different on another machine."""


class _Overdue(BaseException):
    """Interrupts a stage; no ``except Exception`` of a task or a library swallows it."""


class Stages:
    """The process's side."""

    def __init__(self, asked: Mapping[str, Any], replies: IO[str]) -> None:
        self.asked, self._replies = asked, replies
        self.code = None if asked["code"] is None else Path(asked["code"])
        self.data_directory: Path | None = None
        """Where the task reads data, to explain the sandbox's rules for it."""
        self.method: object = None
        """The task's function to name for an error that passes through none of its lines."""
        self._remedy = ""

    def begin(self, stage: str, method: object = None, remedy: str = "") -> None:
        """Begin a stage and its deadline; ``method`` and ``remedy`` are as in ``describe``."""
        self.method, self._remedy = method, remedy
        signal.setitimer(signal.ITIMER_REAL, self.asked["seconds"])
        self._send("stage", stage)

    def answer(self, value: object) -> None:
        """Give the answer, which holds even if a later stage fails."""
        self._send("answer", value)

    def use_device(self, name: str) -> str:
        """Return the device of this name, as ``find_device`` does, and tell the caller."""
        from hetertrain._task.device import AUTO, find_device

        self._send("device", (name, ""))  # Finding it may already fail.
        device = find_device(name)
        self._send("device", (device, describe_device(device, is_chosen=name != AUTO)))
        return device

    def preload(self, *names: str) -> None:
        """Import large libraries quickly, by changing how the process collects garbage."""
        preload(*names)

    @contextmanager
    def reported(self) -> Iterator[None]:
        """Tell the caller how the stages within have ended."""
        failure, is_certain = "", False
        signal.signal(signal.SIGALRM, _interrupt)
        try:
            try:
                yield
            finally:
                signal.setitimer(signal.ITIMER_REAL, 0)
        except _Overdue as error:
            place = place_of(error, self.code)
            failure = (
                f"it took longer than {self.asked['seconds']:g} s{place and f' ({place})'}. Look "
                "for an endless loop or wait, or use less data or a less busy machine"
            )
        except (Exception, SystemExit) as error:  # the user's code may raise anything
            failure, is_certain = self._describe(error), not isinstance(error, InconclusiveError)
        self._send("end", (failure, is_certain))

    def _describe(self, error: BaseException) -> str:
        if cause := explain(error, self.data_directory):
            place = place_of(error, self.code)
            return f"{type(error).__name__}: {cause}{place and f' ({place})'}"
        return describe(error, code=self.code, method=self.method, remedy=self._remedy)

    def _send(self, kind: str, value: object) -> None:
        self._replies.write(json.dumps([kind, value]) + "\n")
        self._replies.flush()


class _StagesHere(Stages):
    """Stages in the caller's own process, whose timers and signal handlers they leave alone."""

    def __init__(self, asked: Mapping[str, Any], on_stage: Callable[[str], object]) -> None:
        super().__init__({**asked, "code": None}, io.StringIO())
        self.outcome, self._on_stage = StagesOutcome(), on_stage

    def begin(self, stage: str, method: object = None, remedy: str = "") -> None:
        if stage != self.outcome.stage:
            self._on_stage(stage)
        self.outcome.stage, self.method, self._remedy = stage, method, remedy

    def answer(self, value: object) -> None:
        self.outcome.answer = value

    def preload(self, *names: str) -> None:
        """Do nothing, because the caller's own objects must remain collectable."""


def run_here(
    work: Callable[[Stages], None], question: Mapping[str, Any], on_stage: Callable[[str], object]
) -> StagesOutcome:
    """Do what ``run`` does for the caller's own code, which no other process could import."""
    stages = _StagesHere(question, on_stage)
    try:
        work(stages)
    except Exception as error:  # the user's code may raise anything
        stages.outcome.failure = stages._describe(error)
        check_room(stages.outcome.failure)
        stages.outcome.is_certain = not isinstance(error, InconclusiveError)
    return stages.outcome


def _interrupt(*_: object) -> NoReturn:
    raise _Overdue


def serve(work: Callable[[Stages], None]) -> None:
    """Be the process of ``run``."""
    with os.fdopen(os.dup(1), "w", encoding="utf-8") as replies:
        os.dup2(2, 1)
        stages = Stages(json.load(sys.stdin), replies)
        if stages.asked.get("device") == "cpu":  # A task may look for a GPU by itself.
            os.environ["CUDA_VISIBLE_DEVICES"] = ""
        with stages.reported():
            if stages.code is not None and (scratch := stages.asked.get("imitated_scratch")):
                imitate(stages.code, Path(scratch))
            work(stages)
