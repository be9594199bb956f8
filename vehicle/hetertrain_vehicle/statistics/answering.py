"""Turns a question into a reply, within the owner's rules. As a program, it takes the vehicle's
settings as a line of JSON and then one frame on standard input, and writes the reply's frame.

Whether there is a report, its length and the time that it takes all depend on no data: whatever
goes wrong with the table, the vehicle reports zeros, and always after ``statistics_seconds``.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import time
from collections.abc import Callable, Sequence

from hetertrain.core.frames import pack, unpack
from hetertrain.errors import PrivacyError, StoreError
from hetertrain.privacy.plan import Scope, read_plan
from hetertrain.privacy.records import sha256
from hetertrain.privacy.statistics import Definition, read_definition
from hetertrain.wire.questions import Question, Reply, ReplyTaken
from hetertrain_vehicle.settings import VehicleSettings
from hetertrain_vehicle.statistics import reading

Read = Callable[[VehicleSettings, Definition], Sequence[float]]
RESERVE_SECONDS = 2.0
"""The reader is killed so long before the answer is due; at most a quarter of the time."""
_LEAN = {"OMP_NUM_THREADS": "1", "ARROW_DEFAULT_MEMORY_POOL": "system"}
"""Else pyarrow reserves more memory than the reading process may have."""


def read_apart(settings: VehicleSettings, definition: Definition) -> Sequence[float]:
    """Have a process of its own compute the answer; return it, or zeros, when the time is up."""
    seconds = settings.statistics_seconds
    ends_at = time.monotonic() + seconds
    asked = {
        "directory": str(settings.directory / "data"),
        "patterns": settings.statistics_files,
        "definition": definition.model_dump(),
        "seconds": seconds,
    }
    try:
        vector: list[float] = json.loads(_run_reader(json.dumps(asked).encode(), ends_at, seconds))
    except (subprocess.SubprocessError, OSError, ValueError):
        vector = [0.0] * definition.size
    time.sleep(max(0.0, ends_at - time.monotonic()))
    return vector


def _run_reader(request: bytes, ends_at: float, seconds: float) -> bytes:
    """Return the reader's output before ``ends_at``, even if it hangs or is slow to die."""
    reserve_seconds = min(RESERVE_SECONDS, seconds / 4)
    reader = subprocess.Popen(  # noqa: S603  # our own program
        (sys.executable, "-P", "-m", reading.__name__),
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.DEVNULL,  # Its errors describe the data, and the log may be shared.
        env=os.environ | _LEAN,
    )
    try:
        return reader.communicate(request, ends_at - reserve_seconds - time.monotonic())[0]
    except subprocess.TimeoutExpired:
        reader.kill()
        # Not ``with``, which waits without a limit: a reader in a stalled disk may never die.
        for pipe in filter(None, (reader.stdin, reader.stdout)):
            pipe.close()
        reader.wait(max(0.0, ends_at - reserve_seconds / 2 - time.monotonic()))
        raise


def answer(settings: VehicleSettings, question: Question, read: Read = read_apart) -> Reply:
    """Return the reply to a question, which is charged once however often it is asked.

    Raises:
        StoreError: the privacy ledger cannot be written.
    """
    try:
        report = _report(settings, question, read)
    except PrivacyError as error:
        return Reply(node=settings.node, name=question.name, refusal=error.detail[:200])
    return Reply(node=settings.node, name=question.name, report=report)


def _report(settings: VehicleSettings, question: Question, read: Read) -> bytes:
    definition, plan = read_definition(question.definition), read_plan(question.plan)
    if reason := reading.refusal(definition.file, settings.statistics_files):
        raise PrivacyError("plan_refused", reason)
    terms, budget = plan.terms, settings.privacy_budget()
    if (terms.size, terms.reports) != (definition.size, 1):
        raise PrivacyError("plan_refused", "the plan does not fit the question")
    scope = Scope(purpose="statistics", subject=question.name, digest=sha256(question.definition))
    if reason := budget.refusal(plan, scope):
        raise PrivacyError("plan_refused", reason)
    for earlier, report in budget.pending():
        if earlier == plan:
            return report.encode()
    return budget.report(plan, scope, read(settings, definition)).encode()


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
            case Question() as question:
                sys.stdout.buffer.write(pack(answer(settings, question)))
            case ReplyTaken() as taken:
                settle(settings, taken)
    except StoreError as error:
        sys.exit(str(error))


if __name__ == "__main__":
    main()
