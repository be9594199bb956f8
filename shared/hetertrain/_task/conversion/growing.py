"""The steps of one conversion: place the old entries, fill the new ones, and compare the models."""

from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import replace

import torch
from torch import Tensor

from hetertrain._task.conversion import comparing, filling, widths
from hetertrain._task.conversion.axes import (
    AxisMove,
    AxisSearch,
    Declared,
    Moves,
    changed_axes,
)
from hetertrain._task.conversion.doubts import Doubts
from hetertrain._task.conversion.matching import Match
from hetertrain._task.conversion.probe import STATISTICS, ModelProbe, Tensors
from hetertrain._task.conversion.report import HOOK, NAMES_SHOWN, Conversion, refusal
from hetertrain._task.conversion.watching import Axis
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
        pairs = (pair for view in probe.views for pair in view.stand_ins.items())
        averages = {copy for name, copy in pairs if name in match.weights}  # They may be buffers.
        self._weights = (match.weights | averages) & match.old.keys()
        self._fresh = [name for name in match.new if name in match.weights]
        self._moves = Moves()
        self._comparable = [
            number
            for number in range(len(probe.outputs))
            if not self._fresh or probe.reach(probe.built, number).isdisjoint(self._fresh)
        ]
        """The outputs that no new layer affects."""
        self._in_eval = [number for number, (view, _) in enumerate(probe.places) if not view]

    def run(
        self, before: Names, now: Names, declared: Declared
    ) -> tuple[dict[str, Tensor], Conversion]:
        """Return the old and the new tensors in the new model's shapes, and what was filled.

        Raises:
            TaskError: the change is ambiguous, or the new entries could never be learnt.
        """
        probe, match = self._probe, self._match
        search = AxisSearch(probe, match.old, (before, now), declared)
        # A SignalTask, which lies in a higher layer, has windows of shape (batch, time, signals).
        self._moves = search.run(has_signals_last=hasattr(type(self._task), "signal_input"))
        self._moves = moves = self._completed(Doubts(probe, match, self._moves, declared))
        own = {axis: move for axis, move in moves.tensors.items() if axis[0] in match.old}
        tensors = self._placed(moves)
        self._centre_inputs(tensors)
        trained = {axis: move for axis, move in own.items() if axis[0] in self._weights}
        silent = filling.refresh(probe, tensors, trained, self._old_outputs(tensors))
        self._check_learns(silent | {a: move for a, move in trained.items() if move.peers})
        filling.fill_classes(probe.built, tensors, trained)
        self._silence(tensors)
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

    def _completed(self, doubts: Doubts) -> Moves:
        """Add the moves that only a comparison can choose: those of wider layers, and those of the
        inner axes that have the length of the reordered names.
        """
        probe, moves, inner = self._probe, self._moves, doubts.settle()
        changed = changed_axes(self._match.old, probe.built)
        changed = {axis: each for axis, each in changed.items() if axis not in moves.tensors}
        if not (changed or inner):
            return moves
        every = [
            replace(moves, tensors=moves.tensors | each | reordered)
            for reordered in ({}, *inner)
            for each in widths.proposals(probe.model, changed)
        ]
        checks = {len(probe.places): probe.seen, len(self._in_eval): probe.seen_in_eval}
        for count, seen in checks.items():
            if found := next((each for each in every if self._agrees(each, range(count))), None):
                widths.check_plain(probe.model, changed, seen=seen)
                if count == len(probe.places) or not inner:
                    return found
        doubts.check_harmless(inner)
        widths.check_plain(probe.model, changed, is_probed=moves.is_probed)
        return every[0]

    def _agrees(self, moves: Moves, numbers: Collection[int]) -> bool:
        probe, old = self._probe, self._match.unmoved or self._match.old
        found = comparing.difference(probe, old, self._placed(moves), moves, numbers)
        return found is not None and found <= comparing.TOLERANCE

    def _old_outputs(self, converted: Tensors) -> Callable[[Tensors], Iterator[Tensor]]:
        """Return a function that gives the outputs for some tensors, without the new entries that
        a wider layer adds to them.
        """
        probe, moves, shapes = (
            self._probe,
            self._moves,
            [each.shape for each in self._probe.outputs],
        )
        if any(move.kind == "units" for move in moves.tensors.values()):
            old = comparing.old_tensors(probe, self._match.old, converted, moves)
            if found := comparing.run_old(probe, old, moves):
                shapes = [each.shape for each in found[0]]
        return lambda tensors: (
            each[tuple(map(slice, shape[: each.dim()]))]
            for outputs in comparing.run_new(probe, tensors, moves)
            for each, shape in zip(outputs, shapes, strict=False)
        )

    def _silence(self, tensors: dict[str, Tensor]) -> None:
        """Let new side branches begin without effect, in the network and in each of its copies."""
        probe, layers = self._probe, list[str]()
        for number, (_, place) in enumerate(probe.places if self._fresh else ()):
            if not place:
                layers += filling.silence(probe, tensors, self._fresh, self._weights, number)
        if listed := first_of(list(dict.fromkeys(layers)), NAMES_SHOWN):
            self._moves.notes.append(f"the new {listed} begin at 0, without effect")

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
            return self._verdict(tensors)
        if len(probe.views) > 1 and not self._fresh and self._agrees(moves, self._in_eval):
            return False, "the same in eval mode, but not in training mode"
        if moves.named and not match.is_resized:
            return False, "not compared, because the task's code itself depends on the order"
        return False, (
            f"not the same: on random inputs they differ by up to {100 * found:,.2f} % of the "
            "largest, as they do where a model normalises or averages across the new entries, or "
            "where its code picks a signal by its position"
        )

    def _verdict(self, tensors: Tensors) -> tuple[bool, str]:
        """Say what the equal outputs of both models have verified."""
        probe, moves = self._probe, self._moves
        if listed := first_of(self._unseen(), NAMES_SHOWN):
            return False, f"the same, but not verified, because no output shows {listed}"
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

    def _unseen(self) -> list[str]:
        """Name the trained tensors that the change may concern, and that no output shows."""
        moves, old = self._moves, self._match.old
        is_reordered = any(not move.is_appended for move in moves.named.values())
        concerned = old.keys() if is_reordered else {name for name, _ in moves.tensors}
        unseen = (self._weights & concerned) - self._probe.seen
        return [name for name in old if name in unseen and old[name].numel() > 1]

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
