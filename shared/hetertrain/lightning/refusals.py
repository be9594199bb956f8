"""Names the hooks, features and options of Lightning that cannot take effect in a fleet."""

from __future__ import annotations

import dis
import inspect
from collections.abc import Collection, Mapping
from itertools import pairwise
from typing import Any

from hetertrain.errors import TaskError
from hetertrain.task.lightning_advice import OPTIONS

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
_IDLE_OPERATIONS = {"RESUME", "NOP", "LOAD_CONST", "RETURN_CONST", "RETURN_VALUE"}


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
        if name in inspect.signature(module.training_step).parameters:
            raise TaskError(
                f"{kind}.training_step takes {name}, which LightningTask does not support: "
                f"{OWN_STEP}"
            ).data_free()
    check_hooks(module, ignored)
    _check_late_changes(module, ignored)


def _check_late_changes(module: Any, ignored: Collection[str]) -> None:
    """Refuse at once what a hook's code would do only in a late epoch, perhaps after weeks."""
    for hook in dir(kind := type(module)):
        if not hook.startswith(("on_", "training_step", "validation_step")) or hook in ignored:
            continue
        if code := getattr(getattr(kind, hook), "__code__", None):
            pairs = pairwise(dis.get_instructions(code))
            stored = {(a.argval, b.argval) for a, b in pairs if b.opname == "STORE_ATTR"}
            if "add_param_group" in code.co_names:
                raise TaskError(f"{kind.__name__}.{hook} {ADDS_GROUP}").data_free()
            if ("trainer", "should_stop") in stored and "should_stop" not in ignored:
                raise TaskError(f"{kind.__name__}.{hook} {STOPS}").data_free()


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
