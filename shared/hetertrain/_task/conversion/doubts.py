"""Accounts for each axis that may follow the changed names, and that no probe has tied to them.

An axis is in doubt if its lengths fit the signals or the classes. The task's declarations can rule
it out. If it lies inside the model and affects an output, a comparison of both models decides.
Otherwise both models would agree even if it were wrong, so only the task's author can settle it.
"""

from collections.abc import Iterator, Mapping, Sequence

import torch
from torch import Tensor, nn

from hetertrain._task.conversion.axes import (
    ATTRIBUTES,
    OWN_CONVERSION,
    AxisMove,
    Declared,
    Kind,
    Moves,
    changed_axes,
    unsettled,
)
from hetertrain._task.conversion.comparing import TOLERANCE, gap
from hetertrain._task.conversion.matching import Match
from hetertrain._task.conversion.probe import ModelAxis, ModelProbe, Tensors
from hetertrain._task.conversion.report import refusal
from hetertrain._task.conversion.watching import Axis
from hetertrain_core.base.errors import TaskError

Reordering = dict[Axis, AxisMove]
COLOURS, IMAGE_AXES = 3, 4
_DENSE = (
    nn.Linear,
    nn.modules.conv._ConvNd,
    nn.modules.batchnorm._NormBase,
    nn.LayerNorm,
    nn.RNNBase,
    nn.MultiheadAttention,
)
"""Each call of these layers uses all of their entries."""


class Doubts:
    """The axes of an old model that may follow its signals or classes."""

    def __init__(self, probe: ModelProbe, match: Match, moves: Moves, declared: Declared) -> None:
        self._probe, self._match, self._moves, self._declared = probe, match, moves, declared
        self._changed = changed_axes(match.old, probe.built)
        fitting = {n: t for n, t in match.old.items() if t.shape == probe.built[n].shape}
        self._tensors = probe.built | {n: t.to(probe.built[n].dtype) for n, t in fitting.items()}
        """The new model, with trained values wherever they fit."""
        self._outputs: list[list[Tensor]] = []

    def settle(self) -> list[Reordering]:
        """Add the axes that the task builds in the new order to the moves.

        Returns:
            The ways to reorder the inner axes, one of which a comparison may prefer to none.

        Raises:
            TaskError: an axis may follow the names unseen, or none follows them.
        """
        moves, inner, hidden = self._moves, list[Reordering](), dict[Axis, Kind | None]()
        for kind, named in moves.named.items():
            found: Reordering = {}
            for axis, move in () if named.is_appended else list(self._suspects(kind)):
                site = self._site_of(axis)
                if site is not None and (site in moves.explained or self._has_colours(site)):
                    continue
                is_inner = site is None and len(named.sources) not in self._probe.lookups.get(
                    axis, ()
                )
                if is_inner and axis in self._changed and axis[0] in self._probe.seen:
                    continue  # It is placed as a wider layer, or refused as one.
                if is_inner and move and self._is_visible(axis, move):
                    found[axis] = move
                elif not (is_inner and move and self._is_built(axis, move)):
                    hidden[axis] = hidden.get(axis) or (kind if move else None)
            inner += [found] * bool(found)
            hidden |= dict.fromkeys(() if named.is_appended else self._unseen_lists(named))
        possible = (move.kind for each in inner for move in each.values())
        self._check_followed({*possible, *hidden.values()})
        if hidden:
            raise unsettled(self._match.old, hidden)
        return [*inner, inner[0] | inner[1], inner[1] | inner[0]] if len(inner) > 1 else inner

    def check_harmless(self, inner: Sequence[Reordering]) -> None:
        """Refuse inner axes that no comparison has settled, unless they are hidden units.

        Hidden units can be put into any order, if all of their tensors are.
        """
        self._check_followed(set())
        for each in inner:
            tensors = dict(self._tensors)
            for name, axis in each:
                tensors[name] = tensors[name].roll(1, axis)
            if self._differs(tensors):
                raise unsettled(self._match.old, {axis: move.kind for axis, move in each.items()})

    def _suspects(self, kind: Kind) -> Iterator[tuple[Axis, AxisMove | None]]:
        """Yield the axes whose lengths fit some names, each with its move if that is known."""
        probe, moves, named = self._probe, self._moves, self._moves.named[kind]
        count, added = len(named.sources), len(named.sources) - named.old_length
        widths = {each for (name, _), each in self._changed.items() if name in probe.seen}
        # A flat layer may have an entry for each value of a window.
        rows = {
            (probe.draws[0] if site.is_input else probe.outputs)[site.number][0].numel()
            for site, move in moves.sites.items()
            if move is named
        }
        for name, tensor in self._match.old.items():
            is_conv = isinstance(probe.layer_of(name), nn.modules.conv._ConvNd)
            for axis, old in enumerate(tensor.shape[: 2 if is_conv else None]):
                new, known = probe.built[name].shape[axis], moves.tensors.get((name, axis))
                if (name, axis) in self._declared or (known and not known.is_assumed):
                    continue
                move = moves.fitting(kind, (old, new))
                is_repeated = new - old == added * (new // count) and new >= count
                if added:  # It has the same number of entries for each name, and perhaps others.
                    fits = is_repeated and (name in probe.seen or (old, new) not in widths)
                else:
                    fits = old == new and new in rows
                is_lookup = count in probe.lookups.get((name, axis), ()) and new - old == added
                if move or fits or is_lookup:
                    yield (name, axis), move

    def _unseen_lists(self, named: AxisMove) -> Iterator[Axis]:
        """Yield an axis of each list that no output shows, and that has a layer for each name."""
        for prefix, layer in self._probe.layers.items():
            if isinstance(layer, nn.ModuleList | nn.ParameterList) and len(layer) == len(
                named.sources
            ):
                own = [
                    n for n, t in self._match.old.items() if n.startswith(f"{prefix}.") and t.dim()
                ]
                if self._probe.seen.isdisjoint(own):
                    yield from {(name, 0) for name in own[:1]} - self._declared.keys()

    def _site_of(self, axis: Axis) -> ModelAxis | None:
        """Return the axis of an input or an output that has the same entries as a tensor's."""
        probe, length = self._probe, self._probe.built[axis[0]].shape[axis[1]]
        sites = [*probe.sites(is_input=True), *probe.sites(is_input=False)]
        sites.sort(key=lambda each: each not in self._moves.explained)
        return next((s for s in sites if s.length == length and axis in probe.owners(s)), None)

    def _has_colours(self, site: ModelAxis) -> bool:
        is_image = site.is_input and self._probe.draws[0][site.number].dim() >= IMAGE_AXES
        return is_image and site.length == COLOURS

    def _is_visible(self, axis: Axis, move: AxisMove) -> bool:
        """Tell whether a comparison would notice that an axis is in the wrong order."""
        name, tensor = axis[0], self._tensors[axis[0]]
        if name in self._probe.seen and isinstance(self._probe.layer_of(name), _DENSE):
            return True
        is_used = name in self._probe.used and tensor.shape[axis[1]] == move.old_length
        return is_used and self._differs(self._tensors | {name: move.forward(tensor, axis[1])})

    def _differs(self, tensors: Tensors) -> bool:
        probe = self._probe
        self._outputs = self._outputs or [probe.run(self._tensors, each) for each in probe.draws]
        return any(
            gap(*pair) > TOLERANCE
            for draw, wanted in zip(probe.draws, self._outputs, strict=True)
            for pair in zip(wanted, probe.run(tensors, draw), strict=True)
        )

    def _is_built(self, axis: Axis, move: AxisMove) -> bool:
        """Tell whether a buffer's values settle its order, and record its move if it has one."""
        name, dimension = axis
        old, built = self._match.old[name], self._probe.built[name]
        if name in self._match.weights or old.shape != built.shape:
            return False
        moved, stayed, wanted = (
            each.index_select(dimension, move.kept).to(built.dtype)
            for each in (move.forward(old, dimension), old, built)
        )
        if torch.equal(moved, wanted) and not torch.equal(old.to(built.dtype), built):
            self._moves.tensors[axis] = move
        return torch.equal(moved, wanted) or torch.equal(stayed, wanted)

    def _check_followed(self, possible: set[Kind | None]) -> None:
        """Refuse a named change that would leave all tensors in their old order."""
        followed = {move.kind for move in self._moves.tensors.values()} | {*self._match.branches}
        for kind, move in self._moves.named.items():
            # A layer that reads only some signals grows as a wider one, if that is verified.
            if kind not in followed | possible and not (kind == "signals" and move.is_appended):
                problem = f"its {kind} differ, but no axis of a tensor clearly follows them"
                raise refusal(problem, OWN_CONVERSION)


def declared_axes(given: object, match: Match) -> Declared:
    """Check an ``OldModel``'s ``axes``, and return those of the tensors that both models have.

    Raises:
        TaskError: they name no tensor of the model, or not one kind for each of its axes.
    """
    if not isinstance(given, Mapping):
        raise TaskError("old.axes must be a dict, with the names of tensors as keys").data_free()
    found: dict[Axis, Kind | None] = {}
    for name, kinds in given.items():
        if name not in match.state:
            raise TaskError(f"old.axes names {name!r}, which is no tensor of the model").data_free()
        count = match.state[name].dim()
        is_listed = isinstance(kinds, tuple | list) and len(kinds) == count
        if not (is_listed and all(each in (*ATTRIBUTES, None) for each in kinds)):
            raise TaskError(
                f'old.axes[{name!r}] must be a tuple with "signals", "classes" or None for each of '
                f"the tensor's axes, of which it has {count}"
            ).data_free()
        found |= {(name, axis): kind for axis, kind in enumerate(kinds) if name in match.old}
    return found
