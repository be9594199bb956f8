"""Runs the user's task on a node's own data, step by step. Training state beside the model (the
optimiser's) lives here only.
"""

import json
import time
from collections import ChainMap
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import nullcontext
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import chain
from math import isfinite

import numpy as np
import torch
from torch import nn

from hetertrain._sandbox.sandbox import explain
from hetertrain._task import (
    COMPILED,
    MODEL_SEED,
    Batch,
    Node,
    Step,
    Task,
    build_model,
    check_node_model,
    check_tensors,
    evaluate,
    freeze,
    frozen_of,
    job_layout_of,
    layout_of,
    make_task,
    measure,
    read_tensors,
    write_tensors,
)
from hetertrain._task.device import find_device, forked_rng, place_model, seed_rng
from hetertrain._task.evaluating import not_finite, open_batches
from hetertrain._task.failures import code_of, message_of, summarise
from hetertrain._task.mixed_devices import run_beside
from hetertrain._task.private import private_sgd, with_frozen
from hetertrain._task.proximal import ProximalTerm
from hetertrain._task.readings import values_of
from hetertrain._task.redaction import redacted_message
from hetertrain._task.tensors import check_model, check_optimizer, fetch_tensors
from hetertrain_core.base.errors import TaskError, TrainError
from hetertrain_core.base.logging import get_logger
from hetertrain_core.base.text import without_middle
from hetertrain_core.learning.layout import (
    FLOATS,
    Array,
    Integers,
    ParameterLayout,
    Range,
    Role,
    Vector,
    matches,
)
from hetertrain_core.learning.metrics import statistics_of
from hetertrain_core.protocol.description import Fingerprint, ModelDescription, differing
from hetertrain_core.protocol.messages import DETAIL_CHARACTERS_MAX, TrainCommand, Trained
from hetertrain_core.transport.pipes.pipe import TrainerReady
from hetertrain_vehicle.trainer.agreement import probe
from hetertrain_vehicle.trainer.bad_batches.skipping import Skipping
from hetertrain_vehicle.trainer.batch_norm.measuring import BatchNorms
from hetertrain_vehicle.trainer.changes import Changes
from hetertrain_vehicle.trainer.classes.offset import ClassOffset
from hetertrain_vehicle.trainer.data.batches import Batches, ReadPosition
from hetertrain_vehicle.trainer.declared_state import DeclaredState
from hetertrain_vehicle.trainer.modes import Modes
from hetertrain_vehicle.trainer.optimizer.accelerate_state import AccelerateState
from hetertrain_vehicle.trainer.optimizer.master_weights import MasterWeights, optimizers_of
from hetertrain_vehicle.trainer.optimizer.schedules import Schedules, TrainingProgress
from hetertrain_vehicle.trainer.optimizer.second_moment import SharedMoment
from hetertrain_vehicle.trainer.own_buffers import OwnBuffers
from hetertrain_vehicle.trainer.trainer_state import TrainerState


@dataclass(slots=True)
class Trainer:
    """A model, its data and its optimiser, trained in steps."""

    task: Task
    node: Node
    step_seconds_min: float = 0.0
    """Pads every step to this duration: a slower processor than the one at hand."""
    learning_rate: float | None = None
    """Replaces that of the task's optimiser."""
    model_seed: int = MODEL_SEED
    parameters: str = "{}"
    """What the job sets of the task's, as JSON."""
    batches: Iterable[Batch] | None = None
    """Trained on instead of the node's own."""
    job_frozen: Mapping[str, Fingerprint] = field(default_factory=dict)
    """What the job's frozen tensors are; empty: not known."""
    asks_agreement: bool = False
    """The job wants an agreement with each evaluation."""
    num_steps: int = 0
    examples: int = 0
    """Counted again after a change of data or parameters; 0: as ``ready`` said at the start."""
    version: int = 0
    """The fleet's version that it trains on."""
    job_layout: ParameterLayout | None = None
    """Of ``model(None)``; None: its ``local`` tensors have this node's shapes."""
    on_step: Callable[[float, float], None] | None = None
    """Is called with each step's loss, and the optimiser's highest learning rate after it."""
    model: nn.Module = field(init=False)
    layout: ParameterLayout = field(init=False)
    """With the job's shapes for ``local`` tensors; the node's own never leave the trainer."""
    frozen: Mapping[str, Fingerprint] = field(init=False)
    moment: SharedMoment = field(init=False)
    batch_norms: BatchNorms = field(init=False)
    classes: ClassOffset = field(init=False)
    schedules: Schedules = field(init=False, default_factory=Schedules)
    declared: DeclaredState = field(init=False)
    _built: ParameterLayout = field(init=False)
    """With the node's own shapes."""
    _parameters: list[nn.Parameter] = field(init=False)
    _frozen_names: set[str] = field(init=False)
    _personal: set[str] = field(init=False)
    """The ``local`` parameters that are not frozen."""
    _modes: Modes = field(init=False)
    _buffers: OwnBuffers = field(init=False)
    _changes: Changes = field(init=False)
    _data: Batches = field(init=False)
    _optimizer: torch.optim.Optimizer = field(init=False)
    skipping: Skipping = field(init=False)
    _batches: Iterator[Batch] = field(init=False)
    _proximal: ProximalTerm | None = field(init=False, default=None)
    _accelerate: AccelerateState = field(init=False, default_factory=AccelerateState)
    _mixes_devices: bool = field(init=False, default=False)
    """Whether a step has used a tensor on the CPU together with one on the GPU."""
    _is_loaded: bool = field(init=False, default=False)
    _total_steps: int = field(init=False, default=0)
    _before_extra: TrainingProgress | None = field(init=False, default=None)
    """Where the schedules stood before a long turn's extra steps; None outside these steps."""
    _run_id: str = field(init=False, default="")
    _rounding: Vector | None = None
    """What the model's own precision left out of what was last loaded; None: nothing."""

    def __post_init__(self) -> None:
        device = find_device(self.node.device)
        self.node = replace(self.node, parameters=self.task.parameters, device=device)
        self.model = build_model(self.task, self.node, self.model_seed)
        check_model(self.model)
        place_model(self.model, device)
        seed_rng(self.node.seed)
        self._built = built = layout_of(self.task, self.model)
        self.layout = built.with_shapes_of(self.job_layout or built, self.task.local)
        self.frozen = frozen_of(self.task, self.model)
        fixed, self._frozen_names = freeze(self.task, self.model)
        self.moment = SharedMoment(self.model, self.layout)
        self.batch_norms = BatchNorms(self.model, self.layout)
        data = self.batches
        try:
            self._build_optimizer()
        except AttributeError, TypeError:  # A schedule may need the length of the loader.
            own = open_batches(self.task, self.node)
            data = own if data is None else data
            self._build_optimizer()
        self.layout = with_frozen(self.layout, self.task, self.model, self._optimizer)
        self.classes = ClassOffset(self.model, self.layout)
        self._modes = Modes(self.model, fixed, self.layout.frozen)
        self._watch_tensors()
        data = open_batches(self.task, self.node) if data is None else data
        if data is None:
            raise TaskError("train_batches returned nothing: return a DataLoader or other batches")
        reopen = partial(_reopen, self.task, self.model, self.node)
        self._data = Batches(
            data, self.node, self.num_steps, reopen if self.batches is None else None
        )
        self._batches = self.skipping = Skipping(self.task, self.model, self._data)
        self.declared = DeclaredState(self.task, self.model)

    def _watch_tensors(self) -> None:
        self._parameters = list(self.model.parameters())
        self._buffers = OwnBuffers(self.model, self.layout)
        named = self.model.named_parameters(remove_duplicate=False)
        parameters = {name.replace(COMPILED, "") for name, _ in named}
        local = {p.name for p in self.layout.places if matches(p.name, self.task.local)}
        travelling = {p.name for p in self.layout.places if p.role in FLOATS}
        self._personal = (local & parameters) - self._frozen_names
        frozen = self._frozen_names & (parameters | travelling)
        watched = {*frozen, *self._buffers.names, *(local - self._personal)}
        self._changes = Changes(self.model, watched, travelling)

    @property
    def has_own_shapes(self) -> bool:
        """Whether a ``local`` tensor has another shape than in ``model(None)``."""
        return self._built.digest != self.layout.digest

    @property
    def covers(self) -> Range:
        """Which values of the model's vector it trains; that grows as frozen tensors change."""
        return self.layout.without(self._frozen_names - self._changed())

    @property
    def kept(self) -> Collection[str]:
        """The shared buffers that no version replaces: the weights of a loss."""
        return self._buffers.kept

    @property
    def source(self) -> Iterable[Batch]:
        """What ``train_batches`` returned."""
        return self._data.source

    @property
    def position(self) -> ReadPosition:
        """How far it has read its data; may be set before the first step."""
        return self._data.position

    @position.setter
    def position(self, position: ReadPosition) -> None:
        self._data.position = position

    @property
    def progress(self) -> TrainingProgress:
        """How far the node has trained in this job, with its schedules and declared state."""
        if self._before_extra is not None:
            return self._before_extra
        schedulers, declared = self.schedules.state, self.declared.save()
        return TrainingProgress(self._total_steps, self._run_id, self.version, schedulers, declared)

    @progress.setter
    def progress(self, progress: TrainingProgress) -> None:
        self._total_steps, self.schedules.state = progress.steps, progress.schedulers
        self._run_id, self.version, self._before_extra = progress.run_id, progress.version, None
        self.declared.load(progress.declared)

    @property
    def rate_collapsed_after(self) -> int:
        """``progress.rate_collapsed_after``, without the cost of a snapshot of declared state."""
        progress = self._before_extra or TrainingProgress(schedulers=self.schedules.state)
        return progress.rate_collapsed_after

    @property
    def has_hidden_scheduler(self) -> bool:
        """Whether the optimiser has a scheduler that cannot be found, and therefore restarts."""
        return self.schedules.has_hidden

    def follow(self, command: TrainCommand) -> None:
        """Note the version that an order trains on, and what the fleet has pooled for it.

        Schedules begin again if training does, and those that have run out also when it resumes
        after a plateau. They are rewound after a long turn's extra steps, of which only a share
        counts; else they would run out too early.
        """
        is_new = command.version != self.version
        self.moment.follow(command.moments, command.moment_gain, is_new=is_new)
        self.batch_norms.follow(command)
        self.classes.follow(command, is_new=is_new)
        if self._before_extra is not None and not command.is_extra:
            self.progress = self._before_extra
        version, is_other_run = max(command.version, 0), command.run_id != self._run_id
        if is_other_run and not self.progress.applies_to(command.run_id, version):
            self.progress = TrainingProgress()
        if command.is_resumed:
            self.schedules.restart_spent()
        self._run_id, self.version = command.run_id, version
        if command.is_extra:
            self._before_extra = self.progress

    def personal(self) -> dict[str, Array]:
        """Return the ``local`` tensors that are trained, to read only. The others are as the task
        builds them, perhaps from its parameters or the node's data.
        """
        if not self.task.local:
            return {}
        names, tensors = self._personal | self._changed(is_thorough=True), read_tensors(self.model)
        return {n: tensors[n] for n in tensors if n in names and matches(n, self.task.local)}

    def restore(self, personal: Mapping[str, Array]) -> None:
        """Go on with the personal tensors of an earlier trainer. One that has changed its shape
        begins again: nothing says which of its rows are which.
        """
        built = read_tensors(self.model) if personal else {}
        kept = {name: each for name, each in personal.items() if built[name].shape == each.shape}
        if resized := sorted(personal.keys() - kept.keys()):
            get_logger().warning("personal_tensors_resized", tensors=resized)
        write_tensors(self.model, kept)
        self._changes.add(kept)

    def _changed(self, *, is_thorough: bool = False) -> set[str]:
        """Name the tensors that training has changed, of those that it need not."""
        self._changes.poll(self.num_steps, is_thorough=is_thorough)
        if changed := self._changes.names:
            self._modes.unfreeze(changed)
            self._buffers.release(changed)
        return changed

    def load(self, vector: Vector, integers: Integers) -> None:
        """Go on from another model; the optimiser's state stays."""
        self._changed()
        tensors = self._buffers.withhold(self.layout.unflatten(vector, integers))
        masters = self.master_weights()
        masters.shift(-1)
        write_tensors(self.model, tensors)
        masters.shift(1)
        if masters.are_hidden:
            self.reset_optimizer()
        self._changes.on_loaded()
        self._is_loaded = True
        spare, self._rounding = self._rounding, None
        own = chain(self._parameters, self.model.buffers())
        if any(t.is_floating_point() and t.element_size() < vector.itemsize for t in own):
            # Else the node would send its own rounding as something that it has learnt.
            rounded, _ = self.vector(spare)
            self._rounding = np.subtract(vector, rounded, out=rounded)

    def master_weights(self) -> MasterWeights:
        """Find the copies of the weights that the task's optimisers hold at present."""
        return MasterWeights(optimizers_of(self.task, self._optimizer), self._parameters)

    def pull_towards(self, anchor: Vector, mu: float) -> None:
        """Train with FedProx's term from now on; with a ``mu`` of 0, without."""
        self._proximal = ProximalTerm(self.model, self.layout, mu, anchor) if mu else None

    def with_parameters(self, parameters: str) -> Trainer:
        """Return a trainer that goes on with other parameters, to be loaded with a model.

        Raises:
            TaskError: the task does not take them, or has other tensors with them.
        """
        task = make_task(type(self.task), json.loads(parameters))
        other = replace(self, task=task, parameters=parameters)
        check_tensors(other.layout, self.layout)
        if parameters != self.parameters:  # Only new data may resize a ``local`` tensor.
            check_tensors(other._built, self._built)
        other.examples = other.ready().examples
        other.continue_from(self)
        return other

    def continue_from(self, earlier: Trainer) -> None:
        """Take what is the node's own from the trainer before: personal tensors, the names of
        those that training changes, the position in the data, and the progress of schedules.
        """
        self.restore(earlier.personal())
        self._changes.add(earlier._changed())
        self.position, self.progress = earlier.position, earlier.progress

    def with_new_data(self) -> Trainer:
        """Return a trainer that goes on from this model with a new task object, which has cached
        nothing of the old data.

        Raises:
            TaskError: there is no data any more.
        """
        other = self.with_parameters(self.parameters)
        other.position = self.position.in_other_data()
        other.load(*self.vector())
        return other

    def reset_optimizer(self) -> None:
        """Forget the optimiser's momentum. Schedules and the task's declared state continue."""
        declared = self.declared.save()
        self._build_optimizer()
        if declared:
            self.declared.load(declared)

    def _build_optimizer(self) -> None:
        self.moment.restart()
        with self._accelerate.replacing_optimizers():
            self._optimizer = self.task.optimizer(self.model)
        check_optimizer(self.task, self._optimizer)
        if self.learning_rate is not None:
            for group in self._optimizer.param_groups:
                group["lr"] = self.learning_rate
        owners = {"task": self.task, "optimizer": self._optimizer, "model": self.model}
        self.schedules.adopt(owners, self.parameters)

    def use_sgd(self, learning_rate: float) -> None:
        """Train the task's optimiser's parameters with plain SGD, until the optimiser is reset."""
        self._optimizer = private_sgd(self.model, self.layout, learning_rate)

    def measure(self) -> dict[str, float]:
        """Evaluate the model on the node's own held-out data."""
        return measure(self.task, self.model, self.node)

    def evaluate(
        self, command: TrainCommand, vector: Vector, *, share_log: bool = False
    ) -> Trained:
        """Evaluate a candidate under its own parameters, with this node's personal tensors. The
        local model must be loaded again afterwards. A failure is reported, and ends no training.
        Without ``share_log``, only the log gets a message that may quote data.
        """
        trainer, began = self, time.process_time()
        try:
            if command.parameters != self.parameters:
                with forked_rng(self.model):
                    trainer = self.with_parameters(command.parameters)
            trainer.load(vector, np.asarray(command.integers, np.int64))
            trainer.schedules.resume()  # A task may step its scheduler with the result.
            started = time.monotonic()
            metrics, examples = evaluate(trainer.task, trainer.model, trainer.node)
            if self.asks_agreement:
                seconds, rollback = time.monotonic() - started, trainer.checkpoint()
                metrics |= probe(trainer.task, trainer.model, trainer.node, metrics, seconds)
                rollback()
        except Exception as error:  # the user's code may raise anything
            explanation, kind = explain(error, self.node.data_directory), type(self.task)
            prefix = f"evaluate raised {type(error).__name__}: "
            full, redacted = (
                summarise(error, code_of(kind.__module__), kind.evaluate, text=prefix + text)
                for text in (explanation or message_of(error), redacted_message(error, explanation))
            )
            if not share_log:
                get_logger().error("task_raised", reason=full)
            return Trained(steps=0, seconds=0.0, failure=full if share_log else redacted)
        if examples != 0 and (cause := not_finite(self.task, metrics)):
            get_logger().warning("metric_not_finite", cause=cause)
        return Trained(
            steps=0,
            seconds=0.0,
            metrics=metrics,
            statistics=statistics_of(metrics),
            evaluated_examples=examples,
            examples=self.examples,
            differing=differing(trainer.frozen, self.job_frozen),
            cpu_seconds=time.process_time() - began,
        )

    def ready(self) -> TrainerReady:
        """Say what is trained.

        Raises:
            TaskError: the task counts no examples.
        """
        examples = count_examples(self.task, self.node)
        if examples < 1:
            raise TaskError(
                f"examples() returned {examples}: updates are weighed by it, so nothing that this "
                "node learns would count. Return the number of its training examples, or raise "
                "TaskError where there is no data yet"
            ).data_free()
        return TrainerReady(
            examples=examples,
            layout=self.layout.digest,
            size=self.layout.size,
            label=self.task.label(self.node),
            description=ModelDescription(self.layout).to_bytes(),
            torch_version=str(torch.__version__)[:64],
        )

    def vector(self, into: Vector | None = None) -> tuple[Vector, Integers]:
        """Copy the local model, where given ``into``."""
        self._changed()
        return self._flatten(self._fetch(), into)

    def _fetch(self) -> Mapping[str, Array]:
        travelling = {p.name for p in self.layout.places if p.role.travels and not p.tied_to}
        return fetch_tensors(self.model, travelling)

    def _flatten(
        self, tensors: Mapping[str, Array], into: Vector | None
    ) -> tuple[Vector, Integers]:
        if self._buffers.withheld:
            tensors = ChainMap(self._buffers.withheld, tensors)  # type: ignore[arg-type]  # only read
        vector, integers = self.layout.flatten(tensors, into)
        if self._rounding is not None:
            vector += self._rounding
        return vector, integers

    def write_initial(self, vector: Vector) -> None:
        """Copy the weights that the task builds into ``vector``, shape ``(size,)``. They only save
        a download, so a failure is logged, and leaves ``vector`` in any state.
        """
        try:
            model = self.model
            if self._is_loaded:
                with forked_rng(self.model):
                    task = make_task(type(self.task), json.loads(self.parameters))
                    model = build_model(task, self.node, self.model_seed)
            self.layout.flatten(read_tensors(model), vector)
        except Exception as error:  # the user's code may raise anything
            get_logger().warning("initial_weights_unavailable", reason=repr(error)[:500])

    def write(self, vector: Vector) -> Integers:
        """Copy the local model into ``vector``; return its integers.

        Raises:
            TrainError: a tensor is not finite, or as ``check``.
            TaskError: as ``check``.
        """
        self._changed()  # It may write to a buffer.
        # What is not finite must not replace what was good.
        name = self.layout.not_finite(tensors := self._fetch())
        if name is not None:
            raise TrainError(
                f"tensor {name!r} has a value that is not finite: lower the learning rate, or "
                "check the data"
            ).data_free()
        self.check()
        _, integers = self._flatten(tensors, vector)
        return integers

    def check(self) -> None:
        """Insist that the fleet can merge what the steps so far have done.

        Raises:
            TrainError: a tensor that is the same on all nodes has changed.
            TaskError: a version has replaced a buffer that the task builds for this node.
        """
        self._check_constants()
        changed = self._changed()
        for place in self.layout.places if changed else ():
            is_unshared = place.role is Role.LOCAL and not matches(place.name, self.task.local)
            if place.name in changed and is_unshared:
                raise TrainError(
                    f"training changes tensor {place.name!r}, which the task's 'shared' leaves "
                    "out, so no version or release would have the change. Name it in 'shared', or "
                    "in 'local' if each node is to keep its own"
                ).data_free()
        if self.num_steps:
            self._buffers.check(changed, self._usual_model)

    def _usual_model(self) -> nn.Module:
        """Build the model without a node, and with default parameters."""
        with forked_rng(self.model):
            try:
                return build_model(make_task(type(self.task), {}), None, self.model_seed)
            except Exception:  # It may need the cloud's files: then nothing is known to differ.
                return build_model(self.task, self.node, self.model_seed)

    def _check_constants(self) -> None:
        tensors = read_tensors(self.model) if self.layout.constants else {}
        for name, value in self.layout.constants.items():
            # Few have NaN, and looking for it takes long.
            is_same = np.array_equal(tensors[name], value)
            if not is_same and not np.array_equal(tensors[name], value, equal_nan=True):
                raise TrainError(
                    f"training changes buffer {name!r}, which nodes cannot merge: it began with a "
                    "value that is not finite, or has too many integers. Name it in the task's "
                    "'local', and each node keeps its own"
                ).data_free()

    def step_skipping(self, *, is_private: bool = False) -> float:
        """Make one step as a vehicle does, which skips rare bad batches; see ``Skipping.step``."""
        started = time.monotonic()
        try:
            return self.skipping.step(self, is_private=is_private)
        finally:
            if is_private:  # A skipped step is padded like any other.
                time.sleep(max(0.0, started + self.step_seconds_min - time.monotonic()))

    def step_strictly(self) -> float:
        """Make one step that any bad batch fails, even one that a ``GradScaler`` would hide."""
        return self.skipping.step_strictly(self)

    def checkpoint(self) -> Callable[[], None]:
        """Return a function that restores the present counters, schedules and declared state."""
        before = self.num_steps, self._total_steps, self.schedules.state
        declared, gradients = self.declared.save(), self._accelerate.gradients
        forget_labels = self.classes.checkpoint()

        def rollback() -> None:
            forget_labels()
            self.num_steps, self._total_steps, self.schedules.state = before
            self._accelerate.gradients = gradients
            if declared:
                self.declared.load(declared)

        return rollback

    def pop_skipped(self, *, share_log: bool = False) -> tuple[int, str]:
        """Return how many batches were skipped since the last call, and the latest cause."""
        count, cause = self.skipping.pop_report(share_log=share_log)
        return count, without_middle(cause, DETAIL_CHARACTERS_MAX)

    def step(self) -> float:
        """Make one step and return its loss. The first bad batch fails it.

        Raises:
            TrainError: the loss is not finite.
        """
        started = time.monotonic()
        # An error that only resembles a refusal must recur, so that its batch is skipped.
        try:
            loss, refusal = run_beside(
                self.model, self._call_step, moves=self._mixes_devices, rewind=self.skipping.rewind
            )
        finally:
            self.skipping.forget_latest()
        if refusal is not None:
            self._mixes_devices, kind = True, type(self.task)
            text = "a tensor stays on the CPU, and is now copied in each step"
            cause = summarise(refusal, code_of(kind.__module__), kind.loss, text=text)
            get_logger().warning("tensor_on_cpu", cause=cause)
        self.num_steps += 1
        self._total_steps += 1
        self.schedules.note_step()
        if isinstance(loss, torch.Tensor):
            loss = loss.item() if loss.ndim else values_of(loss)
        elif loss is None:
            raise TaskError("local_step returned nothing: return the step's loss")
        elif isinstance(loss, Mapping | tuple | list):
            raise TaskError(
                f"local_step returned {type(loss).__name__}: return only the loss"
            ).data_free()
        if not isfinite(value := float(loss)):
            raise TrainError(
                f"the loss is {value}: lower the learning rate, or check the data"
            ).data_free()
        if self.on_step is not None:
            self.on_step(value, max(self.schedules.rates, default=0.0))
        remaining = self.step_seconds_min - (time.monotonic() - started)
        if remaining > 0:
            time.sleep(remaining)
        return value

    def _call_step(self) -> torch.Tensor | float:
        self._modes.apply()
        _clear_gradients(self._optimizer, self._parameters)
        self.schedules.resume()
        step = Step(number=self.num_steps, version=self.version, total=self._total_steps)
        proximal = nullcontext() if self._proximal is None else self._proximal.applied()
        accumulation = self._accelerate.applied(self._optimizer, self._parameters)
        with proximal, self.moment.applied(), accumulation:
            return self.task.local_step(self.model, self._optimizer, self._batches, step)


def _clear_gradients(optimizer: torch.optim.Optimizer, parameters: list[nn.Parameter]) -> None:
    """Drop the gradients of an optimiser, and of ``parameters``, which a second one may train."""
    if type(optimizer).__module__.startswith("torch.optim.") and "zero_grad" not in vars(optimizer):
        # Its own method does only this, but takes a tenth of a small model's step for it.
        for group in optimizer.param_groups:
            for parameter in group["params"]:
                parameter.grad = None
    else:
        optimizer.zero_grad(set_to_none=True)
    for parameter in parameters:
        parameter.grad = None


def count_examples(task: Task, node: Node) -> int:
    """Call ``examples`` under the seed of ``train_batches``, as it may draw the split."""
    with forked_rng(None, node.seed):
        return int(task.examples(node))


def _reopen(task: Task, model: nn.Module, node: Node, number: int) -> Iterable[Batch]:
    """Ask for the batches as a later start would: with the same split, and another order."""
    with forked_rng(model, node.seed):
        return task.train_batches(replace(node, start=node.start + number))


def start_trainer(
    task_class: type[Task],
    node: Node,
    state: TrainerState,
    stamp: str,
    step_seconds_min: float = 0.0,
    *,
    job_layout: ParameterLayout | None = None,
) -> Trainer:
    """Build a trainer that goes on from an earlier one's ``state``; ``stamp`` names its data.

    Raises:
        TaskError: ``job_layout``, that of ``model(None)``, is given and does not fit.
    """
    # Before the node's model, so that the memory never has both.
    usual = job_layout or job_layout_of(task_class)
    node = replace(node, start=state.count_start())
    trainer = Trainer(make_task(task_class, {}), node, step_seconds_min, job_layout=usual)
    if job_layout is not None:
        check_node_model(trainer.layout, job_layout)
    trainer.restore(state.load_personal(trainer.task, trainer.model))
    trainer.position = state.load_position(stamp)
    trainer.progress = state.load_progress()
    return trainer
