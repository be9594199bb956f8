"""The session of a site. Rank 0 runs an ordinary ``client.Session``, and tells the other ranks.

The agent sees a step only when ``publish`` has collected every rank's tensors. So a rank that is
lost costs the steps since the last ``publish``, and after a restart none of them counts twice.
"""

import glob
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path
from types import TracebackType
from typing import Any, Self, SupportsFloat

import torch
import torch.distributed as dist
from torch import nn

from hetertrain._arrays import layout_of_arrays
from hetertrain._join.agent_process import AgentProcess
from hetertrain._join.session import Checkpoint, Session
from hetertrain._task.proximal import ProximalTerm
from hetertrain.site import ranks
from hetertrain.site.replica import Replica, unwrapped
from hetertrain.site.stage import Stage
from hetertrain.site.weights import Weights
from hetertrain_core.base.errors import HetertrainError, TrainError
from hetertrain_core.learning.layout import Array
from hetertrain_core.protocol.description import ModelDescription
from hetertrain_core.protocol.messages import TrainCommand

TRAINING_PER_EXCHANGE = 4.0
"""A site trains this many times as long as its ranks take to exchange their tensors."""


@ranks.watched()
def join(
    job: str,
    part: Stage | Replica | nn.Module,
    *,
    config: Path | str | None = None,
    local: Sequence[str] = (),
    label: str = "",
    timeout_seconds: float | None = None,
    agent_log: Path | str | None = None,
    **settings: object,
) -> SiteSession:
    """Join a job with all ranks, as one node. Call this function on every rank.

    Args:
        job: the job's name.
        part: this rank's part of the model: the result of ``pipeline`` or ``data_parallel``, or a
            DDP or FSDP2 module.
        config: the settings file of the agent, which runs on the machine of rank 0 and connects the
            node to the fleet.
        local: name patterns of tensors that never leave the node.
        label: a short description of the node's data.
        timeout_seconds: the longest wait for a checkpoint, after which the iteration raises
            ``AgentError``. By default the session waits for as long as the job has nothing to do.
        agent_log: a file to which the agent appends its log.
        settings: the agent's settings, such as ``node="depot"``. They override the environment and
            ``config``.

    Returns:
        A ``SiteSession``, to be opened in a ``with`` statement on every rank.

    Raises:
        LayoutError: the tensors do not form a valid model, or differ between the ranks.
        SettingsError: ``part`` is a plain module, or is sharded over GPUs without NCCL.
        SiteError: a rank is lost.

    Example::

        from hetertrain import site

        with site.join("fleet", stage, config="hetertrain.toml") as session:
            for checkpoint in session:  # The weights are in the model already.
                for _ in range(checkpoint.steps):
                    optimizer.zero_grad()
                    stage.step(*next(batches))
                    optimizer.step()
                session.publish(examples=len(dataset), steps=checkpoint.steps)
    """
    ranks.init()
    weights = Weights(part.model if isinstance(part, Stage | Replica) else unwrapped(part), local)
    # Every rank makes one, so that all raise the same errors. Only rank 0 starts its agent.
    session = _RankZero(
        weights.outlines(),
        buffers=[glob.escape(name) for name in weights.buffer_names()],
        local=(),
        label=label,
        timeout_seconds=timeout_seconds,
        agent=AgentProcess(job, config, agent_log, settings),
    )
    return SiteSession(session, weights, part if isinstance(part, Stage) else None)


class _RankZero(Session):
    """A session that keeps no copy of the model: its arrays are views of the agent's vector."""

    def _on_waiting(self) -> None:
        super()._on_waiting()
        # A job may rest for days. These messages keep the others from timing out meanwhile, and
        # show when one of them is lost.
        ranks.broadcast(None)

    def _adopt(self, job: ModelDescription) -> None:
        self._layout = job.layout
        travelling = {place.name for place in job.layout.places if place.role.travels}
        self._own_layout = layout_of_arrays(
            {name: each for name, each in self._initial.items() if name in travelling}
        )

    def _arrays(self) -> dict[str, Array]:
        return self._layout.unflatten(self._started().vector, self._integers)

    def receive_order(self) -> tuple[Checkpoint, TrainCommand]:
        """Wait for the next checkpoint; return it with the order behind it."""
        checkpoint = next(self)
        assert self._order is not None, "it is open"
        return checkpoint, replace(self._order, payload=b"", anchor=b"")

    def report_differing(self, names: tuple[str, ...]) -> None:
        """Name the frozen tensors that are not the job's, in every report."""
        self._differing = names

    def publish_gathered(self, arrays: Mapping[str, Array] | None, **report: Any) -> None:
        """Publish the ranks' tensors; None: those of the checkpoint."""
        arrays = self._arrays() if arrays is None else arrays
        self.publish({p.name: arrays[p.name] for p in self._own_layout.places}, **report)


class SiteSession:
    """A multi-machine node's connection to a job, which ``site.join`` returns.

    Open the session in a ``with`` statement, iterate over it, and answer each ``Checkpoint`` with
    ``publish``. The iteration is endless. Every rank makes the same calls in the same order, and
    gets the same results and errors.
    """

    def __init__(self, session: _RankZero, weights: Weights, stage: Stage | None) -> None:
        self._session, self._weights, self._stage = session, weights, stage
        self._is_rank_zero = dist.get_rank() == 0
        self._checkpoint: Checkpoint | None = None
        """What is to be answered."""
        self._is_published = False
        """Whether the ranks' tensors are what the agent has."""
        self._proximal: ProximalTerm | None = None
        self._hooks = ExitStack()
        self._load_seconds = self._gather_seconds = self._step_seconds = self._began = 0.0

    @ranks.watched()
    def __enter__(self) -> Self:
        with ExitStack() as stack:
            self._on_rank_zero(lambda: bool(stack.enter_context(self._session)))
            stack.pop_all()
        return self

    def __exit__(
        self,
        error_class: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        lost = ranks.as_site_error(error)  # From a module that the loop calls itself.
        try:
            self._hooks.__exit__(error_class, error, traceback)
        finally:
            if self._is_rank_zero:
                self._session.__exit__(error_class, lost or error, traceback)
        if lost is not None:
            raise lost from error

    def __iter__(self) -> Self:
        return self

    @ranks.watched()
    def __next__(self) -> Checkpoint:
        """Wait for the next checkpoint, and load its weights into the ranks' tensors.

        Returns:
            A ``Checkpoint`` with empty ``arrays``. Its ``proximal_mu`` is 0, because the session
            adds FedProx's term whenever a PyTorch optimiser steps.

        Raises:
            AgentError: the agent has ended, or ``timeout_seconds`` have passed.
            LayoutError: the model cannot be used in this job.
            SiteError: a rank is lost.
        """
        self._hooks.close()
        arrays: dict[str, Array] = {}
        anchor: dict[str, Array] = {}

        def receive() -> tuple[Checkpoint, TrainCommand]:
            checkpoint, order = self._session.receive_order()
            arrays.update(checkpoint.arrays)
            anchor.update(checkpoint.global_arrays)
            return replace(checkpoint, arrays={}, proximal_mu=0.0, global_arrays={}), order

        checkpoint, order = self._on_rank_zero(receive)
        if order.description:
            job = ModelDescription.from_bytes(order.description)
            self._weights.adopt(job.layout, self._stage.without_values if self._stage else ())
            self._session.report_differing(self._weights.differing(job.frozen))
        began = time.monotonic()
        if order.has_start or not self._is_published:
            with torch.no_grad():
                for own, values in self._weights.scatter(arrays):
                    own.copy_(values)
            self._proximal = None
        if order.proximal_mu and not order.measures:
            if self._proximal is None:
                anchors = dict(self._weights.scatter(anchor, only_parameters=True))
                self._proximal = ProximalTerm.towards(anchors, order.proximal_mu)
            self._hooks.enter_context(self._proximal.applied())
        self._checkpoint, self._is_published, self._began = checkpoint, False, time.monotonic()
        self._load_seconds = self._began - began
        return replace(checkpoint, steps=ranks.broadcast(self._steps(order)))

    @property
    def _training_seconds_min(self) -> float:
        return TRAINING_PER_EXCHANGE * (self._load_seconds + self._gather_seconds)

    def _steps(self, order: TrainCommand) -> int:
        """Suggest enough steps to be worth an exchange, within the job's limit."""
        worth = round(self._training_seconds_min / self._step_seconds) if self._step_seconds else 1
        return max(1, order.steps, min(worth, order.steps_max or worth))

    @property
    def is_due(self) -> bool:
        """Whether the loop should stop training early and call ``publish``. Read it on every rank.

        It stays false until the node has trained four times as long as the ranks take to exchange
        their tensors. Otherwise a busy fleet would leave the node no time to train.
        """
        is_early = time.monotonic() - self._began < self._training_seconds_min
        is_due = self._is_rank_zero and not is_early and self._session.is_due
        flag = torch.tensor([is_due], device="cpu")
        with ranks.watched():
            dist.broadcast(flag, 0, ranks.group())
        return bool(flag)

    @ranks.watched()
    def publish(
        self,
        *,
        examples: int,
        steps: int,
        metrics: Mapping[str, SupportsFloat] | None = None,
        evaluated_examples: int | None = None,
        loss: float | None = None,
    ) -> None:
        """Answer the current checkpoint with the ranks' tensors, or with the requested metrics.

        Call this method once per checkpoint on every rank. All arguments except ``examples`` are
        taken from rank 0.

        Args:
            examples: the size of the whole node's training set. In a pipeline, only the first
                stage's rank needs to know it.
            steps: the number of optimiser steps since the checkpoint; may be 0.
            metrics: the metrics of the checkpoint's model, if the checkpoint ``wants_metrics``.
            evaluated_examples: how many examples ``metrics`` were computed on.
            loss: the mean training loss of the steps, for the detection of a plateau.

        Raises:
            AgentError: the agent has ended.
            SiteError: a rank is lost.
            TrainError: a tensor or ``loss`` is not finite, a count is out of range, the ranks
                disagree on ``examples``, or there is no checkpoint to answer.
        """
        if self._checkpoint is None:
            raise TrainError("call publish once per checkpoint: take the next one first")
        self._hooks.close()
        counts = ranks.all_gather(examples)
        if self._stage is None and len(set(counts)) > 1:
            raise TrainError(
                f"examples must be the whole node's count on every rank, got {counts}"
            ).data_free()
        began = time.monotonic()
        is_trained = not self._checkpoint.wants_metrics
        arrays = self._weights.gather() if is_trained else None
        self._on_rank_zero(
            lambda: self._session.publish_gathered(
                arrays,
                examples=counts[self._stage.first_rank if self._stage else 0],
                steps=steps,
                metrics=metrics,
                evaluated_examples=evaluated_examples,
                loss=loss,
            )
        )
        if is_trained and steps:
            self._gather_seconds = time.monotonic() - began
            self._step_seconds = (began - self._began) / steps
        self._checkpoint, self._is_published = None, is_trained

    def _on_rank_zero[T](self, call: Callable[[], T]) -> T:
        """Return what ``call`` returns on rank 0, or raise its error, on all ranks."""
        outcome: tuple[Any, HetertrainError | None] | None = None
        if self._is_rank_zero:
            try:
                outcome = call(), None
            except HetertrainError as error:
                outcome = None, error
            ranks.broadcast(outcome)
        while outcome is None:
            outcome = ranks.broadcast(outcome)
        result: T = outcome[0]
        if outcome[1] is not None:
            raise outcome[1]
        return result
