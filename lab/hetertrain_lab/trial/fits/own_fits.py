"""Finds an encoder or scaler that differs between vehicles, if it feeds the model.

Many fits do not: they number trips for a split, or find outliers. So a vehicle loads its data again
with the fit's result altered. The fit feeds the model if the same rows then have other values,
and the first steps another outcome.

Codes that are proven to feed the model are an error. A scaler is a warning, because a task may
adapt to each vehicle's sensors on purpose, and its application may do the same.
"""

import warnings
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace
from itertools import islice
from pathlib import Path

import numpy as np
import torch
from numpy.typing import NDArray
from torch import nn

from hetertrain._task import Node
from hetertrain._task.attributes import leaves_of
from hetertrain._task.device import forked_rng
from hetertrain_core.base.acceptance import Finding
from hetertrain_core.base.errors import TaskError
from hetertrain_core.base.text import printable
from hetertrain_core.learning.layout import matches
from hetertrain_lab.sim.learning.fleet_task import FleetTask
from hetertrain_lab.trial.fits.differences import DataFit, FitDifference, differences
from hetertrain_lab.trial.fits.libraries import TensorStatistics, watching
from hetertrain_lab.trial.fits.watch import CALLS_MAX, FitPlace, FitWatch
from hetertrain_vehicle.trainer.trainer import Trainer

BATCHES, STEPS, VALUES_MAX = 4, 2, 1 << 12
"""A test compares this many batches and steps, and up to this many values of each row."""
LOADS_MAX = 16
"""The tests together load a vehicle's data at most this often."""
CLASSES = (
    "The same code then means another class on each vehicle, also for the pooled baseline",
    "Give all vehicles one fixed list of classes",
)
NUMBERS = (
    "The same value then reaches the model differently on each vehicle, also for the pooled "
    "baseline, and no release contains the fit",
    "Use the same constants everywhere, inside the model: `hetertrain stats` gives the fleet's "
    "statistics, and --scaling passes them to the task (docs/how-to/statistics.md)",
)
_SHOWN_AS = {"var": "std", "codes": "the codes of categories"}

Rows = list[NDArray[np.float64]]
"""Each tensor of the first batches, with one row for each example."""


@dataclass(frozen=True, slots=True)
class _Suspect:
    node: Node
    is_of_classes: bool
    differences: list[FitDifference]


@dataclass(frozen=True, slots=True)
class _Load:
    """What a vehicle's training has begun with."""

    rows: Rows
    outcome: list[float] | None
    """The first losses and the sums of the weights after them; None if they are not known."""
    sites: set[FitPlace]


@dataclass(slots=True)
class OwnFits:
    """Compares the fits of a trial's vehicles, one vehicle after the other."""

    fleet: FleetTask
    _usual: dict[tuple[FitPlace, int], tuple[str, DataFit]] = field(default_factory=dict)
    """The fit that later ones are compared with, and its vehicle, by its site and call."""
    _calls: dict[FitPlace, int] = field(default_factory=dict)
    _per_example: set[FitPlace] = field(default_factory=set)
    _suspects: dict[FitPlace, _Suspect] = field(default_factory=dict)
    _loads_left: int = LOADS_MAX
    _unaltered: dict[str, _Load | None] = field(default_factory=dict)

    @contextmanager
    def watched(self, node: Node) -> Iterator[Trainer]:
        """Build a vehicle's trainer, and record its fits until the block ends."""
        watch, trainer = self._new_watch(), None
        try:
            with watching(watch):
                with TensorStatistics():
                    trainer = self.fleet.trainer(node)
                yield trainer
        finally:
            if trainer is not None and watch.fits:
                self._compare(watch, node, trainer)

    def explain(self, error: TaskError) -> None:
        """Add to a vehicle's error the encoder that may have caused it, if there is one."""
        for site, suspect in self._suspects.items():
            if suspect.is_of_classes and site.is_explicit and site not in self._per_example:
                cause = _describe(site, suspect, suspect.differences[0])
                error.args = (f"{error}. A possible cause: {cause}",)
                break

    def findings(self) -> tuple[Finding, ...]:
        """Return a finding for each line whose fit differs between vehicles and feeds the model."""
        found: dict[tuple[str, int, bool], Finding] = {}
        for site in sorted(self._suspects, key=lambda each: not each.is_explicit):
            suspect = self._suspects[site]
            line = site.file, site.line, suspect.is_of_classes
            if site in self._per_example or line in found:
                continue
            if finding := self._test(site, suspect):
                found[line] = finding
        return tuple(found.values())

    def _new_watch(self) -> FitWatch:
        return FitWatch(type(self.fleet.task).__module__.partition(".")[0])

    def _compare(self, watch: FitWatch, node: Node, trainer: Trainer) -> None:
        name = self.fleet.name(node)
        for site, fits in watch.fits.items():
            is_irregular = self._calls.setdefault(site, len(fits)) != len(fits)
            if is_irregular or len(fits) > min(CALLS_MAX, max(8, trainer.examples / 2)):
                self._per_example.add(site)
            for call, fit in enumerate(() if site in self._per_example else fits):
                if fit is None or (fit.classes and has_own_classes(trainer)):
                    continue
                if fit.transform and len(fits) > 1 and 4 * fit.rows < trainer.examples:
                    continue  # It belongs to one window or one trip.
                other, usual = self._usual.setdefault((site, call), (name, fit))
                if usual is fit:
                    continue
                found = sorted(differences(usual, fit, (other, name)), key=lambda d: -d.size)
                known = self._suspects.get(site)
                if found and (known is None or found[0].size > known.differences[0].size):
                    self._suspects[site] = _Suspect(node, bool(fit.classes), found)
                elif sum(map(len, fit.classes)) > sum(map(len, usual.classes)):
                    self._usual[site, call] = name, fit

    def _test(self, site: FitPlace, suspect: _Suspect) -> Finding | None:
        """Describe the largest of a site's differences that reaches the model, by bisection."""
        usual, left = self._load_unaltered(suspect.node), suspect.differences
        if usual is None or site not in usual.sites:  # The batches are random, or cached.
            return _describe(site, suspect, left[0]).proven_if(False) if site.is_explicit else None
        if not self._feeds(site, suspect, left, usual):
            return None
        count = 1  # The largest difference is usually among those that are fed.
        while len(left) > 1 and self._loads_left:
            is_fed = self._feeds(site, suspect, left[:count], usual)
            left = left[:count] if is_fed else left[count:]
            count = len(left) // 2
        # Without a repeatable outcome, the batches may carry codes that the loss ignores.
        is_proven = suspect.is_of_classes and usual.outcome is not None
        return _describe(site, suspect, left[0]).proven_if(is_proven)

    def _feeds(
        self, site: FitPlace, suspect: _Suspect, among: list[FitDifference], usual: _Load
    ) -> bool:
        columns = [each.column for each in among if each.column is not None]
        for wraps_codes in (False, True)[: 1 + suspect.is_of_classes]:
            watch = self._new_watch()
            watch.altered, watch.columns, watch.wraps_codes = site, columns or None, wraps_codes
            if (altered := self._load(suspect.node, watch)) is None:
                continue  # A raised code may be out of range.
            are_known = usual.outcome is not None and altered.outcome is not None
            if are_known and usual.outcome == altered.outcome:  # A batch may carry unused keys.
                if site.is_explicit:
                    return False
            elif not _are_equal(usual.rows, altered.rows):
                return _is_altered(usual.rows, altered.rows, site, suspect.is_of_classes)
            elif site.is_explicit and are_known:
                return True  # The step applies the fit, as a transfer hook of Lightning does.
        return False

    def _load_unaltered(self, node: Node) -> _Load | None:
        """Load a vehicle twice, and return None unless that gives the same batches."""
        if node.id not in self._unaltered:
            self._loads_left += 2
            first, second = (self._load(node, self._new_watch()) for _ in range(2))
            self._unaltered[node.id] = None
            if first and second and _are_equal(first.rows, second.rows):
                outcome = second.outcome if first.outcome == second.outcome else None
                self._unaltered[node.id] = replace(second, outcome=outcome)
        return self._unaltered[node.id]

    def _load(self, node: Node, watch: FitWatch) -> _Load | None:
        if not self._loads_left:
            return None
        self._loads_left -= 1
        outcome = None
        # The user's code may raise anything, above all with an altered fit.
        with suppress(Exception), same_draws(), watching(watch):
            with TensorStatistics():
                trainer = self.fleet.trainer(node)
                batches = trainer.task.train_batches(trainer.node)
            rows = _rows_of(list(islice(batches, BATCHES)))
            with suppress(Exception):
                losses = [trainer.step() for _ in range(STEPS)]
                outcome = losses + [float(p.detach().sum()) for p in trainer.model.parameters()]
            return _Load(rows, outcome, set(watch.fits))
        return None


def _describe(site: FitPlace, suspect: _Suspect, difference: FitDifference) -> Finding:
    name = _SHOWN_AS.get(site.name, site.name)
    effect, remedy = CLASSES if suspect.is_of_classes else NUMBERS
    what = name if site.is_explicit or suspect.is_of_classes else f"the scaling by {name}"
    text = (
        f"each vehicle fits {what} to its own data ({Path(site.file).name}:{site.line}): "
        f"{difference.example}. {effect}"
    )
    code = "encoder_differs" if suspect.is_of_classes else "scaler_differs"
    return Finding(code, printable(text), remedy)


def has_own_classes(trainer: Trainer) -> bool:
    """Tell whether each vehicle keeps an embedding or a last layer for its own codes."""
    model, local = trainer.model, trainer.task.local
    names = [f"{n}.weight" for n, each in model.named_modules() if isinstance(each, nn.Embedding)]
    names += [name for name, _ in model.named_parameters()][-1:]
    return trainer.has_own_shapes or any(matches(name, local) for name in names)


@contextmanager
def same_draws() -> Iterator[None]:
    """Seed the global generators within the block, which leaves them as they were and is quiet."""
    with warnings.catch_warnings(action="ignore"), forked_rng(nn.Module(), 0):
        yield


def _rows_of(batches: list[object]) -> Rows:
    parts: dict[tuple[int, int], Rows] = {}
    for batch in batches:
        tensors = (each for each in leaves_of(batch) if isinstance(each, torch.Tensor | np.ndarray))
        for place, tensor in enumerate(tensors):
            with suppress(TypeError, RuntimeError):  # An array may hold text, or nothing.
                values = torch.as_tensor(tensor).detach().cpu()
                values = values.reshape(len(values) if values.ndim else 1, -1)
                # An odd stride reaches each feature of a window.
                values = values[:, :: values.shape[1] // VALUES_MAX * 2 + 1].cpu().double()
                parts.setdefault((place, values.shape[1]), []).append(np.nan_to_num(values.numpy()))
    return [np.concatenate(each) for each in parts.values()]


def _are_equal(first: Rows, second: Rows) -> bool:
    return len(first) == len(second) and all(map(np.array_equal, first, second, strict=True))


def _is_altered(usual: Rows, altered: Rows, site: FitPlace, is_of_classes: bool) -> bool:
    """Tell whether the same rows have changed their values, in the way that the fit has."""
    if [each.shape for each in usual] != [each.shape for each in altered]:
        return False
    is_in_place = is_halved = False
    for before, after in zip(usual, altered, strict=True):
        changed = before != after
        is_coded = is_of_classes and not site.name.endswith("Vectorizer")
        if is_coded and (np.mod(before[changed], 1).any() or np.mod(after[changed], 1).any()):
            return False
        if is_coded and not site.is_explicit and not _is_recoded(before[changed], after[changed]):
            return False  # The classes have only ordered or selected the rows.
        one, other = before - before.mean(axis=0), after - after.mean(axis=0)
        size, other_size = np.linalg.norm(one, axis=0), np.linalg.norm(other, axis=0)
        is_alike = np.abs((one * other).sum(axis=0)) > 0.999 * size * other_size
        is_in_place |= bool(is_alike.any())
        is_halved |= bool((is_alike & (np.abs(size - 2 * other_size) < 0.05 * size)).any())
    return is_in_place if site.is_explicit or is_of_classes else is_halved


def _is_recoded(before: NDArray[np.float64], after: NDArray[np.float64]) -> bool:
    """Tell whether each old value has become one new value."""
    return len(set(zip(before, after, strict=True))) == len(set(before))
