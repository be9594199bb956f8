"""Names the hooks, features and options of Lightning that cannot take effect in a fleet."""

import dis
import inspect
from collections.abc import Collection, Iterator, Mapping
from itertools import pairwise
from types import CodeType
from typing import Any

from hetertrain._export.signatures import parameters_of
from hetertrain._task.lightning_advice import OPTIONS
from hetertrain_core.base.errors import TaskError

PRECISIONS = ("32", "32-true", "bf16", "bf16-mixed")
_NO_END = "a vehicle loses power, and never sees the end of training"
REFUSED_HOOKS = {
    "configure_callbacks": "the job decides when to stop and which versions to keep",
    "on_exception": "a vehicle skips bad batches, and reports other errors itself",
    "on_fit_end": _NO_END,
    "on_save_checkpoint": "a vehicle saves the task's state_dict, and no Lightning checkpoint",
    "on_train_end": _NO_END,
    "teardown": _NO_END,
    "training_epoch_end": "Lightning 2 has replaced it with on_train_epoch_end",
    "validation_epoch_end": "Lightning 2 has replaced it with on_validation_epoch_end",
}
OWN_STEP = "write a hetertrain.Task with its own local_step"
STOPS = (
    "sets trainer.should_stop, but only the job ends training: use its option stop_when, and add "
    '"should_stop" to the ignored_hooks of the task'
)
ADDS_GROUP = (
    "calls add_param_group, but each synchronisation builds the optimiser again: give it all "
    "groups in configure_optimizers, and set requires_grad later"
)
REPLACES = (
    "replaces the optimiser, its parameters or a scheduler, but each synchronisation builds them "
    "again: create them once in configure_optimizers, with SequentialLR for a schedule in phases. "
    f"A hook may set the values in param_groups. To switch optimisers, {OWN_STEP}"
)
_HELD_BY_TRAINER = ("optimizers", "lr_scheduler_configs")
_LIST_CHANGES = ("append", "clear", "extend", "insert", "pop", "remove")
_OUTSIDE_FIT = ("on_test", "on_predict", "on_load_checkpoint")
_LIBRARIES = ("lightning", "pytorch_lightning", "torch")
_STEP_HOOKS = ("optimizer_step", "lr_scheduler_step")
_IDLE_OPERATIONS = {"RESUME", "NOP", "LOAD_CONST", "RETURN_CONST", "RETURN_VALUE"}


class Arrangement:
    """The optimiser and the schedulers as ``configure_optimizers`` has left them."""

    def __init__(self, trainer: Any, module: Any) -> None:
        self._trainer, self._optimizer = trainer, trainer.optimizers[0]
        self._sizes, self._configs = self._group_sizes(), self._scheduled()
        self.schedulers = [each[0] for each in self._configs] + self._held_by(module)
        """Those that Lightning steps, and those that the module holds."""

    def check(self, module: Any, optimizer: object) -> None:
        """Raise a ``TaskError`` if a hook has replaced any of them, or a step's ``optimizer``."""
        if len(sizes := self._group_sizes()) > len(self._sizes):
            raise TaskError(f"the module {ADDS_GROUP}").data_free()
        has_new = not set(map(id, self._held_by(module))) <= set(map(id, self.schedulers))
        is_same = self._trainer.optimizers == [optimizer] and self._scheduled() == self._configs
        if has_new or not is_same or sizes != self._sizes:
            raise TaskError(f"the module {REPLACES}").data_free()

    def _group_sizes(self) -> list[int]:
        return [len(each["params"]) for each in self._optimizer.param_groups]

    def _scheduled(self) -> list[tuple[object, str, int]]:
        return [(c.scheduler, c.interval, c.frequency) for c in self._trainer.lr_scheduler_configs]

    def _held_by(self, module: Any) -> list[object]:
        def is_scheduler(value: object) -> bool:
            if not hasattr(type(value), "step") or hasattr(type(value), "zero_grad"):
                return False
            own = getattr(value, "__dict__", {}).get("optimizer")
            # Lightning's wrapper shares the groups with the optimiser.
            return getattr(own, "param_groups", None) is self._optimizer.param_groups

        return list(filter(is_scheduler, vars(module).values()))


def defines(owner: object, hook: str) -> bool:
    """Tell whether a module or data module implements a hook. Templates leave many hooks empty."""
    if (method := getattr(owner, hook, None)) is None:
        return False
    if not hasattr(method, "__code__"):
        return True
    if str(method.__module__).startswith(("lightning.pytorch.core.", "pytorch_lightning.core.")):
        return hook in vars(owner)  # ``LightningDataModule.from_datasets`` assigns its hooks.
    return any(each.opname not in _IDLE_OPERATIONS for each in dis.get_instructions(method))


def check_hooks(owner: object, ignored: Collection[str]) -> None:
    """Raise a ``TaskError`` that names each hook of a module or data module that would not run."""
    if names := tuple(n for n in REFUSED_HOOKS if n not in ignored and defines(owner, n)):
        kind = type(owner).__name__
        causes = (f"{kind}.{name} would never run, because {REFUSED_HOOKS[name]}" for name in names)
        raise TaskError(
            f"{'. '.join(causes)}. To train regardless, set ignored_hooks = "
            f"{(*ignored, *names)} in the task"
        ).data_free()


def check_module(module: Any, ignored: Collection[str]) -> None:
    """Raise a ``TaskError`` if a module needs more than automatic optimisation on batches."""
    kind = type(module).__name__
    if isinstance(ignored, str) or set(ignored) - {*REFUSED_HOOKS, "should_stop"}:
        raise TaskError(
            f"ignored_hooks is {ignored!r}: give a tuple of names from "
            f"{', '.join(REFUSED_HOOKS)} and should_stop"
        ).data_free()
    if not module.automatic_optimization:
        raise TaskError(
            f"{kind} sets automatic_optimization = False, and LightningTask does not support "
            f"manual optimisation: {OWN_STEP}"
        ).data_free()
    for hook in ("training_step", "configure_optimizers"):
        if not defines(module, hook):
            raise TaskError(f"{kind} cannot be trained: implement {hook}").data_free()
    for name in ("dataloader_iter", "optimizer_idx"):
        if name in parameters_of(module.training_step):
            raise TaskError(
                f"{kind}.training_step takes {name}, which LightningTask does not support: "
                f"{OWN_STEP}"
            ).data_free()
    check_hooks(module, ignored)
    _check_late_changes(module, ignored)


def _check_late_changes(module: Any, ignored: Collection[str]) -> None:
    """Refuse at once what a hook's code would do only in a late epoch, perhaps after weeks."""
    for hook in dir(kind := type(module)):
        is_hook = hook.startswith(("on_", "training_step", "validation_step", *_STEP_HOOKS))
        if not is_hook or hook in ignored or hook.startswith(_OUTSIDE_FIT):
            continue
        if code := getattr(getattr(kind, hook), "__code__", None):
            pairs = pairwise(dis.get_instructions(code))
            stored = {(a.argval, b.argval) for a, b in pairs if b.opname == "STORE_ATTR"}
            if "add_param_group" in code.co_names:
                raise TaskError(f"{kind.__name__}.{hook} {ADDS_GROUP}").data_free()
            if ("trainer", "should_stop") in stored and "should_stop" not in ignored:
                raise TaskError(f"{kind.__name__}.{hook} {STOPS}").data_free()
            if any(map(_replaces, _reached(kind, code, set()))):
                raise TaskError(f"{kind.__name__}.{hook} {REPLACES}").data_free()


def _reached(kind: type, code: CodeType, seen: set[CodeType]) -> Iterator[CodeType]:
    """Yield a hook's code, and that of the user's methods that it names."""
    seen.add(code)
    yield code
    for name in code.co_names:
        method = inspect.getattr_static(kind, name, None)
        if not inspect.isfunction(method) or name == "configure_optimizers":
            continue
        is_library = str(method.__module__).partition(".")[0] in _LIBRARIES
        if not is_library and method.__code__ not in seen:
            yield from _reached(kind, method.__code__, seen)


def _replaces(code: CodeType) -> bool:
    """Tell whether code gives the trainer another optimiser or scheduler, or keeps a new one."""
    names = set(code.co_names)
    if "setup_optimizers" in names:
        return True
    if names.isdisjoint(_HELD_BY_TRAINER):
        return False
    steps = [(each.opname, each.argval) for each in dis.get_instructions(code)]
    for index, ((_, owner), (operation, name)) in enumerate(pairwise(steps)):
        if owner in ("trainer", "strategy") and name in _HELD_BY_TRAINER:
            following = steps[index + 2 : index + 5]
            if (
                operation == "STORE_ATTR"
                or following[0][1] in _LIST_CHANGES
                or [each for each, _ in following[1:2]] == ["STORE_SUBSCR"]
                or following[2:] == [("STORE_ATTR", "scheduler")]
            ):
                return True
    from torch.optim import lr_scheduler

    is_stored = any(
        a[0].startswith("CALL") and b[0] == "STORE_ATTR"
        for a, b in zip(steps, steps[2:], strict=False)
    )
    is_named = not names.isdisjoint(lr_scheduler.__all__) and names.isdisjoint(
        ("isinstance", "type")
    )
    return is_named and is_stored


def check_options(options: Mapping[str, Any]) -> None:
    """Raise a ``TaskError`` that names the ``trainer_options`` that would have no effect."""
    if unknown := [str(name) for name in options if name not in OPTIONS]:
        raise TaskError(
            f"trainer_options does not support {', '.join(unknown)}: it takes {', '.join(OPTIONS)}"
        ).data_free()
    if str(precision := options.get("precision", 32)) not in PRECISIONS:
        raise TaskError(
            f'trainer_options does not support precision={precision!r}: use "32-true" or '
            '"bf16-mixed"'
        ).data_free()
    for name in ("accumulate_grad_batches", "check_val_every_n_epoch"):
        if not isinstance(value := options.get(name, 1), int) or value < 1:
            raise TaskError(f"{name} is {value!r}: give a positive integer").data_free()
    for name in ("max_epochs", "max_steps"):
        if not isinstance(value := options.get(name), int | None):
            raise TaskError(f"{name} is {value!r}: give an integer").data_free()
