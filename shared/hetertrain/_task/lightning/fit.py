"""One node's ``Trainer.fit``, which advances by one optimiser step at a time.

Each call names its model, because a simulation also runs other models on a node's data. A model is
attached to the trainer only during a call. Its own attributes record which start hooks it has seen,
so that a bad batch rolls the record back together with the hooks' effects.
"""

from collections import OrderedDict
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import dataclass
from functools import partial
from inspect import isroutine
from typing import Any, SupportsFloat

import torch
from torch.optim import Optimizer

from hetertrain._task import Batch, Node
from hetertrain._task.attributes import AttributeCopy
from hetertrain._task.device import device_of, forked_rng, map_tensors
from hetertrain._task.failures import cause_of
from hetertrain._task.lightning.data import Data
from hetertrain._task.lightning.hyperparameters import Hyperparameters, holder, values_of
from hetertrain._task.lightning.refusals import (
    OWN_STEP,
    STOPS,
    Arrangement,
    check_hooks,
    check_module,
    check_options,
    defines,
)
from hetertrain._task.lightning.trainer import build_trainer, combine, library_of, quiet
from hetertrain._task.lightning.validation import validate_epoch, validate_version
from hetertrain._task.lightning_advice import lightning_of
from hetertrain_core.base.errors import TaskError

CLOUD_EPOCH_BATCHES = 100
"""The cloud has no data, but builds the optimiser to see which parameters are trained."""
EXAMPLE_VALUE_MAX = 1e6
"""An example input with larger values is taken to be uninitialised memory."""
_EPOCH, _LACKS_SETUP = "_hetertrain_epoch", "_hetertrain_lacks_setup"
_IN_EVAL = "_hetertrain_in_eval"
_VALIDATION_READERS = (
    "on_train_epoch_start",
    "on_train_epoch_end",
    "on_validation_start",
    "on_validation_epoch_start",
    "on_validation_epoch_end",
    "on_validation_end",
)
"""Through these hooks, the validation after an epoch can affect training."""


class LightningFit:
    """Lightning's trainer for one node or for the cloud, with its data and its counters."""

    data: Data
    _arrangement: Arrangement

    def __init__(self, module: Any, options: Mapping[str, Any], ignored: Collection[str]) -> None:
        self._library, self._module, self._ignored = library_of(module), module, ignored
        check_module(module, ignored)
        check_options(options)
        self._trainer = build_trainer(self._library, options)
        self._loop = self._trainer.fit_loop.epoch_loop
        self._configured: Optimizer | None = None
        self._values = Hyperparameters()
        self._before_update: Callable[[], None] = self._values.before_update
        self._setup_error: Exception | None = None
        self._losses: list[torch.Tensor] = []
        self._latest_loss = 0.0
        self.has_data = False
        self._listen()

    def set_up(self, node: Node | None, read: Callable[[Node], Any]) -> None:
        """Read a node's data, and run the hooks that may add layers to the module."""
        with self._attached(self._module), quiet():
            if node is None:
                self._set_up_without_data()
                return
            with forked_rng(self._module, node.seed):  # The layers need the same seed everywhere.
                given = read(node)
                self._prepare(given)
            self._hook("setup", stage=self._trainer.state.fn)
            self._library.trainer.call._call_configure_model(self._trainer)
            check_module(self._module, self._ignored)
            with forked_rng(self._module, node.seed):
                self._open(given)

    def require_setup(self, built: str = "layers") -> None:
        """Raise a ``TaskError`` if the module could not be set up without data."""
        if self._setup_error is not None:
            text = (
                f"{type(self._module).__name__} builds {built} in setup or configure_model, which "
                "fails in the cloud, where there is no data. Pass the sizes to its constructor, "
                "and build a loss there with placeholder weights"
            )
            error = TaskError(f"{text} ({cause_of(self._setup_error)})")
            raise error.data_free(text) from self._setup_error

    def configure(self, module: Any) -> tuple[Optimizer, list[object]]:
        """Return a new optimiser and its schedulers, from ``configure_optimizers``."""
        parser, strategy = self._library.core.optimizer, self._trainer.strategy
        with self._attached(module), self._rewound():
            returned = self._hook("configure_optimizers")
            optimizers, schedulers, monitor = parser._configure_optimizers(returned or [])
            if len(optimizers) != 1:
                raise TaskError(
                    f"configure_optimizers returned {len(optimizers)} optimisers, and "
                    f"LightningTask needs one: use parameter groups, or {OWN_STEP}"
                ).data_free()
            configs = parser._configure_schedulers_automatic_opt(schedulers, monitor)
            parser._validate_optimizers_attached(optimizers, configs)
            parser._validate_scheduler_api(configs, module)
            strategy.optimizers, strategy.lr_scheduler_configs = optimizers, configs
            self._configured = optimizers[0]
            self._arrangement = Arrangement(self._trainer, module)
            self._values.adopt(optimizers[0], self._arrangement.schedulers)
            for each in configs:
                self._attach_lambdas(each.scheduler, module)
        if self.has_data:  # No version is loaded yet, so these hooks cannot overwrite one.
            with self._attached(module):
                self._start(module)
        # The node's trainer switches blocks to training mode next, which Lightning would not do.
        in_eval = [name for name, each in module.named_modules() if not each.training]
        vars(module).setdefault(_IN_EVAL, in_eval if module.training else [])
        return optimizers[0], [each.scheduler for each in configs]

    def step(self, module: Any, optimizer: Optimizer, batches: Iterator[Batch]) -> float:
        """Train until the optimiser has stepped. A step without a loss returns the one before."""
        trainer = self._trainer
        if self._configured is None:
            self.configure(module)
        if trainer.optimizers[0] is not optimizer:
            trainer.strategy.optimizers = [optimizer]
            # The schedulers stay with the module's optimiser, and would warn that it never steps.
            vars(self._configured)["_opt_called"] = True
        is_own = optimizer is self._configured  # No hook may change a private job's plain SGD.
        self._before_update = self._values.before_update if is_own else holder(optimizer)
        self._losses, restore_logged = [], self._save_logged()
        with self._attached(module), quiet():
            try:
                self._begin_epoch(module)
                with self._values.stepping():
                    self._advance(module, batches)
            except BaseException:  # A probe for bad batches does not end with an ``Exception``.
                restore_logged()
                raise
            finally:
                if not is_own:
                    self._before_update()
        if trainer.should_stop and "should_stop" not in self._ignored:
            raise TaskError(f"the module {STOPS}").data_free()
        self._arrangement.check(module, optimizer)
        if self._losses:
            mean = float(sum(self._losses)) / len(self._losses)
            self._latest_loss = mean * trainer.accumulate_grad_batches
        return self._latest_loss

    def loss(self, module: Any, batch: Batch) -> torch.Tensor:
        """Return the loss of ``training_step``, and restore the module's attributes."""
        before = AttributeCopy(module.modules())
        try:
            with self._attached(module), quiet(), self._values.unchanged():
                module.log = lambda *_arguments, **_options: None
                self._begin_epoch(module)
                arguments = self._loop._build_kwargs(OrderedDict(), _transfer(module, batch), 0)
                output = self._trainer.strategy.training_step(*arguments.values())
        finally:
            vars(module).pop("log", None)
            before.restore()
        loss = output["loss"] if isinstance(output, Mapping) else output
        return torch.zeros(()) if loss is None else loss

    def evaluate(self, module: Any, headline: str | None) -> Mapping[str, SupportsFloat]:
        """Return the module's validation metrics, with the number of ``examples``."""
        if not defines(module, "validation_step"):
            raise TaskError(
                f"{type(module).__name__} has no validation_step, so the fleet cannot choose the "
                "best version: add one that logs the headline metric, or override evaluate"
            ).data_free()
        with self._attached(module), quiet(), self._values.unchanged():
            if not any(self.data.held_out):
                return {"examples": 0}
            metrics = validate_version(self._trainer, self.data.held_out, headline)
        # The dry run ends before the first epoch does, so only this check can refuse the task.
        if self._losses and not defines(module, "on_train_epoch_end"):
            self._check_monitors(self._trainer.validate_loop)
        return metrics

    def example(self) -> Any:
        """Return the example input as Lightning's ``to_onnx`` would pass it to ``forward``."""
        if (example := self._module.example_input_array) is None:
            return None
        example = map_tensors(_initialised, example)
        # A transfer hook may expect a whole batch, with its targets.
        with self._attached(self._module), quiet(), suppress(Exception):
            moved = _transfer(self._module, map_tensors(torch.clone, example))
            example = moved if type(moved) is type(example) else example
        return map_tensors(torch.Tensor.cpu, example)

    def save(self) -> dict[str, Any]:
        """Return the counters, what hooks have set in the optimiser, and the data's state."""
        trainer = self._trainer
        own = trainer.datamodule is not None and trainer.datamodule.state_dict()
        return self._counters() | self._values.save() | ({"datamodule": own} if own else {})

    def load(self, state: Mapping[str, Any]) -> None:
        """Continue from the result of ``save``."""
        self._set_counters(state)
        self._values.load(state)
        if "datamodule" in state:
            self._trainer.datamodule.load_state_dict(state["datamodule"])

    def _listen(self) -> None:
        plugin = self._trainer.precision_plugin
        after_closure = plugin._after_closure

        def before_update(*arguments: Any) -> None:
            after_closure(*arguments)  # It calls the module's last hooks before the update.
            self._before_update()

        plugin._after_closure = before_update
        listener = self._library.callbacks.LambdaCallback(
            on_before_backward=self._note_loss,
            on_train_batch_end=lambda *_: self._values.after_update(),
        )
        self._trainer.callbacks = [listener]

    def _set_counters(self, state: Mapping[str, Any]) -> None:
        epochs, batches = self._trainer.fit_loop.epoch_progress, self._loop.batch_progress
        steps = self._loop.automatic_optimization.optim_progress.optimizer.step
        for tracker, count in (
            (epochs.current, state["current_epoch"]),
            # The data may have shrunk.
            (batches.current, min(state["batch_idx"], self._trainer.num_training_batches - 1)),
            (steps.total, state["global_step"]),
        ):
            vars(tracker).update(dict.fromkeys(vars(tracker), count))

    def _counters(self) -> dict[str, Any]:
        return {
            "current_epoch": self._trainer.current_epoch,
            "batch_idx": self._loop.batch_progress.current.ready,
            "global_step": self._trainer.global_step,
        }

    @contextmanager
    def _rewound(self) -> Iterator[None]:
        """Set the counters to 0 within the block, as they are when Lightning builds a schedule."""
        counters = self._counters()
        self._set_counters(dict.fromkeys(counters, 0))
        try:
            yield
        finally:
            self._set_counters(counters)

    def _attach_lambdas(self, scheduler: Any, module: Any) -> None:
        """Let a schedule's functions read the trainer while the node replays it between calls."""

        def call(function: Callable[[int], float], step: int) -> float:
            with nullcontext() if module._trainer is self._trainer else self._attached(module):
                return function(step)

        for part in getattr(scheduler, "_schedulers", ()):
            self._attach_lambdas(part, module)
        if hasattr(scheduler, "lr_lambdas"):
            scheduler.lr_lambdas = [
                partial(call, each) if isroutine(each) else each for each in scheduler.lr_lambdas
            ]

    @contextmanager
    def _attached(self, module: Any) -> Iterator[None]:
        trainer, before = self._trainer, module._trainer
        trainer.strategy.connect(module)
        trainer.strategy._root_device = device = device_of(module)
        trainer.precision_plugin.device = device.type
        trainer._data_connector.attach_datamodule(module)
        trainer._data_connector._datahook_selector.datamodule = trainer.datamodule
        module.trainer = trainer
        try:
            if self.has_data and vars(module).pop(_LACKS_SETUP, False):
                with suppress(Exception):  # Built without a node, it may not know the data's path.
                    self._hook("setup", stage=trainer.state.fn)
            yield
        finally:
            # The metrics' ids would be wrong in a copy of the module.
            module.trainer, module._current_fx_name, module._metric_attributes = before, None, None
            trainer.strategy.connect(self._module)

    def _hook(self, name: str, **arguments: Any) -> Any:
        call = self._library.trainer.call._call_lightning_module_hook
        return call(self._trainer, name, **arguments)

    def _set_up_without_data(self) -> None:
        trainer, loop = self._trainer, self._trainer.fit_loop
        loop._combined_loader = combine(self._library, range(CLOUD_EPOCH_BATCHES), "min_size")
        loop.max_batches = CLOUD_EPOCH_BATCHES
        try:
            self._hook("setup", stage=trainer.state.fn)
        except Exception as error:  # It may only read data. A node checks that it adds no layers.
            self._setup_error, vars(self._module)[_LACKS_SETUP] = error, True
        try:
            self._library.trainer.call._call_configure_model(trainer)
        except Exception as error:  # the user's code may raise anything
            self._setup_error = error
            self.require_setup()
        if next(self._module.parameters(), None) is None:
            self.require_setup()

    def _prepare(self, given: Any) -> None:
        trainer, library = self._trainer, lightning_of(type(given), "LightningDataModule")
        if library is None:
            training = given[0] if _is_pair(given) else given
            trainer._data_connector.attach_data(self._module, training)
            self._hook("prepare_data")
            return
        if library is not self._library:
            raise TaskError(
                f"data returned a data module of {library.__name__}, but the module is of "
                f"{self._library.__name__}: import both from the same package"
            ).data_free()
        check_hooks(given, self._ignored)
        trainer._data_connector.attach_data(self._module, datamodule=given)
        given.prepare_data()
        self._hook("prepare_data")
        given.setup(stage=trainer.state.fn)

    def _open(self, given: Any) -> None:
        trainer, loop = self._trainer, self._trainer.fit_loop
        if not loop._data_source.is_defined():
            raise TaskError(
                "there is no train_dataloader: let the task's data(self, node) return a "
                "LightningDataModule that has one, or a pair of DataLoaders"
            )
        training, validation = loop._data_source.dataloader(), None
        if defines(self._module, "validation_step"):
            if _is_pair(given):
                validation = given[1]
            elif (source := trainer.validate_loop._data_source).is_defined():
                validation = source.dataloader()
        self.data, self.has_data = Data(self._library, trainer, training, validation), True
        loop._combined_loader, loop.max_batches = self.data.training, self.data.epoch_batches
        for each in (trainer.validate_loop, self._loop.val_loop):
            each._data_source.instance = self.data.validation
        self._loop.val_loop.setup_data()

    def _start(self, module: Any) -> None:
        if _EPOCH not in vars(module):
            values, optimizers = values_of(self._configured), self._trainer.optimizers[:1]
            with quiet():
                self._hook("on_fit_start")
                self._hook("on_train_start")
            if values_of(self._configured) != values:
                raise TaskError(
                    "on_fit_start or on_train_start changes the optimiser, but each "
                    "synchronisation builds it again: make the change in configure_optimizers"
                ).data_free()
            for optimizer in optimizers:  # ``loss`` may be called before there is one.
                self._arrangement.check(module, optimizer)
            vars(module)[_EPOCH] = None

    def _begin_epoch(self, module: Any) -> None:
        """Begin the epoch unless the module has. After a restart, that is in the epoch's middle."""
        if in_eval := vars(module).get(_IN_EVAL):
            vars(module)[_IN_EVAL] = []
            for name in in_eval:
                module.get_submodule(name).training = False
        self._start(module)
        epoch = self._trainer.current_epoch
        # A rewind to an epoch's first batch takes back the hook's rate, but not the attribute.
        if vars(module)[_EPOCH] != epoch or not self._loop.batch_progress.current.ready:
            for loader in self._trainer.fit_loop._combined_loader.flattened:
                self._library.loops.fit_loop._set_sampler_epoch(loader, epoch)
            if defines(module, "on_train_epoch_start"):
                self._values.start_epoch(partial(self._hook, "on_train_epoch_start"))
            vars(module)[_EPOCH] = epoch

    def _advance(self, module: Any, batches: Iterator[Batch]) -> None:
        loop = self._loop
        while True:
            is_last = loop.batch_progress.current.ready + 1 >= self._trainer.num_training_batches
            fetcher = _Fetcher(next(batches), is_last)
            try:
                loop.advance(fetcher)
            except StopIteration:  # ``on_train_batch_start`` has returned -1.
                is_last = True
            if is_last:
                self._end_epoch(module)
                return
            if not loop._should_accumulate():
                self._step_plateaus("step")
                return

    def _end_epoch(self, module: Any) -> None:
        trainer, connector = self._trainer, self._trainer._logger_connector
        is_read = self._plateaus() or any(defines(module, each) for each in _VALIDATION_READERS)
        is_due = (trainer.current_epoch + 1) % trainer.check_val_every_n_epoch == 0
        if is_read and is_due:  # A validation that fails must leave no earlier value behind.
            for name in _logged_names(self._loop.val_loop):
                connector._callback_metrics.pop(name, None)
        has_validated = is_read and is_due and validate_epoch(trainer)
        self._step_plateaus("step")
        connector.epoch_end_reached()
        self._hook("on_train_epoch_end")
        connector.on_epoch_end()
        if has_validated or not defines(module, "validation_step"):
            self._check_monitors(self._loop.val_loop)
        self._step_plateaus("epoch")
        connector.reset_results()
        trainer.fit_loop.epoch_progress.increment_processed()
        trainer.fit_loop.epoch_progress.increment_completed()
        self._loop.batch_progress.reset_on_run()
        self._values.end_epoch()
        vars(module)[_EPOCH] = None

    def _plateaus(self) -> list[Any]:
        """Return the schedulers that monitor a metric. A private job's optimiser has none."""
        is_own = self._configured in self._trainer.optimizers
        return [c for c in self._trainer.lr_scheduler_configs if c.reduce_on_plateau and is_own]

    def _step_plateaus(self, interval: str) -> None:
        """Step them, unless a monitor has no value, as on a node without held-out data."""
        monitors = {each.monitor for each in self._plateaus() if each.interval == interval}
        if monitors and monitors <= self._trainer.callback_metrics.keys():
            self._loop.update_lr_schedulers(interval, update_plateau_schedulers=True)

    def _check_monitors(self, validation: Any) -> None:
        logged = _logged_names(self._trainer.fit_loop) | _logged_names(validation)
        for each in self._plateaus():
            if each.strict and each.monitor not in logged:
                text = f"configure_optimizers monitors {each.monitor!r}, which is not logged"
                raise TaskError(f"{text}: the module logs {sorted(logged)}").data_free(text)

    def _save_logged(self) -> Callable[[], None]:
        """Return a function that takes a bad batch out of the epoch's logged means."""
        results = self._trainer.fit_loop._results
        before = {key: dict(vars(each)) for key, each in results.items()}

        def restore() -> None:
            for key in results.keys() - before.keys():
                del results[key]
            for key, attributes in before.items():
                vars(results[key]).update(attributes)

        return restore

    def _note_loss(self, _trainer: object, _module: object, loss: torch.Tensor) -> None:
        self._losses.append(loss.detach())


@contextmanager
def without_late_setup(module: Any) -> Iterator[bool]:
    """Keep a module whose ``setup`` needs data as a release has it, even if it meets a node's data.

    Yields whether it is such a module.
    """
    lacks_setup = bool(vars(module).pop(_LACKS_SETUP, False))
    try:
        yield lacks_setup
    finally:
        if lacks_setup:
            vars(module)[_LACKS_SETUP] = True


@dataclass(frozen=True, slots=True)
class _Fetcher:
    """Gives Lightning's loop one batch, and tells it whether that is the last of its epoch."""

    batch: Batch
    done: bool

    def __next__(self) -> tuple[Batch, int, int]:
        return self.batch, 0, 0


def _is_pair(given: object) -> bool:
    return isinstance(given, tuple | list) and len(given) == 2


def _logged_names(loop: Any) -> set[str]:
    results = loop._results
    pairs = (results._forked_name(e, on_step) for e in results.values() for on_step in (0, 1))
    return {name for pair in pairs for name in pair}


def _transfer(module: Any, batch: Batch) -> Batch:
    return module._apply_batch_transfer_handler(module._on_before_batch_transfer(batch))


def _initialised(example: torch.Tensor) -> torch.Tensor:
    """Replace the arbitrary values of ``torch.Tensor(32, 8)``, which is a common example input."""
    is_usable = not example.is_floating_point() or (example.abs() <= EXAMPLE_VALUE_MAX).all()
    return example if is_usable else torch.zeros_like(example)
