"""Prepares the fork server of ``demo``, and of ``try_task`` with worker processes."""

from importlib import import_module

from hetertrain_core.base.startup import large_imports

with large_imports():
    from hetertrain_lab.demo.fleet import PRELOADED
    from hetertrain_vehicle.trainer.optimizer.eager_optimizers import defer_compiler

    for name in PRELOADED:
        import_module(name)
defer_compiler()
