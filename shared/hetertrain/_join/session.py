"""A training loop of the user's own, in any framework, as a node of the fleet.

::

    with hetertrain.join("job", initial_arrays, config="vehicle.toml") as session:
        for checkpoint in session:
            ...train on checkpoint.arrays, about checkpoint.steps steps...
            session.publish(arrays, examples=n, steps=k)

The session starts the vehicle's agent as a process of its own and takes the trainer's part towards
it: each checkpoint is an order, each ``publish`` the report to it. So a loop has all that a managed
task has (outbox, error feedback, tiers, budgets, reconnects), and however long it computes, the
agent's heartbeat goes on. Nothing here has a thread, and a session is for one.
"""

import json
import logging
import math
import sys
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from types import TracebackType
from typing import Any, Self, SupportsFloat

import numpy as np

from hetertrain._arrays import Tensors, as_arrays, check_arrays, layout_of_arrays
from hetertrain._join.agent_process import END_SECONDS, AgentProcess
from hetertrain._metrics.conversion import to_numpy
from hetertrain._task.failures import message_of, summarise
from hetertrain._task.redaction import redacted_message
from hetertrain_core.base.errors import AgentError, TrainError
from hetertrain_core.base.systems import MACOS, require_linux
from hetertrain_core.learning.layout import Array, Integers, Role
from hetertrain_core.learning.metrics import check_metrics, pooled_examples, statistics_of
from hetertrain_core.protocol.description import ModelDescription, differing, fingerprint
from hetertrain_core.protocol.messages import TrainCommand, Trained
from hetertrain_core.transport.pipes.pipe import TrainerEnd, TrainerReady, TrainFailed

INTERRUPTED_SECONDS = 5.0
"""How long the agent may take to end after Ctrl-C: somebody waits."""
LOOK_SECONDS = 1.0
"""How often a waiting session looks whether its agent lives."""
NOTICE_SECONDS = 30.0
"""After waiting this long, a session logs what its agent last said."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Checkpoint:
    """The model and the instructions that a ``Session`` yields for one iteration of a loop."""

    arrays: dict[str, Array]
    """The whole model as NumPy arrays by name, in the dtypes that ``join`` was given, with float32
    for bfloat16. The values are the fleet's newest version plus this node's local progress. The
    loop may modify them."""
    version: int
    """The version of the fleet's model that ``arrays`` are based on. With ``wants_metrics``, it may
    be older than the previous checkpoint's."""
    is_new_version: bool
    """Whether ``arrays`` are based on another version than the previous checkpoint's."""
    steps: int
    """The suggested number of steps before the next ``publish``: about 0.25 s of training."""
    is_fresh: bool
    """Whether the loop should reset its optimiser's state. It is true after a synchronisation,
    after a change of the job's parameters, and with ``wants_metrics``."""
    parameters: dict[str, Any]
    """The job's hyperparameters by name. They change only when ``is_fresh`` is true."""
    wants_metrics: bool
    """Whether the job asks for an evaluation of ``arrays`` on the node's held-out data. The
    answering ``publish`` then passes on only its metrics, so the loop need not train."""
    proximal_mu: float = 0.0
    """The strength of FedProx's proximal term, or 0 if the job does not use FedProx. Add
    ``proximal_mu * (w - global_arrays[name])`` to the gradient of each parameter ``w``."""
    global_arrays: dict[str, Array] = field(default_factory=dict)
    """The fleet's parameters as float32, without this node's progress. The dict is empty unless the
    job uses FedProx."""


def join(
    job: str,
    initial_arrays: Tensors,
    *,
    config: Path | str | None = None,
    buffers: Sequence[str] = (),
    local: Sequence[str] = (),
    label: str = "",
    timeout_seconds: float | None = None,
    agent_log: Path | str | None = None,
    **settings: object,
) -> Session:
    """Join a job with your own training loop, in any framework.

    Args:
        job: the job's name.
        initial_arrays: the model by name, as NumPy arrays or as PyTorch tensors on any device. They
            define the names, shapes and dtypes. Only the values of ``local`` arrays are used,
            because the cloud provides version 0.
        config: the settings file of the agent, the process that connects this node to the fleet.
        buffers: name patterns of arrays that are not trained by gradients, such as
            ``["*.running_mean"]``. All nodes must give the same patterns.
        local: name patterns of arrays that never leave the node. All nodes must give the same
            patterns.
        label: a short description of the node's data.
        timeout_seconds: the longest wait for a checkpoint, after which the iteration raises
            ``AgentError``. By default the session waits for as long as the job has nothing to do.
        agent_log: a file to which the agent appends its log.
        settings: the agent's settings, such as ``node="car-1"`` or ``broker_port=1884``. They
            override the environment and ``config``; ``hetertrain config show vehicle`` lists them.

    Returns:
        A ``Session`` for a ``with`` statement, which starts the agent and stops it at the end.

    Raises:
        LayoutError: the arrays do not form a valid model.
        PlatformError: this system is neither Linux nor macOS.

    Example::

        import hetertrain
        import numpy as np

        x, y = np.load("features.npy"), np.load("targets.npy")
        with hetertrain.join("fleet", {"w": np.zeros(3)}, config="hetertrain.toml") as session:
            for checkpoint in session:
                w = checkpoint.arrays["w"]
                for _ in range(checkpoint.steps):
                    w -= 0.01 * x.T @ (x @ w - y) / len(x)
                session.publish({"w": w}, examples=len(x), steps=checkpoint.steps)
    """
    require_linux("hetertrain.join", MACOS)
    return Session(
        initial_arrays,
        buffers=buffers,
        local=local,
        label=label,
        timeout_seconds=timeout_seconds,
        agent=AgentProcess(job, config, agent_log, settings),
    )


class Session:
    """A training loop's connection to a job, which ``hetertrain.join`` returns.

    Open the session in a ``with`` statement, iterate over it, and answer each ``Checkpoint`` with
    ``publish``. The iteration is endless. Use a session from one thread only.
    """

    def __init__(
        self,
        initial_arrays: Tensors,
        *,
        buffers: Sequence[str],
        local: Sequence[str],
        label: str,
        timeout_seconds: float | None,
        agent: AgentProcess,
    ) -> None:
        initial_arrays = as_arrays(initial_arrays)
        self._own_layout = self._layout = layout_of_arrays(initial_arrays, buffers, local)
        """The second becomes the job's, whose order and roles may be a task's."""
        self._initial = dict(initial_arrays)
        """Until the job says which arrays do not travel."""
        self._differing: tuple[str, ...] = ()
        self._parameters: str | None = None
        self._dtypes = {name: array.dtype for name, array in initial_arrays.items()}
        self._local = {
            place.name: np.array(initial_arrays[place.name])
            for place in self._layout.places
            if place.role is Role.LOCAL
        }
        self._integers: Integers = np.zeros(self._layout.integer_size, np.int64)
        self._label = label
        self._timeout_seconds = math.inf if timeout_seconds is None else timeout_seconds
        self._agent = agent
        self._pipe: TrainerEnd | None = None
        self._order: TrainCommand | None = None
        """What is to be reported on."""
        self._version = -1
        self._is_interrupted = False
        self._began = self._cpu_began = 0.0

    def __enter__(self) -> Self:
        pipe = TrainerEnd(self._agent.start(), self._layout.size)
        self._pipe = pipe
        ready = TrainerReady(
            examples=0,
            layout=self._layout.digest,
            size=self._layout.size,
            label=self._label,
            description=ModelDescription(self._layout).to_bytes(),
            adapts=True,
        )
        with suppress(OSError):  # An agent that has ended already is noticed by the iteration.
            pipe.ready(ready)
        return self

    def __exit__(
        self,
        error_class: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        pipe = self._started()
        self._pipe = None
        try:
            if isinstance(error, Exception) and not isinstance(error, AgentError):
                self._report_failure(pipe, error)
        finally:
            # In this order: first it would be a trainer that failed, and last one that may report.
            self._agent.ask_to_end()
            pipe.close()
            is_interrupted = isinstance(error, KeyboardInterrupt)
            self._agent.stop(INTERRUPTED_SECONDS if is_interrupted else END_SECONDS)

    def _report_failure(self, pipe: TrainerEnd, error: Exception) -> None:
        """Tell the agent, which tells the fleet and ends."""
        import resource  # Windows lacks it, and must be able to import this module.

        units_per_mib = 1 << 20 if sys.platform == "darwin" else 1 << 10
        peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss // units_per_mib
        failed = TrainFailed(
            error=type(error).__name__[:500],
            message=summarise(error, None, text=message_of(error) or "no message"),
            redacted=summarise(error, None, text=redacted_message(error)),
            peak_mib=peak,
        )
        with suppress(OSError):
            pipe.fail(failed)
            self._agent.wait(END_SECONDS)

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Checkpoint:
        """Wait for the next ``Checkpoint``, and return it.

        Raises:
            AgentError: the agent has ended, or the ``timeout_seconds`` of ``join`` have passed.
        """
        if self._order is not None:
            self._report(steps=0)
        order = self._await_order()
        if order.description:
            self._adopt(ModelDescription.from_bytes(order.description))
        if order.has_start:
            self._integers = np.asarray(order.integers, np.int64)
        checkpoint = Checkpoint(
            arrays=self._arrays(),
            version=order.version,
            is_new_version=order.measures or order.version != self._version,
            steps=max(order.steps, 1),
            is_fresh=order.is_fresh
            or order.measures
            or self._parameters not in (None, order.parameters),
            parameters=json.loads(order.parameters),
            wants_metrics=order.measures,
            proximal_mu=order.proximal_mu,
            global_arrays=self._global_arrays() if order.proximal_mu else {},
        )
        self._order, self._version = order, -1 if order.measures else order.version
        self._parameters = order.parameters
        self._is_interrupted = False
        self._began, self._cpu_began = time.monotonic(), time.process_time()
        return checkpoint

    def _global_arrays(self) -> dict[str, Array]:
        arrays = self._layout.unflatten(self._started().anchor.copy(), self._integers)
        return {p.name: arrays[p.name] for p in self._layout.places if p.role is Role.PARAMETER}

    def _adopt(self, job: ModelDescription) -> None:
        """Use the job's layout, which the agent has found to fit."""
        self._layout, initial, self._initial = job.layout, self._initial, {}
        for place in job.layout.places:
            if not place.role.travels and place.name in initial:
                self._local.setdefault(place.name, np.array(initial[place.name]))
        own = {name: fingerprint(self._local[name]) for name in job.frozen if name in self._local}
        self._differing = differing(own, job.frozen)

    @property
    def is_due(self) -> bool:
        """Whether the loop should stop training early and call ``publish``.

        It becomes true when a new version arrives or a synchronisation begins. Checking it is
        optional: a loop that ignores it only answers later.
        """
        pipe = self._started()
        if self._order is None:
            return False
        with suppress(EOFError, OSError):
            if not self._is_interrupted and pipe.poll():
                pipe.receive()  # All that can come while an order is open is an interruption.
                self._is_interrupted = True
            return self._is_interrupted
        return True  # The agent has ended: the next call says so.

    def publish(
        self,
        arrays: Tensors,
        *,
        examples: int,
        steps: int,
        metrics: Mapping[str, SupportsFloat] | None = None,
        evaluated_examples: int | None = None,
        loss: SupportsFloat | None = None,
    ) -> None:
        """Answer the current checkpoint with the trained arrays, or with the requested metrics.

        Call this method once per checkpoint. Invalid arguments are refused before anything is sent,
        and the call may then be repeated.

        Args:
            arrays: the whole model, with the names and shapes given to ``join``. Floats may have
                any precision, and PyTorch's tensors may be on any device.
            examples: the number of the node's training examples, at least 1. It determines the
                weight of the node's updates.
            steps: the number of optimiser steps since the checkpoint; may be 0.
            metrics: the metrics of the checkpoint's arrays, if it ``wants_metrics``. A value may be
                NaN, or come from ``hetertrain.metrics``.
            evaluated_examples: how many examples ``metrics`` were computed on.
            loss: the mean training loss of the steps. With the setting ``takes_turns``, the agent
                uses it to detect a plateau.

        Raises:
            AgentError: the agent has ended.
            LayoutError: an array is missing or unknown, has another shape, or has integers in place
                of floats or the reverse.
            TrainError: an array or ``loss`` is not finite, a count is out of range, or there is no
                checkpoint to answer.
        """
        pipe, order = self._started(), self._order
        if order is None:
            raise TrainError("call publish once per checkpoint: take the next one first")
        if examples < 1 or steps < 0:
            raise TrainError(
                f"publish takes examples >= 1 and steps >= 0, got {examples} and {steps}"
            ).data_free()
        if evaluated_examples is not None and evaluated_examples < 0:
            raise TrainError(
                f"publish takes evaluated_examples >= 0, got {evaluated_examples}"
            ).data_free()
        loss = None if loss is None else float(np.asarray(to_numpy(loss)).item())
        if loss is not None and not math.isfinite(loss):
            raise TrainError(
                f"the loss is {loss}: lower the learning rate, or check the data"
            ).data_free()
        plain = as_arrays(arrays)
        check_arrays(self._own_layout, plain)
        if order.measures:
            metrics = {} if metrics is None else metrics
            found = check_metrics(metrics)
            counted = (
                pooled_examples(metrics) if evaluated_examples is None else int(evaluated_examples)
            )
            self._report(steps=0, examples=int(examples), metrics=found, counted=counted)
            return
        _, self._integers = self._layout.flatten(plain, pipe.vector)
        self._local = {name: np.array(plain[name]) for name in self._local}
        self._report(steps=int(steps), examples=int(examples), loss=loss)

    def _report(
        self,
        *,
        steps: int,
        examples: int = 0,
        metrics: dict[str, float] | None = None,
        counted: int | None = None,
        loss: float | None = None,
    ) -> None:
        self._order = None
        report = Trained(
            steps=steps,
            seconds=time.monotonic() - self._began,
            loss=loss,
            integers=tuple(int(i) for i in self._integers),
            metrics=metrics or {},
            statistics=statistics_of(metrics or {}),
            evaluated_examples=counted,
            differing=self._differing,
            cpu_seconds=max(0.0, time.process_time() - self._cpu_began),
            examples=examples,
        )
        try:
            self._started().report(report)
        except OSError as error:
            raise self._agent.error() from error

    def _await_order(self) -> TrainCommand:
        pipe = self._started()
        began = time.monotonic()
        notice_at = began + NOTICE_SECONDS
        while True:
            self._on_waiting()
            now = time.monotonic()
            remaining = began + self._timeout_seconds - now
            try:
                if pipe.poll(max(0.0, min(LOOK_SECONDS, remaining))):
                    message = pipe.receive()
                    if isinstance(message, TrainCommand):
                        return message
                    continue
            except (EOFError, OSError) as error:
                raise self._agent.error() from error
            if not self._agent.is_alive:
                raise self._agent.error()
            if remaining <= 0:
                raise AgentError(
                    f"there was nothing to do for {self._timeout_seconds:g} s; the agent's status: "
                    f"{self._agent.last_line()}"
                )
            if now >= notice_at:
                notice_at = math.inf
                said = self._agent.last_line()
                logging.getLogger("hetertrain").warning("waiting for a model; agent: %s", said)

    def _on_waiting(self) -> None:
        """Run at least every ``LOOK_SECONDS`` while there is no order."""
        self._agent.trim_log()

    def _arrays(self) -> dict[str, Array]:
        vector = self._started().vector
        found = self._layout.unflatten(vector, self._integers) | self._local
        return {name: found[name].astype(dtype) for name, dtype in self._dtypes.items()}

    def _started(self) -> TrainerEnd:
        if self._pipe is None:
            raise AgentError("the session is not open: use it in 'with hetertrain.join(…)'")
        return self._pipe
