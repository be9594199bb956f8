"""Finds the old place of each entry on the axes that follow a model's signals and classes."""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Literal

import torch
from torch import Tensor

from hetertrain._task.conversion.probe import ModelAxis, ModelProbe, Owners, Tensors
from hetertrain._task.conversion.report import HOOK, refusal
from hetertrain._task.conversion.watching import Axis
from hetertrain._task.names import Names, moved, positions
from hetertrain_core.base.errors import TaskError
from hetertrain_core.base.text import first_of

Kind = Literal["signals", "classes", "units"]
ATTRIBUTES: dict[Kind, str] = {"signals": "input_signals", "classes": "output_classes"}
NAMES_SHOWN = 6
LINE_CHARACTERS_MAX = 170
"""Only 500 characters of an error reach the operator."""
OWN_CONVERSION = f"Convert it in {HOOK}, and set the old model's names there to the new ones"
Declared = Mapping[Axis, Kind | None]
"""What the task's ``convert_weights`` says that some axes follow."""


@dataclass(frozen=True, slots=True)
class AxisMove:
    """How one axis changes."""

    kind: Kind
    sources: tuple[int, ...]
    """The old position of each entry; -1 for a new one."""
    old_length: int
    peers: Mapping[int, Sequence[int]] = field(default_factory=dict, compare=False)
    """For each entry of a new class, the entries that do the same for the old classes."""
    is_assumed: bool = field(default=False, compare=False)
    """Whether the new entries are taken to be the last only because no names place them."""

    @property
    def index(self) -> Tensor:
        """``sources`` as a tensor."""
        return torch.tensor(self.sources)

    @property
    def kept(self) -> Tensor:
        """The new positions that have an old one."""
        return (self.index >= 0).nonzero()[:, 0]

    @property
    def removed(self) -> list[int]:
        """The old positions that have no new one."""
        return sorted(set(range(self.old_length)) - set(self.sources))

    @property
    def is_appended(self) -> bool:
        """Whether all old entries keep their places."""
        return self.sources[: self.old_length] == tuple(range(self.old_length))

    def forward(self, old: Tensor, axis: int) -> Tensor:
        """Put old entries in their new places, with zeros for the new ones."""
        moved = old.index_select(axis, self.index.clamp(0))
        return moved.index_fill(axis, (self.index < 0).nonzero()[:, 0], 0)

    def back(self, new: Tensor, axis: int) -> Tensor:
        """Put entries in their old places. A removed entry repeats the first."""
        places = {source: place for place, source in enumerate(self.sources)}
        return new.index_select(
            axis, torch.tensor([places.get(i, 0) for i in range(self.old_length)])
        )


@dataclass(slots=True)
class Moves:
    """How the axes of a model's tensors, inputs and outputs change."""

    tensors: dict[Axis, AxisMove] = field(default_factory=dict)
    sites: dict[ModelAxis, AxisMove] = field(default_factory=dict)
    notes: list[str] = field(default_factory=list)
    is_probed: bool = True
    """False: the axes of the named signals or classes are known only by their lengths."""
    named: dict[Kind, AxisMove] = field(default_factory=dict)
    """The changes of the declared signals and classes themselves."""
    explained: set[ModelAxis] = field(default_factory=set)
    """The axes of the input and the output whose meaning the task declares."""

    def fitting(self, kind: Kind, lengths: tuple[int, int]) -> AxisMove | None:
        """Return how an axis of an old and a new length would follow the signals or the classes."""
        if (named := self.named.get(kind)) is None:
            return None
        plain = _spread(named, torch.arange(len(named.sources)))
        known = (
            each for each in self.tensors.values() if each.kind == kind and not each.is_assumed
        )
        return next((m for m in (plain, *known) if (m.old_length, len(m.sources)) == lengths), None)

    @property
    def class_counts(self) -> set[int]:
        """The new lengths of the outputs' axes that change."""
        return {site.length for site in self.sites if not site.is_input}


def appended(kind: Kind, old_length: int, length: int) -> AxisMove:
    """Return the move that keeps all entries, and adds new ones at the end."""
    return AxisMove(kind, (*range(old_length), *[-1] * (length - old_length)), old_length)


def changed_axes(old: Tensors, built: Tensors) -> dict[Axis, tuple[int, int]]:
    """Return the old and the new length of each axis in which two sets of tensors differ."""
    return {
        (name, axis): lengths
        for name in old.keys() & built.keys()
        for axis, lengths in enumerate(zip(old[name].shape, built[name].shape, strict=True))
        if lengths[0] != lengths[1]
    }


class AxisSearch:
    """The search for the axes of signals and classes in one pair of models."""

    def __init__(
        self, probe: ModelProbe, old: Tensors, names: tuple[Names, Names], declared: Declared
    ) -> None:
        """``names`` are those of the old and of the new model."""
        before, now = names
        if now.classes == now.signals and not before.classes:  # An autoencoder names its outputs.
            before = replace(before, classes=before.signals)
        self._probe, self._old, self._before, self._now = probe, old, before, now
        self._changed, self._declared = changed_axes(old, probe.built), declared
        self._moves = Moves()

    def run(self, *, has_signals_last: bool) -> Moves:
        """Search. ``has_signals_last``: the signals are known to be the input's last axis.

        Raises:
            TaskError: the change is ambiguous, or the declared names do not fit the tensors.
        """
        probe, moves = self._probe, self._moves
        inputs, every = (probe.sites(is_input=each) for each in (True, False))
        outputs = [site for site in every if probe.places[site.number][0] == 0]
        self._follow("signals", inputs[-1:] if has_signals_last else inputs)
        self._follow("classes", outputs)
        if (signals := moves.named.get("signals")) and not self._now.classes:
            self._follow_echo(signals, outputs)
        for site in every:
            if (number := probe.counterparts.get(site.number, site.number)) != site.number:
                self._follow_counterpart(site, replace(site, number=number))
        if moves.named:
            self._follow_lengths()
            for site in (*inputs, *every):
                self._follow_owners(site)
        assumed = {
            (m.old_length, len(m.sources)): m for m in moves.tensors.values() if m.is_assumed
        }
        for axis in self._changed.keys() - moves.tensors.keys():
            if move := assumed.get(self._changed[axis]):
                moves.tensors[axis] = move
        return moves

    def _follow(self, kind: Kind, sites: Sequence[ModelAxis]) -> None:
        """Record the axes that follow the signals or the classes, and their named change."""
        before, now = getattr(self._before, kind), getattr(self._now, kind)
        exact = [site for site in sites if site.length == len(now)]
        if exact and (len({site.number for site in exact}) == 1 or not exact[0].number):
            every = self._probe.sites(is_input=exact[0].is_input)
            self._moves.explained |= {site for site in every if site.number == exact[0].number}
        if not (before and now):
            if self._changed.keys() - self._moves.tensors.keys():
                self._follow_unnamed(kind, [s for s in sites if not now or s.length >= len(now)])
            return
        if before == now:
            return
        places = positions(before)
        move = AxisMove(kind, tuple(places.get(name, -1) for name in now), len(before))
        self._moves.named[kind] = move
        self._moves.notes.append(_describe(kind, before, now))
        found = {site: axes for site in exact if (axes := self._fitting(site, move))}
        if len(before) == len(now) and len({frozenset(each) for each in found.values()}) > 1:
            found = self._chosen(kind, found)
        for site in found or exact[:1]:
            self._add(found.get(site, {}), site, move)
        if not found and kind == "classes" and len(before) != len(now):
            self._follow_last(move, [site for site in sites if site.length > len(now)])
        self._moves.is_probed &= any(each.kind == kind for each in self._moves.tensors.values())

    def _chosen(
        self, kind: Kind, found: Mapping[ModelAxis, dict[Axis, AxisMove]]
    ) -> dict[ModelAxis, dict[Axis, AxisMove]]:
        """Choose among axes of the same length. The classes are those of the first output."""
        first = {site: axes for site, axes in found.items() if not (site.is_input or site.number)}
        named = {s: a for s, a in found.items() if kind in map(self._declared.get, a)}
        if len({frozenset(each) for each in first.values()}) == 1:
            return first
        if not named:
            raise unsettled(self._old, {min(axes): kind for axes in found.values()})
        return named

    def _follow_counterpart(self, site: ModelAxis, original: ModelAxis) -> None:
        """Let an output of training mode, or of a copy, change as that of eval mode does."""
        if original in self._moves.explained:
            self._moves.explained.add(site)
        if move := self._moves.sites.get(original):
            others = site.length - len(self._now.classes or move.sources)
            self._add(self._fitting(site, move, others), site, move)

    def _follow_lengths(self) -> None:
        """Move the axes that the task has declared, and those whose lengths change with the names.

        No probe reaches a loss's class weights, or a decoder whose error is the output.
        """
        moves = self._moves
        for name, axis in sorted({*self._changed, *self._declared}):
            lengths = self._old[name].shape[axis], self._probe.built[name].shape[axis]
            kind, known = self._declared.get((name, axis)), moves.tensors.get((name, axis))
            if kind in moves.named and (known is None or known.is_assumed):
                if (move := moves.fitting(kind, lengths)) is None:
                    problem = f"axis {axis} of tensor {name!r} has other entries than the {kind}"
                    raise refusal(problem, f"Convert it in {HOOK}, and give it None in old.axes")
                moves.tensors[name, axis] = move
            elif known is None and (name, axis) not in self._declared:
                fitting = {m for each in moves.named if (m := moves.fitting(each, lengths))}
                if len({move.sources for move in fitting}) > 1:
                    raise unsettled(self._old, {(name, axis): "classes"})
                if fitting:
                    moves.tensors[name, axis] = min(fitting, key=lambda move: move.kind)

    def _follow_owners(self, site: ModelAxis) -> None:
        """Let a further input or output follow the names, if one of its tensors does."""
        moves = self._moves
        named = {a: m for a, m in moves.tensors.items() if len(m.sources) == site.length}
        is_known = site in moves.explained or (
            site in moves.sites and not moves.sites[site].is_assumed
        )
        if is_known or not named:
            return
        for axis, owners in self._probe.owners(site).items():
            move = named.get(axis)
            if move and not move.is_assumed and owners.equal(torch.arange(site.length)):
                assumed = {a for a, each in moves.tensors.items() if each.is_assumed}
                fitting = self._fitting(site, move)
                moves.tensors |= {
                    a: fitting[a] for a in fitting.keys() - (moves.tensors.keys() - assumed)
                }
                moves.sites[site] = move
                return

    def _follow_last(self, move: AxisMove, sites: Iterable[ModelAxis]) -> None:
        """Follow classes that come after other values on their axis, as behind a detector's box."""
        for site in sites:
            others = site.length - len(move.sources)
            sources = (*range(others), *(each + others * (each >= 0) for each in move.sources))
            longer = AxisMove("classes", sources, move.old_length + others)
            if axes := self._fitting(site, longer, others):
                self._add(axes, site, longer)
                self._moves.notes.append(f"assumed that the classes follow {others} other outputs")

    def _follow_unnamed(self, kind: Kind, sites: Iterable[ModelAxis]) -> None:
        """Without names on both sides, only new entries at the end can be placed."""
        for site in sites:
            owners = self._probe.owners(site)
            axis = min(owners.keys() & self._changed.keys(), default=None)
            if axis is None or any(map(self._declared.get, owners)):
                continue
            old_length, length = self._changed[axis]
            added, rest = divmod(length - old_length, int((owners[axis] == 0).sum()))
            if not rest and added < 0:
                raise refusal(f"it has more {kind}, and nothing says which to drop", _name(kind))
            move = replace(appended(kind, site.length - added, site.length), is_assumed=True)
            names = getattr(self._now, kind)
            others = site.length - len(names) if names else 0
            if (
                not rest
                and others < move.old_length
                and (axes := self._fitting(site, move, others))
            ):
                self._check_last(kind, axes)
                self._add(axes, site, move)
                listed = first_of(names[-added:], NAMES_SHOWN) or f"{added} of {site.length}"
                self._moves.notes.append(
                    f"assumed that the new {kind} are the last ({listed}), because "
                    f"{'the old model' if names else 'the task'} has no {ATTRIBUTES[kind]}"
                )

    def _check_last(self, kind: Kind, axes: Mapping[Axis, AxisMove]) -> None:
        """Refuse if the task builds old constants, such as the signals' means, in other places."""
        for (name, axis), move in axes.items():
            old, built = self._old.get(name), self._probe.built[name]
            if old is None or old.numel() != move.old_length or built.numel() != len(move.sources):
                continue
            if torch.isin(old, built).all() and (old != move.back(built, axis)).any():
                problem = f"the new {kind} are not the last, as the values of tensor {name!r} show"
                raise refusal(problem, _name(kind))

    def _follow_echo(self, signals: AxisMove, outputs: Iterable[ModelAxis]) -> None:
        """Let an output that has the input's shape follow the signals, as an autoencoder's does."""
        if signals.is_appended:
            return
        move = AxisMove("classes", signals.sources, signals.old_length)
        places = {
            (self._probe.draws[0][s.number].shape, s.axis) for s in self._moves.sites if s.is_input
        }
        for site in outputs:
            axes = self._fitting(site, move) if site.length == len(move.sources) else {}
            if axes and self._declared.keys().isdisjoint(axes):
                shape = self._probe.outputs[site.number].shape
                # A row of unchanged length may as well have classes or targets.
                is_row = len(shape) == 2 and site.length == move.old_length
                if is_row or (shape, site.axis) not in places:
                    problem = "an output has one entry for each signal, and may follow them"
                    if site.number:
                        continue  # The search for doubts gives the line that settles it.
                    raise refusal(problem, f"Declare output_classes, or convert it in {HOOK}")
                self._moves.tensors |= axes
                self._moves.sites[site] = move
                self._moves.notes[1:] = [
                    "assumed that the output follows the signals, because it has their shape"
                ]

    def _fitting(self, site: ModelAxis, move: AxisMove, others: int = 0) -> dict[Axis, AxisMove]:
        """Return the moves of the axes that follow a site, unless the old shapes contradict one."""
        owners: Owners = self._probe.owners(site)
        moves = {axis: _spread(move, each, others) for axis, each in owners.items()}
        for (name, axis), each in moves.items():
            if not each.sources or (
                name in self._old and self._old[name].shape[axis] != each.old_length
            ):
                return {}
        return moves

    def _add(
        self,
        axes: Mapping[Axis, AxisMove],
        site: ModelAxis | None = None,
        move: AxisMove | None = None,
    ) -> None:
        for axis, each in axes.items():
            if self._moves.tensors.setdefault(axis, each).sources != each.sources:
                problem = f"the new entries of tensor {axis[0]!r} could belong to several axes"
                unnamed = [kind for kind in ATTRIBUTES if not getattr(self._before, kind)]
                raise refusal(problem, _name(unnamed[0]) if unnamed else OWN_CONVERSION)
        if site and move:
            self._moves.sites[site] = move


def unsettled(old: Tensors, doubts: Mapping[Axis, Kind | None]) -> TaskError:
    """Return the refusal for axes that may follow the names, with the line that says they do."""
    entries = []
    for name in dict.fromkeys(name for name, _ in sorted(doubts)):
        entries.append(f"{name!r}: {tuple(doubts.get((name, i)) for i in range(old[name].dim()))}")
        if len(entries) > 1 and len(", ".join(entries)) > LINE_CHARACTERS_MAX:
            del entries[-1]
            break
    line = f"old.axes |= {{{', '.join(entries)}}}"
    remedy = f"Add this line to {HOOK}, with None for each axis that does not follow them: {line}"
    if unplaced := [name for (name, _), kind in sorted(doubts.items()) if kind is None]:
        remedy = (
            f"If {unplaced[0]!r} does, put its entries into their new places in {HOOK}. Then add "
            f"this line, with None for each axis that needs no move: {line}"
        )
    problem = "some tensors may follow the changed names, and running the model cannot show it"
    return refusal(problem, remedy)


def _spread(move: AxisMove, owners: Tensor, others: int = 0) -> AxisMove:
    """Apply a site's move to an axis on which its positions repeat, each alone or in a run.

    The first ``others`` positions are no classes. ``sources`` is empty for any other pattern.
    """
    labels, length = owners.tolist(), len(move.sources)
    run = labels.index(1) - labels.index(0) if length > 1 else 1
    block = [position for position in range(length) for _ in range(run)]
    sources: list[int] = []
    peers, old_length = {}, 0
    while (start := len(sources)) < len(labels):
        if labels[start] < 0:
            sources.append(old_length)
            old_length += 1
            continue
        if not block or labels[start : start + len(block)] != block:
            return AxisMove(move.kind, (), 0)
        kept = [start + p * run for p in range(others, length) if move.sources[p] >= 0]
        for offset, position in enumerate(block):
            source = move.sources[position]
            sources.append(-1 if source < 0 else old_length + source * run + offset % run)
            if source < 0 and kept and move.kind == "classes":
                peers[start + offset] = [each + offset % run for each in kept]
        old_length += move.old_length * run
    return AxisMove(move.kind, tuple(sources), old_length, peers, move.is_assumed)


def _describe(kind: Kind, before: Sequence[str], now: Sequence[str]) -> str:
    old, new = set(before), set(now)
    changes = {
        "new": [name for name in now if name not in old],
        "removed": [name for name in before if name not in new],
        "moved": moved(before, now),
    }
    parts = (f"{what} {first_of(names, NAMES_SHOWN)}" for what, names in changes.items() if names)
    return f"{kind} matched by name: {'; '.join(parts)}"


def _name(kind: Kind) -> str:
    attribute = ATTRIBUTES[kind]
    return f"Declare {attribute} in the task, and set old.{attribute} in {HOOK} if it has none"
