"""A node's two votes, which it derives from its training loss: whether it still learns, and whether
long turns pay. Only the votes leave the node, and ``pacing.turns`` counts them.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import asdict
from typing import Any

from hetertrain.core import algorithm
from hetertrain.core.messages import Need, Trained
from hetertrain.core.node.plateau import Plateau, Resumption
from hetertrain.core.recipe import Recipe


class Ballot:
    """One node's record for one job. ``noted`` is what ``to_plain`` returned, or empty."""

    def __init__(self, noted: Mapping[str, Any], recipe: Recipe) -> None:
        self._rules = recipe.schedule
        self.plateau = _read(noted)
        self.plateau.rules = recipe.stopping
        self._long = _read(noted.get("long", {}))
        """It sees only turns, and has shorter windows."""
        self._long.rules = algorithm.long_turn_stopping(recipe.stopping, recipe.schedule)
        self._num_fitted: int = noted.get("fitted", 0)
        """The latest long turns in a row whose first steps left little to learn."""
        self._first: float | None = noted.get("first")
        """The mean loss of the node's first update, without any extra steps."""
        self._loss_sum, self._loss_steps = 0.0, 0
        self._extra_sum, self._extra_steps = 0.0, 0
        """The part of these that is from a long turn's extra steps."""
        self._shares_moments = False

    @property
    def wants_short_turns(self) -> bool:
        """Whether short turns suffice for the node, or long ones no longer lower its loss."""
        do_suffice = self._num_fitted >= self.plateau.rules.patience_windows
        return do_suffice or self._long.need is not Need.LEARNING

    def on_data(self, examples: int, stamp: str) -> None:
        """Note how many examples the node holds, and a text that changes with them."""
        for plateau in (self.plateau, self._long):
            plateau.on_data(examples, stamp)

    def on_decay(self, decayed_at: int) -> None:
        """Resume training once for each decay of the job's release; 0 stands for no decay."""
        for plateau in (self.plateau, self._long):
            plateau.on_decay(decayed_at)

    def on_terms(self, terms: str) -> None:
        """Start over after a rollback, or with other parameters."""
        if terms != self.plateau.terms:
            self._num_fitted, self._first = 0, None
        for plateau in (self.plateau, self._long):
            plateau.on_terms(terms)

    def on_report(self, report: Trained, *, is_extra: bool) -> None:
        """Add a slice's loss to that of the next update."""
        self._shares_moments |= bool(report.moments)
        if report.loss is None:
            return
        self._loss_sum += report.loss * report.steps
        self._loss_steps += report.steps
        if is_extra:
            self._extra_sum += report.loss * report.steps
            self._extra_steps += report.steps

    def on_update(self, examples: int, *, rests: bool, is_short_turn: bool) -> bool:
        """Judge the loss of the update that was just made, and return whether it had one.

        Args:
            examples: how many the node holds.
            rests: the node rests after this update, as it does after a turn.
            is_short_turn: only these turns are searched for a jump of the loss. A long one has a
                lower loss, so a change of length would pass for a jump.
        """
        steps, extra = self._loss_steps, self._extra_steps
        if self.plateau.resumption.is_resumed:
            self._num_fitted = 0
        if steps > extra:
            short_loss = (self._loss_sum - self._extra_sum) / (steps - extra)
            self._first = short_loss if self._first is None else self._first
            if extra >= self._rules.turn_steps:
                losses = self._first, short_loss, self._extra_sum / extra
                has_fitted = algorithm.has_fitted_at_once(
                    *losses, self._rules, shares_moments=self._shares_moments
                )
                self._num_fitted = self._num_fitted + 1 if has_fitted else 0
        if steps:
            for plateau in (self.plateau, self._long) if rests else (self.plateau,):
                plateau.examples = plateau.examples or examples
                plateau.on_loss(self._loss_sum / steps, steps, is_turn=is_short_turn)
        self._loss_sum, self._loss_steps, self._extra_sum, self._extra_steps = 0.0, 0, 0.0, 0
        return steps > 0

    def to_plain(self) -> dict[str, Any]:
        """Return what is kept over a restart, as plain data."""
        own = {"long": _plain(self._long), "fitted": self._num_fitted, "first": self._first}
        return _plain(self.plateau) | own


def _plain(plateau: Plateau) -> dict[str, Any]:
    plain = asdict(plateau)
    # An older agent, which a vehicle may return to, refuses further keys in "plateau".
    return {"resumption": plain.pop("resumption"), "plateau": plain}


def _read(noted: Mapping[str, Any]) -> Plateau:
    return Plateau(**noted.get("plateau", {}), resumption=Resumption(**noted.get("resumption", {})))
