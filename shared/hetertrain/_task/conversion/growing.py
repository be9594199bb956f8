"""The steps of one conversion: place the old entries, fill the new ones, and compare the models."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

import torch
from torch import Tensor

from hetertrain._task.conversion import comparing, filling, widths
from hetertrain._task.conversion.axes import (
    OWN_CONVERSION,
    AxisMove,
    AxisSearch,
    Moves,
    changed_axes,
)
from hetertrain._task.conversion.matching import Match
from hetertrain._task.conversion.probe import STATISTICS, Axis, ModelProbe, Tensors
from hetertrain._task.conversion.report import HOOK, NAMES_SHOWN, Conversion, refusal
from hetertrain._task.interface import Task
from hetertrain._task.names import Names
from hetertrain._task.tensors import COMPILED, StateArrays
from hetertrain_core.base.text import first_of
from hetertrain_core.learning.batch_norm.layers import FIXED
from hetertrain_core.protocol.description import Fingerprint, differing, fingerprint


class Growth:
    """Converts the matched tensors of an old model."""

    def __init__(
        self, task: Task, probe: ModelProbe, match: Match, frozen: Mapping[str, Fingerprint]
    ) -> None:
        """``frozen`` has the fingerprints of the old model's tensors that its file may lack."""
        self._task, self._probe, self._match, self._frozen = task, probe, match, frozen
        self._weights = match.weights & match.old.keys()
        self._fresh = [name for name in match.new if name in match.weights]
        self._moves = Moves()
        self._comparable = [
            number
            for number in range(len(probe.outputs))
            if not self._fresh or probe.reach(probe.built, number).isdisjoint(self._fresh)
        ]
        """The outputs that no new layer affects."""

    def run(self, before: Names, now: Names) -> tuple[dict[str, Tensor], Conversion]:
        """Return the old and the new tensors in the new model's shapes, and what was filled.

        Raises:
            TaskError: the change is ambiguous, or the new entries could never be learnt.
        """
        probe, match = self._probe, self._match
        search = AxisSearch(probe, match.old, before, now)
        # A SignalTask, which lies in a higher layer, has windows of shape (batch, time, signals).
        self._moves = search.run(has_signals_last=hasattr(type(self._task), "signal_input"))
        self._moves = moves = self._with_widths() if match.is_resized else self._with_alike()
        own = {axis: move for axis, move in moves.tensors.items() if axis[0] in match.old}
        tensors = self._placed(moves)
        self._centre_inputs(tensors)
        trained = {axis: move for axis, move in own.items() if axis[0] in self._weights}
        silent = filling.refresh(probe, tensors, trained, moves.class_counts)
        self._check_learns(silent | {a: move for a, move in trained.items() if move.peers})
        filling.fill_classes(probe.built, tensors, trained)
        if self._fresh and (layers := filling.silence(probe, tensors, self._fresh, self._weights)):
            moves.notes.append(
                f"the new {first_of(layers, NAMES_SHOWN)} begin at 0, without effect"
            )
        is_verified, outputs = self._compare(tensors)
        if not is_verified and any(not a[1] and m.kind == "units" for a, m in silent.items()):
            filling.add_noise(probe.built, tensors, silent)
        names = [name for name in match.old if any(name == each for each, _ in own)]
        self._release_statistics(tensors, [*names, *match.new])
        found = Conversion(
            filled={name: (match.old[name].shape, tensors[name].shape) for name in names},
            notes=tuple(moves.notes),
            is_grown=any(-1 in move.sources for move in own.values()),
            is_verified=is_verified,
            outputs=outputs,
        )
        return {name: tensors[name] for name in (*match.old, *match.new)}, found

    def _placed(self, moves: Moves) -> dict[str, Tensor]:
        return filling.place(self._probe.built, self._match.old, moves.tensors, self._weights)

    def _with_widths(self) -> Moves:
        """Add the moves of the axes that have changed, and follow neither signals nor classes."""
        probe, old, moves = self._probe, self._match.old, self._moves
        changed = changed_axes(old, probe.built)
        if not (changed := {a: each for a, each in changed.items() if a not in moves.tensors}):
            return moves
        proposals = widths.proposals(probe.model, changed)
        every = [replace(moves, tensors=moves.tensors | each) for each in proposals]
        if verified := next(filter(self._agrees, every), None):
            return verified
        widths.check_plain(probe.model, changed, is_probed=moves.is_probed)
        return every[0]

    def _with_alike(self) -> Moves:
        """If the outputs change with a new order, also reorder the axes of the same lengths."""
        moves = self._moves
        by_length = {move.old_length: move for move in moves.tensors.values()}
        alike = {
            (name, axis): by_length[length]
            for name, each in self._match.old.items()
            for axis, length in enumerate(each.shape)
            if length in by_length
        }
        if alike.keys() <= moves.tensors.keys():
            return moves
        for each in (moves, replace(moves, tensors=alike | moves.tensors)):
            if self._agrees(each):
                return each
        name, _ = min(alike.keys() - moves.tensors.keys())
        problem = f"the outputs change with the new order, which tensor {name!r} may follow"
        raise refusal(problem, OWN_CONVERSION)

    def _agrees(self, moves: Moves) -> bool:
        probe, old = self._probe, self._match.unmoved or self._match.old
        numbers = range(len(probe.outputs))
        found = comparing.difference(probe, old, self._placed(moves), moves, numbers)
        return found is not None and found <= comparing.TOLERANCE

    def _centre_inputs(self, tensors: Tensors) -> None:
        """Also probe around each vector of the signals, one of which may hold their means.

        Far from these, a model's units may be saturated, so that all weights seem to do the same.
        """
        for site in (each for each in self._moves.sites if each.is_input):
            for (name, _), move in self._moves.tensors.items():
                if move.kind == "signals" and tensors[name].numel() == site.length:
                    self._probe.add_draws(site, tensors[name])

    def _check_learns(self, muted: Mapping[Axis, AxisMove]) -> None:
        """Refuse new signals, classes or units that only frozen weights could bring into effect."""
        named = self._probe.model.named_parameters()
        trained = {name.replace(COMPILED, "") for name, each in named if each.requires_grad}
        for kind in {move.kind for move in muted.values()}:
            names = [name for (name, _), move in muted.items() if move.kind == kind]
            if trained.isdisjoint(names):
                problem = f"tensor {names[0]!r} is frozen, so the new {kind} would never be learnt"
                raise refusal(problem, f"Train that tensor, or fill it in {HOOK}")

    def _compare(self, tensors: Tensors) -> tuple[bool, str]:
        """Tell whether the old outputs are verified to be the same, and say so in words."""
        probe, match, moves = self._probe, self._match, self._moves
        if match.dropped:
            return False, "not compared, because the old model had further tensors"
        if not self._comparable:
            return False, "not compared, because the model has new layers"
        if names := self._other_frozen(tensors):
            return False, f"not the same, because the task builds another {', '.join(names)}"
        old = match.unmoved or match.old
        found = comparing.difference(probe, old, tensors, moves, self._comparable)
        if found is None:
            return False, "not compared, because the task's code cannot run with the old shapes"
        if found <= comparing.TOLERANCE:
            text = "verified: old inputs give the old outputs"
            if any(move.kind == "signals" and move.removed for move in moves.tensors.values()):
                text += ", apart from the effect of the removed signals"
            first = (tensors, probe.draws[0])
            if any(
                map(
                    comparing.gap,
                    probe.run(*first),
                    probe.run(*first, moves.class_counts),
                    strict=False,
                )
            ):
                text += ", before the softmax"
            if any(note.startswith("assumed") for note in moves.notes):
                text += ", if the assumptions above hold"
            return True, text
        if moves.tensors and not match.is_resized:
            return False, "not compared, because the task's code itself depends on the order"
        return False, (
            f"not the same: on random inputs they differ by up to {100 * found:,.2f} % of the "
            "largest, as they do where a model normalises or averages across the new entries, or "
            "where its code picks a signal by its position"
        )

    def _other_frozen(self, tensors: Tensors) -> tuple[str, ...]:
        """Name tensors that the task builds itself, with other old entries than the old task."""
        old = comparing.old_tensors(self._probe, self._match.old, tensors, self._moves)
        unknown = {name for (name, _), move in self._moves.tensors.items() if move.removed}
        arrays = StateArrays(old)
        names = sorted(self._frozen.keys() & old.keys() - unknown)
        return differing({name: fingerprint(arrays[name]) for name in names}, self._frozen)

    def _release_statistics(self, tensors: dict[str, Tensor], changed: list[str]) -> None:
        """Let BatchNorm measure its new channels, even if the old job has fixed its statistics."""
        if any(name.endswith(STATISTICS) for name in changed):
            for name, each in tensors.items():
                if name.endswith("num_batches_tracked") and (each == FIXED).all():
                    tensors[name] = torch.zeros_like(each)
