"""Turns a query into a reply, within the owner's rules. As a program, it takes the vehicle's
settings as a line of JSON and then one frame on standard input, and writes the reply's frame.

Whether there is a report, its length and the time that it takes all depend on no data: whatever
goes wrong with the table, the vehicle reports zeros, and always after ``statistics_seconds``.
That time begins when the reader has loaded, which it does before it is told where the data is.

An evaluation takes two runs. The first writes nothing if the vehicle would answer. The second has
the command of ``measuring`` as its arguments, and takes the seconds that the query states.
"""

import json
import os
import select
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import IO

from hetertrain._sandbox.sandbox import adopt_orphans, kill_orphans
from hetertrain_core.base.errors import PrivacyError, StoreError
from hetertrain_core.base.log_formats import format_of
from hetertrain_core.link.service import end_with_process
from hetertrain_core.privacy.evaluation import Evaluation, answer_vector
from hetertrain_core.privacy.plan import Scope, read_plan
from hetertrain_core.privacy.records import sha256
from hetertrain_core.privacy.statistics import Definition, read_definition
from hetertrain_core.protocol.exchanges.queries import Question, Reply, ReplyTaken
from hetertrain_core.protocol.frames import pack, unpack
from hetertrain_vehicle.queries import consent, reading
from hetertrain_vehicle.queries.queries import TEMPORARY_FOLDER
from hetertrain_vehicle.settings import VehicleSettings
from hetertrain_vehicle.trainer.process.trainer_process import hash_environment

Read = Callable[[VehicleSettings, Definition], Sequence[float]]
Measure = Callable[[VehicleSettings, Evaluation], float | None]
LAST_FAILURE_FILE = "evaluation/last-failure.txt"
"""Says why the last evaluation gave zeros. The log does not, since it may be shared."""
LOAD_SECONDS = 120.0
"""For the reader's interpreter and imports. It is part of ``queries.OVERHEAD_SECONDS``."""
RESERVE_SECONDS = 2.0
"""The reader is killed so long before the answer is due; at most a quarter of the time."""
_LEAN = {"OMP_NUM_THREADS": "1", "OPENBLAS_NUM_THREADS": "1", "ARROW_DEFAULT_MEMORY_POOL": "system"}
"""Else pyarrow reserves more memory than the reading process may have."""


def read_apart(settings: VehicleSettings, definition: Definition) -> Sequence[float]:
    """Have a process of its own compute the answer; return it, or zeros, when the time is up.

    Raises:
        PrivacyError: the reader does not load. No data was touched, so the cloud may hear of it.
    """
    request = json.dumps(consent.request(settings, definition)).encode()
    folder, seconds = settings.directory / TEMPORARY_FOLDER, settings.statistics_seconds
    with suppress(OSError):
        folder.mkdir(exist_ok=True)
    reader = start_reader(folder, definition.file)
    ends_at = time.monotonic() + seconds
    try:
        vector: list[float] = json.loads(_ask_reader(reader, request, ends_at, seconds))
    except subprocess.SubprocessError, OSError, ValueError:
        vector = [0.0] * definition.size
    time.sleep(max(0.0, ends_at - time.monotonic()))
    return vector


def start_reader(folder: Path, name: str = "") -> subprocess.Popen[bytes]:
    """Return a reader that has loaded, and waits for its request.

    Args:
        folder: for its temporary files.
        name: the file name or pattern that is asked about. Its suffix alone, and nothing on the
            disk, decides which libraries are loaded.

    Raises:
        PrivacyError: it has failed, or has not loaded within ``LOAD_SECONDS``.
    """
    try:
        reader = subprocess.Popen(  # noqa: S603  # our own program
            (sys.executable, "-P", "-m", reading.__name__, format_of(name) or "csv"),
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,  # Its errors describe the data, and the log may be shared.
            env=os.environ | _LEAN | {"TMPDIR": str(folder)},
        )
    except OSError as error:
        raise PrivacyError("plan_refused", f"its reader cannot start: {error.strerror}") from error
    assert reader.stdout is not None, "it is a pipe"
    output = select.poll()  # select() fails for descriptors from 1024 on.
    output.register(reader.stdout, select.POLLIN)
    has_spoken = output.poll(1000 * LOAD_SECONDS)
    if has_spoken and os.read(reader.stdout.fileno(), 1):
        return reader
    with suppress(subprocess.TimeoutExpired):
        end_reader(reader, RESERVE_SECONDS)
    how = "has failed to load" if has_spoken else f"has not loaded in {LOAD_SECONDS:g} s"
    raise PrivacyError("plan_refused", f"its reader {how}")


def end_reader(reader: subprocess.Popen[bytes], seconds: float) -> None:
    """Kill a reader; raises ``subprocess.TimeoutExpired`` if it lives after so many seconds."""
    reader.kill()
    # Not ``with``, which waits without a limit: a reader in a stalled disk may never die.
    for pipe in filter(None, (reader.stdin, reader.stdout)):
        pipe.close()
    reader.wait(seconds)


def _ask_reader(
    reader: subprocess.Popen[bytes], request: bytes, ends_at: float, seconds: float
) -> bytes:
    """Return the reader's output before ``ends_at``, even if it hangs or is slow to die."""
    reserve_seconds = min(RESERVE_SECONDS, seconds / 4)
    try:
        return reader.communicate(request, ends_at - reserve_seconds - time.monotonic())[0]
    except subprocess.TimeoutExpired:
        end_reader(reader, max(0.0, ends_at - reserve_seconds / 2 - time.monotonic()))
        raise


class InterruptionError(Exception):
    """The vehicle may not train any more, so it gives no answer and spends nothing."""


def measure_apart(
    command: Sequence[str],
    interrupt: threading.Event,
    settings: VehicleSettings,
    evaluation: Evaluation,
) -> float | None:
    """Run ``measuring``; return its value, or None, when the evaluation's time is up.

    Raises:
        InterruptionError: a fixed time after ``interrupt`` was set.
    """
    ends_at = time.monotonic() + evaluation.seconds
    reserve_seconds = min(RESERVE_SECONDS, evaluation.seconds / 4)
    with tempfile.TemporaryFile(dir=settings.directory) as output:
        null = subprocess.DEVNULL
        process = subprocess.Popen(  # noqa: S603  # our own program
            command,
            stdin=null,
            stdout=output,
            stderr=null,
            env=os.environ | hash_environment(),
            start_new_session=True,
        )
        if interrupt.wait(ends_at - reserve_seconds - time.monotonic()):
            ends_at = min(ends_at, time.monotonic() + reserve_seconds)
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        value, failure = _outcome(output, evaluation)
    # In a thread, because a task with much memory may be slow to exit.
    threading.Thread(target=_tidy, args=(process, settings, failure), daemon=True).start()
    time.sleep(max(0.0, ends_at - time.monotonic()))
    if interrupt.is_set():
        raise InterruptionError
    return value


def _outcome(output: IO[bytes], evaluation: Evaluation) -> tuple[float | None, str]:
    try:
        value, failure = json.loads(os.pread(output.fileno(), 4096, 0))
        return None if value is None else float(value), str(failure)
    except OSError, ValueError, TypeError, OverflowError, RecursionError:
        return None, f"it crashed, or did not end within its {evaluation.seconds:g} s"


def _tidy(process: subprocess.Popen[bytes], settings: VehicleSettings, failure: str) -> None:
    process.wait()
    kill_orphans()
    with suppress(OSError):
        path = settings.directory / LAST_FAILURE_FILE
        path.unlink(missing_ok=True)
        if failure:
            path.parent.mkdir(exist_ok=True)
            path.write_text(f"It sent zeros: {failure}\n", encoding="utf-8", errors="replace")


def answer(settings: VehicleSettings, question: Question, read: Read = read_apart) -> Reply:
    """Return the reply to a question, which is charged once however often it is asked.

    Raises:
        StoreError: the privacy ledger cannot be written.
    """
    try:
        definition = read_definition(question.definition)
        names = [column.name for column in definition.columns]
        if reason := consent.refusal(settings, definition.file, names):
            raise PrivacyError("plan_refused", reason)
        report = _report(settings, question, definition.size, partial(read, settings, definition))
    except PrivacyError as error:
        return Reply(node=settings.node, name=question.name, refusal=error.detail[:200])
    return Reply(node=settings.node, name=question.name, report=report)


def answer_evaluation(
    settings: VehicleSettings, question: Question, measure: Measure | None
) -> Reply | None:
    """Return the reply to an evaluation of a job that the vehicle may train, as ``answer`` does.
    None: it would answer, and has nothing to ``measure`` with yet.
    """
    try:
        evaluation = Evaluation.decode(question.definition)

        def vector() -> list[float]:
            assert measure is not None, "else it is not called"
            return answer_vector(evaluation.metric, measure(settings, evaluation))

        report = _report(settings, question, evaluation.size, None if measure is None else vector)
    except PrivacyError as error:
        return Reply(node=settings.node, name=question.name, refusal=error.detail[:200])
    return Reply(node=settings.node, name=question.name, report=report) if report else None


def _report(
    settings: VehicleSettings,
    question: Question,
    size: int,
    compute: Callable[[], Sequence[float]] | None,
) -> bytes:
    """Return the pending report, or charge a new one; empty: that needs ``compute``."""
    plan, budget = read_plan(question.plan), settings.privacy_budget()
    if (plan.terms.size, plan.terms.reports) != (size, 1):
        raise PrivacyError("plan_refused", "the plan does not fit the query")
    scope = Scope(purpose="statistics", subject=question.name, digest=sha256(question.definition))
    if reason := budget.refusal(plan, scope):
        raise PrivacyError("plan_refused", reason)
    for earlier, report in budget.pending():
        if earlier == plan:
            return report.encode()
    return b"" if compute is None else budget.report(plan, scope, compute()).encode()


def settle(settings: VehicleSettings, taken: ReplyTaken) -> None:
    """Delete the copy of a report. The receipt is unsigned, so it never concerns a job's report."""
    budget = settings.privacy_budget()
    for plan, report in budget.pending():
        if plan.digest == taken.plan and plan.terms.scope.purpose == "statistics":
            budget.settle(plan.digest, report.envelope.number)


def main() -> None:
    """Take one frame."""
    settings = VehicleSettings(**json.loads(sys.stdin.buffer.readline()))
    try:
        match unpack(sys.stdin.buffer.read()):
            case Question() as question if Evaluation.read(question.definition):
                if (reply := answer_evaluation(settings, question, _measurer())) is not None:
                    sys.stdout.buffer.write(pack(reply))
            case Question() as question:
                sys.stdout.buffer.write(pack(answer(settings, question)))
            case ReplyTaken() as taken:
                settle(settings, taken)
    except InterruptionError:
        pass
    except StoreError as error:
        sys.exit(str(error))


def _measurer() -> Measure | None:
    if not (command := sys.argv[1:]):
        return None
    interrupt = threading.Event()
    signal.signal(signal.SIGTERM, lambda _number, _frame: interrupt.set())
    adopt_orphans()
    end_with_process(os.getppid())
    return partial(measure_apart, command, interrupt)


if __name__ == "__main__":
    main()
