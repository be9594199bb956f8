"""The agent's part in fleet statistics: verifies queries, has them answered one at a time beside
training, and signs the replies. It loads neither the table reader nor the privacy mechanism.

An evaluation is first put to the budget. If it would be answered, it waits in ``QueryEvaluations``,
and comes back as a ``ReadyEvaluation``.
"""

import json
import shutil
import signal
import subprocess
import sys
import threading
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from hetertrain_core.base.errors import FrameError, PrivacyError
from hetertrain_core.base.logging import Logger
from hetertrain_core.identity.signing import Check, Sign, Unsigned, check_signature, signed
from hetertrain_core.protocol import topics
from hetertrain_core.protocol.exchanges.queries import Question, Reply, ReplyTaken
from hetertrain_core.protocol.frames import carries, pack, unpack, unpack_as
from hetertrain_core.protocol.link_events import Outgoing
from hetertrain_vehicle.queries.evaluations import (
    ENDED_FOLDER,
    FOLDER,
    QueryEvaluations,
    ReadyEvaluation,
)
from hetertrain_vehicle.settings import BUDGET_SETTINGS, VehicleSettings

if TYPE_CHECKING:
    from hetertrain_core.privacy.evaluation import Evaluation

QUEUE_MAX = 16
"""Further questions are dropped; the control plane asks again."""
OVERHEAD_SECONDS = 300.0
"""For the start of two processes and the ledger's lock, beyond the time for reading."""
_NEEDED = {
    *BUDGET_SETTINGS,
    *("statistics_files", "statistics_dbc", "statistics_signals", "statistics_seconds"),
    "record_signals",
}
TEMPORARY_FOLDER = "statistics"
"""For the reader's libraries: one that is killed must leave no copy of a log behind."""
Work = Question | ReplyTaken | ReadyEvaluation


@dataclass(frozen=True, slots=True)
class Answered:
    """The answering process has ended."""

    output: bytes
    failure: str = ""


class AnsweringProcess:
    """Runs ``answering`` for one frame at a time, and waits for it in a thread."""

    def __init__(self, settings: VehicleSettings, put: Callable[[Answered], None]) -> None:
        self._settings, self._put = settings, put
        self._process: subprocess.Popen[bytes] | None = None
        self._lock, self._is_stopped = threading.Lock(), False

    def start(self, work: Work) -> None:
        """Begin; an ``Answered`` follows."""
        threading.Thread(target=self._run, args=(work,), name="question", daemon=True).start()

    def stop(self) -> None:
        """End the process, which its ledger survives, and start no other."""
        with self._lock:
            self._is_stopped = True
        self.interrupt()

    def interrupt(self) -> None:
        """Have the process end without an answer, if it has started."""
        with self._lock:
            if self._process is not None:
                self._process.terminate()

    def _run(self, work: Work) -> None:
        answered, directory = self._answer(work), self._settings.directory
        # The deletion follows the reply, whose time must not depend on the files that are left.
        left = directory / (FOLDER if isinstance(work, ReadyEvaluation) else TEMPORARY_FOLDER)
        doomed = [ended := directory / ENDED_FOLDER]
        try:
            if left.exists():
                ended.parent.mkdir(exist_ok=True)
                left.rename(ended)
        except OSError:  # The disk is full, or an earlier run's files are still there.
            doomed.append(left)
        if answered is not None:
            self._put(answered)
        for folder in reversed(doomed):
            shutil.rmtree(folder, ignore_errors=True)

    def _answer(self, work: Work) -> Answered | None:
        """Run the process to its end; return None if ``stop`` came first."""
        settings, pipe = self._settings, subprocess.PIPE
        given = json.dumps(settings.model_dump(mode="json", include=_NEEDED)).encode()
        command = [sys.executable, "-P", "-m", f"{__package__}.answering"]
        seconds = settings.statistics_seconds
        if isinstance(work, ReadyEvaluation):
            command, seconds, work = [*command, *work.command], work.seconds, work.question
        try:
            with self._lock:
                if self._is_stopped:
                    return None
                process = subprocess.Popen(command, stdin=pipe, stdout=pipe, stderr=pipe)  # noqa: S603
                self._process = process
            with process:
                try:
                    seconds += OVERHEAD_SECONDS
                    output, errors = process.communicate(given + b"\n" + pack(work), seconds)
                finally:
                    process.kill()
        except (OSError, subprocess.TimeoutExpired) as error:
            return Answered(b"", str(error))
        last_words = errors.decode(errors="replace").strip().rpartition("\n")[2]
        has_failed = process.returncode not in (0, -signal.SIGTERM)
        failure = f"exit code {process.returncode}: {last_words}" if has_failed else ""
        return Answered(output, failure)


class Queries:
    """The agent's thread owns it. ``start`` begins work, whose end goes to ``finish``."""

    def __init__(
        self,
        settings: VehicleSettings,
        start: Callable[[Work], None],
        keys: tuple[Sign | None, Check | None],
        log: Logger,
        evaluations: QueryEvaluations | None = None,
    ) -> None:
        """Without ``evaluations``, the vehicle refuses those."""
        self._evaluations, self._now, self._run_since = evaluations, 0.0, 0.0
        self.evaluated_seconds = 0.0
        """The fixed times of all evaluations so far: their real CPU time would show the data."""
        self._settings, self._start, self._log = settings, start, log
        self._sign, self._check = keys
        self._queue: list[Work] = []
        """The first is being worked on."""
        self._replies: Unsigned[Reply] = Unsigned()
        self._num_unsettled = 0
        """Reports sent without a receipt: no other receipt is worth a process."""

    def take(self, frame: bytes, *, may_send: bool) -> tuple[Outgoing, ...] | None:
        """Take a frame, and return what to publish; None: it is about something else.

        Unless the vehicle ``may_send``, it spends nothing on a question.
        """
        if not (carries(frame, Question) or carries(frame, ReplyTaken)):
            return None
        try:
            work = self._verified(frame)
        except FrameError as error:
            self._log.warning("frame_refused", reason=error.reason, detail=str(error))
            return ()
        if isinstance(work, ReplyTaken):
            if self._num_unsettled:
                self._num_unsettled -= 1
                self._enqueue(work)
        elif (evaluation := _evaluation_in(work)) is not None and self._evaluations is not None:
            if refusal := self._evaluations.refusal(evaluation):
                return self._send(Reply(node=work.node, name=work.name, refusal=refusal[:200]))
            if may_send and not self._evaluations.renew(work, self._now):
                self._enqueue(work)
        elif not self._settings.statistics_files and not self._settings.statistics_signals:
            refusal = f"its owner lists no {_setting_for(work)}"
            return self._send(Reply(node=work.node, name=work.name, refusal=refusal))
        elif may_send:
            self._enqueue(work)
        return ()

    @property
    def is_evaluating(self) -> bool:
        """Whether a task's code is running, or about to."""
        return bool(self._queue) and isinstance(self._queue[0], ReadyEvaluation)

    def poll(self, now: float, *, may_evaluate: bool) -> tuple[Outgoing, ...]:
        """Begin an evaluation that is ready, if the vehicle may train and send; return what to
        publish. Call it about once a second.
        """
        self._now = now
        return (*self._signed_replies(), *self._begin_evaluation(now, may_evaluate=may_evaluate))

    def _begin_evaluation(self, now: float, *, may_evaluate: bool) -> tuple[Outgoing, ...]:
        evaluations = self._evaluations
        if evaluations is None or self._queue:
            return ()
        evaluations.expire(now)
        if not may_evaluate or (question := evaluations.ready()) is None:
            return ()
        try:
            run = evaluations.prepare(question)
        except PrivacyError as error:
            evaluations.drop(question)
            refusal = error.detail[:200]
            return self._send(Reply(node=question.node, name=question.name, refusal=refusal))
        if run is not None:
            self._run_since = now
            self._enqueue(run)
        return ()

    def finish(self, answered: Answered) -> tuple[Outgoing, ...]:
        """Take the end of the work that was started last, and return what to publish."""
        work = self._queue.pop(0)
        if self._queue:
            self._start(self._queue[0])
        if self._evaluations is not None and self._keeps(work, answered, self._evaluations):
            return ()
        if answered.failure:
            self._log.error("query_failed", error=answered.failure[:300])
        if answered.failure or isinstance(work, ReplyTaken):
            return ()
        try:
            return self._send(unpack_as(Reply, answered.output))
        except FrameError as error:
            self._log.error("query_failed", error=str(error))
            return ()

    def _keeps(self, work: Work, answered: Answered, evaluations: QueryEvaluations) -> bool:
        """Tell whether the work was an evaluation that has yet to be answered, and so waits."""
        is_silent = not answered.output and not answered.failure
        if isinstance(work, ReadyEvaluation):
            ran_seconds = work.seconds if answered.output else self._now - self._run_since
            self.evaluated_seconds += min(ran_seconds, work.seconds)
            if not is_silent:
                evaluations.drop(work.question)
            return is_silent
        if is_silent and isinstance(work, Question) and (evaluation := _evaluation_in(work)):
            evaluations.hold(work, evaluation, self._now)
            return True
        return False

    def _verified(self, frame: bytes) -> Question | ReplyTaken:
        work = unpack(frame)
        assert isinstance(work, Question | ReplyTaken), "its head said so"
        if work.node != self._settings.node:
            raise FrameError("identity", f"it is for {work.node}")
        if isinstance(work, Question):
            check_signature(work, "", "", self._check)
            return replace(work, signature=b"", certificate=b"")  # Repeats differ in these.
        return work

    def _enqueue(self, work: Work) -> None:
        if work not in self._queue and len(self._queue) < QUEUE_MAX:
            self._queue.append(work)
            if len(self._queue) == 1:
                self._start(work)

    def _send(self, reply: Reply) -> tuple[Outgoing, ...]:
        self._num_unsettled += bool(reply.report)
        self._log.info("query_answered", query=reply.name, refusal=reply.refusal)
        self._replies.add(reply)
        return self._signed_replies()

    def _signed_replies(self) -> tuple[Outgoing, ...]:
        ready = self._replies.take(lambda reply: signed(reply, "", "", self._sign))
        return tuple(Outgoing(topics.log(reply.node), pack(reply)) for reply in ready)


def _setting_for(question: Question) -> str:
    """Return the owner's setting that could allow a question."""
    from hetertrain_core.privacy.statistics import read_definition, recording_job

    with suppress(PrivacyError):
        if recording_job(read_definition(question.definition).file) is not None:
            return "statistics_signals"
    return "statistics_files"


def _evaluation_in(question: Question) -> Evaluation | None:
    from hetertrain_core.privacy.evaluation import Evaluation  # Late: most agents are never asked.

    return Evaluation.read(question.definition)
