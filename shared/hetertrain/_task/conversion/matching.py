"""Matches an old model's tensors with a new model's, by their names.

A layer that is inserted into a ``Sequential`` or a ``ModuleList`` changes the numbers in the names
of the later ones, so numbered layers are matched by their order and shapes.
"""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import combinations
from math import comb, inf, log

import torch
from torch import Tensor, nn

from hetertrain._task.conversion.probe import ModelProbe, Tensors
from hetertrain._task.conversion.report import HOOK, NAMES_SHOWN, refusal
from hetertrain._task.interface import Task
from hetertrain._task.names import Names
from hetertrain._task.tensors import is_plain, state_of
from hetertrain_core.base.text import first_of
from hetertrain_core.learning.layout import ParameterLayout, Role, matches

MATCHINGS_MAX = 2000
Layer = dict[str, tuple[int, ...]]
"""The shapes of a layer's tensors, by the rest of their names."""


@dataclass(slots=True)
class Match:
    """The old tensors under the new model's names. Tied tensors have only their first name."""

    state: dict[str, Tensor]
    """The new model's tensors."""
    weights: set[str]
    """The names of its shared parameters."""
    old: dict[str, Tensor] = field(default_factory=dict)
    unmoved: dict[str, Tensor] = field(default_factory=dict)
    """``old`` as it was before layers moved with their names; empty if none did."""
    branches: tuple[str, ...] = ()
    """What those layers have moved with: "signals", "classes" or both."""
    local: dict[str, Tensor] = field(default_factory=dict)
    """The old tensors that each node builds for itself, which ``old`` lacks."""
    new: tuple[str, ...] = ()
    dropped: list[str] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)

    @property
    def is_resized(self) -> bool:
        """Whether a tensor has another shape."""
        return any(each.shape != self.state[name].shape for name, each in self.old.items())

    @property
    def fits(self) -> bool:
        """Whether both models have the same tensors, in the same shapes."""
        return not (self.is_resized or self.new or self.dropped)


def match_tensors(task: Task, model: nn.Module, layout: ParameterLayout, old: Tensors) -> Match:
    """Match tensors with those of a task's model.

    Raises:
        TaskError: they are of another model, one seems renamed, or a pair cannot be converted.
    """
    if not all(map(torch.is_tensor, old.values())):
        raise refusal(f"{HOOK} has left a value that is no tensor", "Use torch.as_tensor")
    whole = {name: each for name, each in state_of(model).items() if is_plain(name, each)}
    first = {place.name: place.tied_to or place.name for place in layout.places}
    shared = {place.name for place in layout.places if place.role.travels}
    weights = {place.name for place in layout.places if place.role is Role.PARAMETER}
    match = Match({n: each for n, each in whole.items() if first[n] == n}, weights)
    names, found = _renumbered(old, whole, shared), dict[str, Tensor]()
    for given, name in names.items():
        each = old[given].detach().cpu()
        if name not in whole:
            match.dropped.append(given)
        elif matches(name, task.local):
            match.local[name] = each
        else:
            _check_pair(name, each, whole[name])
            if found.setdefault(first[name], each) is not each and not found[first[name]].equal(
                each
            ):
                raise refusal(f"its two tensors differ that are now tied as {first[name]!r}")
    match.old = {name: found[name] for name in match.state if name in found}
    match.new = tuple(name for name in match.state if name in shared and name not in found)
    if not weights & found.keys():
        problem = "it is of another model, and has none of the weights that the task trains"
        raise refusal(problem, f"If they have other names, rename them in {HOOK}")
    gone = {old[name].shape: name for name in match.dropped if names[name]}
    for name in match.new:
        if name in weights and (given := gone.get(whole[name].shape, "")):
            problem = f"its tensor {given!r} is gone, and {name!r} is new with the same shape"
            raise refusal(problem, f"Rename or delete the old one in {HOOK}")
    if moved := [f"{given} to {name}" for given, name in names.items() if name not in ("", given)]:
        match.notes.append(f"renumbered {first_of(moved, NAMES_SHOWN)}")
    return match


def with_branches_moved(
    probe: ModelProbe, old: Tensors, before: Names, now: Names
) -> tuple[Tensors, tuple[str, ...]]:
    """Renumber the old layers of each list that has one layer for each signal or class.

    Returns:
        The tensors without the layers of removed names, and the ``Match.branches``.
    """
    kinds: tuple[str, ...] = ()
    for kind in ("signals", "classes"):
        names = getattr(before, kind), getattr(now, kind)
        moved = _by_names(probe, old, *names, is_input=kind == "signals")
        if any(moved.get(name) is not each for name, each in old.items()):
            old, kinds = moved, (*kinds, kind)
    return old, kinds


def _by_names(
    probe: ModelProbe, old: Tensors, before: Sequence[str], now: Sequence[str], *, is_input: bool
) -> dict[str, Tensor]:
    found = dict(old)
    sites = [each for each in probe.sites(is_input=is_input) if each.length == len(now)]
    sites = [each for each in sites if is_input or probe.counterparts.get(each.number) == 0]
    for prefix in {each for name in probe.built for each in _containers(name) if before != now}:
        numbers = [sorted(_layers(each, prefix)) for each in (old, probe.built)]
        if numbers != [list(range(len(each))) for each in (before, now)]:
            continue
        if not any(
            all(
                _layers({n: probe.built[n] for n in probe.touching(site, i)}, prefix).keys() == {i}
                for i in range(len(now))
            )
            for site in sites
        ):
            continue
        own = {name: found.pop(name) for name in old if prefix in _containers(name)}
        for name, each in own.items():
            number, _, rest = name.removeprefix(prefix).partition(".")
            if (own_name := before[int(number)]) in now:
                found[f"{prefix}{now.index(own_name)}.{rest}"] = each
    return found


def _check_pair(name: str, old: Tensor, new: Tensor) -> None:
    if old.dim() != new.dim():
        raise refusal(f"its tensor {name!r} has shape {tuple(old.shape)}, not {tuple(new.shape)}")
    if new.is_floating_point() and not old.is_floating_point():
        raise refusal(f"its tensor {name!r} has integers", "Use weights that are not quantised")


def _renumbered(old: Tensors, built: Tensors, shared: Collection[str]) -> dict[str, str]:
    """Return the new name of each old tensor, which is empty if its layer was removed.

    Layers keep their order. Of all matchings, the one with the most similar shapes is taken, and
    among equals the one that keeps most numbers.
    """
    names = {name: name for name in old}
    for prefix in sorted({each for name in built for each in _containers(name)}, key=len):
        present = {names[name]: each for name, each in old.items()}
        before = _layers(present, prefix)
        now = _layers({n: each for n, each in built.items() if n in shared or n in present}, prefix)
        numbers = _match(before, now) if before.keys() != now.keys() else None
        for name, current in names.items():
            number, _, rest = current.removeprefix(prefix).partition(".")
            if numbers and prefix in _containers(current):
                names[name] = (
                    f"{prefix}{numbers[int(number)]}.{rest}" if int(number) in numbers else ""
                )
    return names


def _containers(name: str) -> list[str]:
    parts = name.split(".")[:-1]
    return [".".join([*parts[:place], ""]) for place, each in enumerate(parts) if each.isdecimal()]


def _layers(tensors: Tensors, prefix: str) -> dict[int, Layer]:
    found: dict[int, Layer] = {}
    for name, each in tensors.items():
        if prefix in _containers(name):
            number, _, rest = name.removeprefix(prefix).partition(".")
            found.setdefault(int(number), {})[rest] = tuple(each.shape)
    return found


def _match(before: Mapping[int, Layer], now: Mapping[int, Layer]) -> dict[int, int] | None:
    count = min(len(before), len(now))
    if comb(max(len(before), len(now)), count) > MATCHINGS_MAX:
        return None
    distances = {(a, b): _distance(before[a], now[b]) for a in before for b in now}
    matchings = [
        list(zip(olds, news, strict=True))
        for olds in combinations(sorted(before), count)
        for news in combinations(sorted(now), count)
    ]

    def cost(pairs: list[tuple[int, int]]) -> tuple[float, int]:
        return round(sum(map(distances.__getitem__, pairs)), 6), sum(a != b for a, b in pairs)

    best = min(matchings, key=cost)
    return dict(best) if cost(best)[0] < inf else None


def _distance(one: Layer, other: Layer) -> float:
    common = one.keys() & other.keys()
    if not common or any(len(one[name]) != len(other[name]) for name in common):
        return inf
    pairs = (pair for name in common for pair in zip(one[name], other[name], strict=True))
    return len(one.keys() ^ other.keys()) + sum(abs(log((a + 1) / (b + 1))) for a, b in pairs)
