"""Runs Lightning's validation loops, and turns what they log into a task's metrics."""

from collections.abc import Sequence
from copy import copy
from typing import Any, SupportsFloat

import numpy as np

from hetertrain._task.attributes import AttributeCopy
from hetertrain._task.failures import cause_of
from hetertrain.metrics import rmse
from hetertrain_core.base.errors import TaskError
from hetertrain_core.base.logging import get_logger


def validate_epoch(trainer: Any) -> bool:
    """Validate as ``Trainer.fit`` does after an epoch, and return whether that has worked."""
    before = AttributeCopy(trainer.lightning_module.modules())
    try:
        return bool(_run(trainer, trainer.fit_loop.epoch_loop.val_loop))
    except Exception as error:  # A bad held-out example must not end the node's training.
        before.restore()
        get_logger().warning("validation_failed", cause=cause_of(error))
        return False


def validate_version(
    trainer: Any, examples: Sequence[int], headline: str | None
) -> dict[str, SupportsFloat]:
    """Return the metrics of ``Trainer.validate``, which training does not get to see.

    ``examples`` has the size of each validation loader.

    Raises:
        TaskError: the module logs no metric.
    """
    loop, connector, stage = trainer.validate_loop, trainer._logger_connector, trainer.state.fn
    trainer._logger_connector = own = type(connector)(trainer)
    trainer.state.fn, should_stop = type(stage).VALIDATING, trainer.should_stop
    try:
        found = {name: value for each in _run(trainer, loop) for name, value in each.items()}
    finally:
        trainer._logger_connector, trainer.state.fn = connector, stage
        trainer.should_stop = should_stop
    # As for a checkpoint's monitor, the name may have ``logger=False`` or lack its ``_epoch``.
    if headline in own._callback_metrics:
        found[headline] = own._callback_metrics[headline]
    if not found:
        raise TaskError("validation_step logs no metric for the epoch: call self.log in it")
    metrics: dict[str, SupportsFloat] = {name: float(value) for name, value in found.items()}
    for logged in filter(_is_rmse, loop._results.values()):
        index = logged.meta.dataloader_idx
        count = sum(examples) if index is None else examples[index]
        for name in found.keys() & loop._results._forked_name(logged, on_step=False):
            metrics[name] = rmse(np.full(count, float(found[name])), np.zeros(count))
    return metrics | {"examples": sum(examples)}


def _run(trainer: Any, loop: Any) -> Any:
    module, state, connector = trainer.lightning_module, trainer.state, trainer._logger_connector
    trainer.state, position = copy(state), connector._first_loop_iter
    trainer.validating = True
    loop._results.clear()  # They may belong to another model, or to a run that has failed.
    try:
        module.on_validation_model_zero_grad()
        return loop.run()
    except Exception:
        loop._results.reset()
        raise
    finally:
        trainer.state, connector._first_loop_iter = state, position
        if loop._combined_loader is not None:  # Lightning would keep its workers until next time.
            loop._combined_loader.reset()


def _is_rmse(logged: Any) -> bool:
    from torchmetrics import MeanSquaredError

    return type(logged.value) is MeanSquaredError and not logged.value.squared
