"""An agent's part in private evaluation, without its processes, link and clock."""

from __future__ import annotations

from hetertrain_core.base.logging import silent_logger
from hetertrain_core.protocol.exchanges.queries import ReplyTaken
from hetertrain_core.protocol.frames import pack
from hetertrain_core.releases.files.downloads import Downloads
from hetertrain_vehicle.queries import answering
from hetertrain_vehicle.queries.evaluations import QueryEvaluations, ReadyEvaluation
from hetertrain_vehicle.queries.queries import Answered, Queries


class Evaluator:
    """``fetch`` returns a file's bytes; ``measure`` takes a ``ReadyEvaluation`` and the
    ``Evaluation``.
    """

    def __init__(self, settings, fetch, measure):
        self.settings, self.fetch, self.measure = settings, fetch, measure
        self.downloads = Downloads(settings.directory / "files", silent_logger())
        self.new_jobs = set()
        """The jobs for which the vehicle has not recorded long enough."""
        self.evaluations = QueryEvaluations(settings, self.downloads, self.new_jobs.__contains__)
        self.started, self.fetched, self.now, self.may_train = [], [], 0.0, True
        keys = settings.signer(), settings.verifier()
        self.questions = Queries(
            settings, self.started.append, keys, silent_logger(), self.evaluations
        )

    def __call__(self, frame):
        """Take a frame, and return what is published until nothing is left to do."""
        return (self.questions.take(frame, may_send=True) or ()) + self.work()

    def work(self):
        sent = ()
        for _ in range(3):
            while self.started:
                sent += self.questions.finish(Answered(self._output(self.started.pop())))
            sent += self.questions.poll(self.now, may_evaluate=self.may_train)
            self.downloads.want(self.evaluations.lacks)
            for file in self.evaluations.lacks:
                if self.downloads.find(file) is None:
                    self.fetched.append(file)
                    self.downloads.folder.mkdir(exist_ok=True)
                    (self.downloads.folder / file).write_bytes(self.fetch(file))
        return sent

    def _output(self, work):
        if isinstance(work, ReplyTaken):
            answering.settle(self.settings, work)
            return b""
        if not isinstance(work, ReadyEvaluation):
            reply = answering.answer_evaluation(self.settings, work, None)
            return b"" if reply is None else pack(reply)
        try:
            return pack(
                answering.answer_evaluation(
                    self.settings, work.question, lambda _, asked: self.measure(work, asked)
                )
            )
        except answering.InterruptionError:
            return b""
