"""Finds a split that lets a vehicle train on the rows that it evaluates.

The proof takes further starts of the task, each of which loads the data. They are made only on
suspicion: if the rehearsal has evaluated some of the rows that it has trained on, or if the task's
own code has drawn numbers that no seed controls. A task without either costs only the recording.
"""

import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

from torch import nn

from hetertrain._task import Task, find_task, make_task
from hetertrain._task.failures import code_of
from hetertrain_core.base.acceptance import Finding
from hetertrain_vehicle.dry_run.inspection.entropy import EntropyWatch
from hetertrain_vehicle.dry_run.inspection.rows import (
    MOVED_MIN,
    ModelRows,
    Split,
    are_same,
    common_module,
    count_moved,
    read_held_out,
    read_split,
)
from hetertrain_vehicle.trainer.trainer import Trainer

SAME_ROWS = 32
"""If a new start's first so many held-out rows were held out before, the split is the same."""
DISTINCT_SHARE = 0.9
"""Data with fewer distinct rows may have the same row on both sides by chance."""
TRAINED_SHARE = 0.6
"""An ``evaluate`` that also reports a training loss has a smaller share of training rows."""
PARKED_SECONDS = 61
BY_KEY = 'Split by a stable key, as is_held_out(row["trip"]) does'


class SplitCheck:
    """Watches a rehearsal, and then judges its task's split. Build it before the task's import."""

    def __init__(self, reference: str) -> None:
        self.entropy = EntropyWatch()
        """Apply it to the task's import and to its starts."""
        self.trained = ModelRows(needs_gradients=True)
        """Record the rehearsal's steps in it."""
        self._evaluated = ModelRows()
        self._reference, self._modules_before = reference, set(sys.modules)

    @contextmanager
    def evaluating(self, model: nn.Module) -> Iterator[None]:
        """Watch the rehearsal's evaluation."""
        with self.entropy.applied(), self._evaluated.recorded(model):
            yield

    def inspect(self, trainer: Trainer, parameters: Mapping[str, Any]) -> list[Finding]:
        """Return the findings about the rehearsal's last trainer, which has these parameters."""
        kind = type(trainer.task)
        unseeded = _own(self.entropy.modules, kind)

        @contextmanager
        def started(number: int, seed: int = trainer.node.seed) -> Iterator[Trainer]:
            node = replace(trainer.node, start=trainer.node.start + number, seed=seed)
            self.entropy.seconds_ahead = dict.fromkeys(unseeded, number * PARKED_SECONDS)
            try:
                with self.entropy.applied(), self.imported_again(kind) as again:
                    other = Trainer(make_task(again, parameters), node)
                    other.examples = other.ready().examples
                    yield other
            finally:
                self.entropy.seconds_ahead = {}

        with suppress(Exception, SystemExit):
            overlaps = self._overlaps()
            if not self._evaluated or not (overlaps or unseeded):
                return []
            with started(1) as first:
                if not overlaps and self._is_as_before(read_held_out(first, self._is_as_before)):
                    return []
                earlier = read_split(first)
            del first  # The memory may not hold the data once more.
            with started(2) as second:
                later = read_split(second)
            del second
            count, is_exact = count_moved(earlier, later)
            if count:
                return [_changed(count, later).proven_if(is_exact)]
            if count := _trained_on(later):
                if not later.is_repeatable:
                    return [_changed(count, later)]
                # A task may evaluate its training data on purpose, but not choose it by chance.
                with started(3, trainer.node.seed + 1) as other:
                    other.task._may_draw_split = True  # Its evaluation gets the other seed.
                    if not are_same(later.held_out, read_held_out(other)):
                        return [_drawn_twice(count, len(later.held_out))]
        return []

    def _overlaps(self) -> bool:
        """Tell whether some trained rows were evaluated. If all were, the task has no split."""
        if (name := common_module(self.trained, self._evaluated)) is None:
            return False
        trained, evaluated = set(self.trained.digests[name]), self._evaluated.digests[name]
        return _are_distinct(evaluated) and 1 < len(trained.intersection(evaluated)) < len(trained)

    def _is_as_before(self, rows: ModelRows) -> bool:
        name = common_module(rows, self._evaluated)
        if name is None or len(rows) < min(SAME_ROWS, len(self._evaluated)):
            return False
        return set(rows.digests[name]) <= set(self._evaluated.digests[name])

    @contextmanager
    def imported_again(self, kind: type[Task]) -> Iterator[type[Task]]:
        """Import the task's own modules again, as an ignition does: they may keep the split."""
        names = _own(sys.modules.keys() - self._modules_before, kind)
        before = {name: sys.modules.pop(name) for name in names}
        try:
            try:
                kind = find_task(self._reference)
            except Exception:  # A library may refuse to register a name twice.
                sys.modules.update(before)
            yield kind
        finally:
            sys.modules.update(before)


def _own(names: set[str], kind: type[Task]) -> list[str]:
    """Return the modules that lie with the task's code, and not in an environment beside it."""
    code = code_of(kind.__module__)

    def is_own(name: str) -> bool:
        file = Path(getattr(sys.modules.get(name), "__dict__", {}).get("__file__") or "")
        if code is None or file.suffix != ".py" or not file.is_relative_to(code):
            return name == kind.__module__
        is_installed = "site-packages" in file.relative_to(code).parts
        return not is_installed and (name == kind.__module__ or not name.startswith("hetertrain"))

    return list(filter(is_own, names))


def _changed(count: int, later: Split) -> Finding:
    cause = "the split is not the same after a restart"
    if not later.is_repeatable:
        cause = "evaluate draws a new split at each call"
    return Finding(
        "split_unstable",
        f"{cause}: with the same data, {count} of {len(later.held_out)} held-out rows were "
        "training rows before, so the metrics would be too good",
        f"{BY_KEY}, or seed the split with node.seed. Do not draw it from an unseeded generator, "
        "the time, a UUID or node.order_seed, or in a train_batches that yields",
    )


def _trained_on(split: Split) -> int:
    """Count the evaluated rows that the same start trains on, if they are most."""
    if (name := common_module(split.training, split.held_out)) is None:
        return 0
    training, held_out = split.training.digests[name], split.held_out.digests[name]
    count, share_read = len({*training} & {*held_out}), min(1.0, len(training) / split.examples)
    is_most = count >= max(MOVED_MIN, TRAINED_SHARE * share_read * len(held_out))
    return count if is_most and _are_distinct(training) and _are_distinct(held_out) else 0


def _drawn_twice(count: int, held_out: int) -> Finding:
    return Finding(
        "split_unstable",
        f"evaluate draws another split than training does: {count} of its {held_out} rows are in "
        "the training batches, so the metrics would be too good",
        f"{BY_KEY}, or draw the split once and keep it, but not in a train_batches that yields",
    )


def _are_distinct(digests: list[int]) -> bool:
    return len(set(digests)) >= DISTINCT_SHARE * len(digests)
