"""What a node derives from its training loss: its evidence for ``pacing.progress``, and its vote
whether long turns pay. The loss leaves the node only as a multiple of the node's first.
"""

from collections.abc import Mapping
from dataclasses import asdict, fields
from math import isfinite
from typing import Any

from hetertrain_core.learning import algorithm
from hetertrain_core.learning.recipe import Recipe
from hetertrain_core.protocol.messages import LOSS_MAX, Trained
from hetertrain_vehicle.worker.plateau import Plateau


class Ballot:
    """One node's record for one job. ``noted`` is what ``to_plain`` returned, or empty."""

    def __init__(self, noted: Mapping[str, Any], recipe: Recipe) -> None:
        self._rules = recipe.schedule
        # Up to 0.6.0 the record had two parts, in which such an agent refuses further keys.
        kept = noted.get("data") or noted.get("resumption", {}) | noted.get("plateau", {})
        self.plateau = Plateau(**{f.name: kept[f.name] for f in fields(Plateau) if f.name in kept})
        self.plateau.rules = recipe.stopping
        self._num_fitted: int = noted.get("fitted", 0)
        """The latest long turns in a row whose first steps left little to learn."""
        self._first: float | None = noted.get("first")
        """The mean loss of the node's first update, without any extra steps."""
        self._loss_sum, self._loss_steps = 0.0, 0
        self._extra_sum, self._extra_steps = 0.0, 0
        """A long turn's extra steps are summed apart, so that turns of any length compare."""
        self._shares_moments = False

    @property
    def wants_short_turns(self) -> bool:
        """Whether short turns suffice for the node."""
        return self._num_fitted >= self.plateau.rules.patience_windows

    def on_terms(self, terms: str) -> None:
        """Start over after a rollback, or with other parameters."""
        if terms != self.plateau.terms:
            self._num_fitted, self._first = 0, None
        self.plateau.on_terms(terms)

    def on_report(self, report: Trained, *, is_extra: bool) -> None:
        """Add a slice's loss to that of the next update."""
        self._shares_moments |= bool(report.moments)
        if report.loss is None:
            return
        if is_extra:
            self._extra_sum += report.loss * report.steps
            self._extra_steps += report.steps
        else:
            self._loss_sum += report.loss * report.steps
            self._loss_steps += report.steps

    def on_update(self, examples: int) -> tuple[float, int] | None:
        """Return ``Update.progress`` for the update that was just made on this many examples."""
        steps, extra = self._loss_steps, self._extra_steps
        loss, extra_loss = self._loss_sum / max(steps, 1), self._extra_sum / max(extra, 1)
        self._loss_sum, self._loss_steps, self._extra_sum, self._extra_steps = 0.0, 0, 0.0, 0
        if not steps or not isfinite(loss):
            return None
        first = self._first = self._first or loss
        if self.plateau.is_resumed:
            self._num_fitted = 0
        if extra >= self._rules.turn_steps:
            has_fitted = algorithm.has_fitted_at_once(
                first, loss, extra_loss, self._rules, shares_moments=self._shares_moments
            )
            self._num_fitted = self._num_fitted + 1 if has_fitted else 0
        news = int(self.plateau.news)
        self.plateau.on_update(examples)
        share = min(max(loss / abs(first or 1.0), -LOSS_MAX), LOSS_MAX)
        return float(f"{share:.3g}"), news

    def to_plain(self) -> dict[str, Any]:
        """Return what is kept over a restart, as plain data."""
        return {"data": asdict(self.plateau), "fitted": self._num_fitted, "first": self._first}
