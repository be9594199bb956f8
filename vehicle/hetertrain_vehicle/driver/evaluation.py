"""A vehicle's part in evaluations: which candidate its trainer gets next, and what came of it."""

from math import isfinite

from hetertrain_core.base.logging import Logger
from hetertrain_core.codec.payload import Memory
from hetertrain_core.evaluation.evaluation import Result
from hetertrain_core.evaluation.messages import Candidate
from hetertrain_core.evaluation.outliers import AGREEMENT
from hetertrain_core.learning.metrics import with_statistics
from hetertrain_core.link.uplink.evaluation_client import EvaluationClient
from hetertrain_core.protocol.messages import TrainCommand, Trained
from hetertrain_vehicle.worker.worker import Worker


class CandidateEvaluations:
    """Evaluates one candidate at a time, between two slices of training."""

    def __init__(self, client: EvaluationClient, worker: Worker, log: Logger) -> None:
        self._client, self._worker, self._log = client, worker, log
        self.running: Candidate | None = None
        self.version = -1
        self.metrics: dict[str, float] = {}
        """Of the newest ``version`` that was evaluated; for the heartbeat."""

    def begin(self) -> tuple[TrainCommand, Memory] | None:
        """Return the order for a candidate that has arrived; None: there is none."""
        client, worker = self._client, self._worker
        known = client.description
        if known is None or known.layout.digest != worker.layout:
            return None
        self.running = next((each for each in client.open if each.blob in client.blobs), None)
        if self.running is None:
            return None
        blob = client.blobs[self.running.blob]
        command = TrainCommand(
            steps=0,
            is_fresh=False,
            parameters=self.running.parameters,
            measures=True,
            integers=blob.integers,
            has_start=True,
            version=self.running.version,
        )
        return command, blob.vector

    def end(self, report: Trained) -> None:
        """Deliver what the trainer reports of the running evaluation."""
        candidate, self.running = self.running, None
        assert candidate is not None, "one was begun"
        counted = report.evaluated_examples
        result = Result(
            node=self._worker.node,
            metrics=with_statistics(report.metrics, report.statistics),
            examples=(report.examples or self._worker.examples) if counted is None else counted,
            is_held_out=counted is not None,
            failure=report.failure,
            differing=report.differing,
            version=candidate.version,
            request=candidate.request,
        )
        self._client.answer(candidate, result)
        if report.failure:
            self._log.error("evaluation_failed", version=candidate.version, reason=report.failure)
        if candidate.version >= self.version:
            self.version = candidate.version
            metrics = report.metrics.items()
            self.metrics = {n: value for n, value in metrics if isfinite(value) and n != AGREEMENT}
