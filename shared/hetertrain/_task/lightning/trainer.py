"""Builds a Lightning ``Trainer`` that prints nothing, writes nothing and changes no global state.

``lightning.pytorch`` and ``pytorch_lightning`` are separate copies of the same classes, so the
module decides which one is used.
"""

import warnings
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from functools import cache
from importlib import import_module
from typing import Any

from hetertrain._task.lightning_advice import lightning_of
from hetertrain_core.base.errors import TaskError

_LENGTHS = ("estimated_stepping_batches", "max_epochs", "max_steps")


def library_of(module: object) -> Any:
    """Return the Lightning package of a module, or raise a ``TaskError`` if it has none."""
    if (library := lightning_of(type(module))) is None:
        advice = ", and give torch.compile a submodule" * hasattr(module, "_orig_mod")
        raise TaskError(
            f"model returned {type(module).__name__}: return a LightningModule{advice}"
        ).data_free()
    return library


def build_trainer(library: Any, options: Mapping[str, Any]) -> Any:
    """Return a trainer in the state in which ``Trainer.fit`` begins."""
    options = {"max_epochs": -1} | {k: v for k, v in options.items() if v is not None}
    has_length = max(options["max_epochs"], options.get("max_steps", -1)) > 0
    environments = import_module(f"{library.__name__}.plugins.environments")
    with quiet():
        trainer = (library.Trainer if has_length else _without_length(library.Trainer))(
            accelerator="cpu",  # Each call takes the device from the model.
            devices=1,
            plugins=[environments.LightningEnvironment()],  # It looks for no MPI.
            logger=library.loggers.logger.DummyLogger(),
            log_every_n_steps=0,
            enable_checkpointing=False,
            enable_progress_bar=False,
            enable_model_summary=False,
            inference_mode=False,  # Training could not use the tensors that a validation caches.
            num_sanity_val_steps=0,
            **options,
        )
    states = library.trainer.states
    trainer.state.fn, trainer.state.status = states.TrainerFn.FITTING, states.TrainerStatus.RUNNING
    trainer.training, trainer.validate_loop.verbose = True, False
    return trainer


def combine(library: Any, loaders: Any, mode: str) -> Any:
    """Return one or several loaders as a ``CombinedLoader``."""
    kind = library.utilities.CombinedLoader
    # It uses a class that PyTorch has deprecated.
    with warnings.catch_warnings(action="ignore", category=FutureWarning):
        return loaders if isinstance(loaders, kind) else kind(loaders, mode)


@contextmanager
def quiet() -> Iterator[None]:
    """Drop Lightning's banners, tips and warnings within the block.

    A warnings filter would not do: each change of the filters makes Python repeat other warnings.
    """
    functions = vars(import_module("lightning_utilities.core.rank_zero"))
    before: dict[str, Any] = {n: functions[n] for n in ("_info", "_warn") if n in functions}
    functions.update(dict.fromkeys(before, lambda *_arguments, **_options: None))
    try:
        yield
    finally:
        functions.update(before)


@cache
def _without_length(trainer_class: type) -> type:
    """Return a subclass that refuses to tell its length. A schedule would accept -1 silently."""

    def refusal(name: str) -> property:
        def read(_trainer: object) -> None:
            option = '"max_steps": 1000' if name == "max_steps" else '"max_epochs": 20'
            raise TaskError(
                f"the module reads trainer.{name}, but a job has no fixed length: state the "
                f"schedule's length in the task, as in trainer_options = {{{option}}}"
            ).data_free()

        return property(read)

    return type("Trainer", (trainer_class,), {name: refusal(name) for name in _LENGTHS})
