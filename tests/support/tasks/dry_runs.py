"""The dry run of a task class, in the test's own process."""

import sys
import types

from hetertrain._sandbox.dry_run import DryRun, run_dry_here
from hetertrain._task import Node
from hetertrain_lab.trial.checks.dry_run import exporter_silenced
from hetertrain_vehicle.dry_run.stages import run_stages

MODULE = "rehearsed_in_a_test"


def dry_run(task_class, scratch, **options):
    """Return the findings of a dry run that passes, as text."""
    return list(map(str, findings_of(task_class, scratch, **options)))


def findings_of(task_class, scratch, *, node=Node(id="car"), exports=False):  # noqa: B008
    sys.modules[MODULE] = module = types.ModuleType(MODULE)
    module.Mine = task_class
    plan = DryRun(task=f"{MODULE}:Mine", code=None, scratch=scratch, node=node, exports=exports)
    try:
        with exporter_silenced():
            found = run_dry_here(plan, run_stages)
    finally:
        del sys.modules[MODULE]
    assert not found.failure, found.failure
    return list(found.findings)
