"""Whether a node still has something to learn, by its training loss and its data. Only the answer
leaves the node.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from hetertrain.core import algorithm
from hetertrain.core.messages import Need
from hetertrain.core.recipe import RECIPE, Stopping, former_constants


@dataclass(slots=True)
class Resumption:
    """What a node keeps in order to leave a plateau when its data turns over or drifts, or when
    a release decays.
    """

    examples: int = 0
    """How many the node held at the last change of its data."""
    growth: float = 0.0
    """How many a change usually adds."""
    arrived: float = 0.0
    """How many have arrived during the plateau."""
    level: float | None = None
    """The mean loss of the plateau's first block."""
    has_other_data: bool = False
    """The data has changed during the plateau."""
    block_updates: int = 0
    block_sum: float = 0.0
    decayed_at: int = 0
    """The newest decay that the node has acted on, as in ``Invitation``."""
    is_resumed: bool = False
    """Training has resumed, and has not produced an update since."""

    def count_arrivals(self, examples: int, rules: Stopping = RECIPE.stopping) -> None:
        """Estimate how many examples a change of the data has brought.

        A full disk deletes as many as arrive. Such a change counts with the usual growth.
        """
        added = examples - self.examples if self.examples else 0
        if added > 0:
            kept = rules.growth_smoothing
            self.growth = kept * (self.growth or added) + (1 - kept) * added
        self.examples = examples
        self.arrived += added if added > 0 else self.growth

    def clear(self) -> None:
        """Forget the last plateau."""
        self.arrived, self.level, self.block_updates, self.block_sum = 0.0, None, 0, 0.0
        self.has_other_data = self.is_resumed = False

    def has_drifted(self, loss: float, first: float, rules: Stopping = RECIPE.stopping) -> bool:
        """Count an update's loss on a plateau, and tell whether it completes a worse block."""
        self.block_updates, self.block_sum = self.block_updates + 1, self.block_sum + loss
        if self.block_updates < rules.block_updates:
            return False
        mean, self.block_updates, self.block_sum = self.block_sum / self.block_updates, 0, 0.0
        level = self.level = mean if self.level is None else self.level
        threshold = rules.rise * algorithm.loss_scale(level, first, rules)
        return self.has_other_data and mean - level > threshold


@dataclass
class Plateau:
    """One node's record for one job. Its fields are plain data, kept over restarts."""

    rules = RECIPE.stopping
    """Assign another recipe's to vary them. They are no field, so that they are not stored."""
    terms: str = ""
    """The run and the parameters that the losses are of."""
    examples: int = 0
    """The number of examples that the node held when it was last learning."""
    stamp: str = ""
    has_new_data: bool = False
    first: float | None = None
    best: float | None = None
    last_turn: float | None = None
    num_updates: int = 0
    num_steps: int = 0
    num_flat: int = 0
    window_updates: int = 0
    window_steps: int = 0
    window_sum: float = 0.0
    resumption: Resumption = field(default_factory=Resumption)

    @property
    def need(self) -> Need:
        """What the node tells its aggregator."""
        if self.num_flat < self.rules.patience_windows:
            return Need.LEARNING
        return Need.NEW_DATA if self.has_new_data else Need.SETTLED

    def on_terms(self, terms: str) -> None:
        """Start over after a rollback, or with other parameters."""
        if terms != self.terms:
            self.terms, self.first = terms, None
            self._restart()

    take_terms = on_terms  # Its name up to 0.3.0.

    def on_data(self, examples: int, stamp: str) -> None:
        """Note how many examples the node holds, and a text that changes with them."""
        if stamp != self.stamp:
            self.has_new_data, self.stamp = True, stamp
            self.resumption.count_arrivals(examples, self.rules)
        changed = max(abs(examples - self.examples), self.resumption.arrived)
        if changed >= self.rules.new_share * self.examples and self.need is not Need.LEARNING:
            self._resume()
        if self.need is Need.LEARNING:
            self.examples = examples

    take_data = on_data  # Its name up to 0.3.0.

    def on_decay(self, decayed_at: int) -> None:
        """Resume training once for each decay of the job's release; 0 stands for no decay."""
        if decayed_at and decayed_at != self.resumption.decayed_at:
            self.resumption.decayed_at = decayed_at
            self._resume()

    def on_loss(self, loss: float, steps: int, *, is_turn: bool) -> None:
        """Take the mean training loss over an update's steps."""
        first = self.first = abs(loss) if self.first is None else self.first
        before, self.last_turn = self.last_turn, loss if is_turn else None
        has_jumped = (
            self.need is Need.NEW_DATA
            and is_turn
            and before is not None
            and loss - before > self.rules.jump * algorithm.loss_scale(before, first, self.rules)
        )
        if self.need is Need.LEARNING:
            self.resumption.clear()
        else:
            self.resumption.has_other_data |= self.has_new_data
            if has_jumped or self.resumption.has_drifted(loss, first, self.rules):
                self._resume()
        self.has_new_data = False
        self.num_updates += 1
        self.num_steps += steps
        self.window_updates += 1
        self.window_steps += steps
        self.window_sum += loss * steps
        least = max(self.rules.window_updates, self.rules.window_share * self.num_updates)
        if self.window_updates < least or self.window_steps < min(
            self.rules.window_steps, self.examples
        ):
            return
        mean, best = self.window_sum / self.window_steps, self.best
        is_worn = self.num_steps > self.rules.worn_steps * self.examples
        if best is None or algorithm.has_improved(mean, best, first, is_worn, self.rules):
            self.best, self.num_flat = mean, 0
        else:
            self.num_flat += 1
        self._empty_window()

    take_loss = on_loss  # Its name up to 0.3.0.

    def _resume(self) -> None:
        self._restart()
        self.resumption.is_resumed = True

    def _restart(self) -> None:
        self.best, self.num_updates, self.num_steps, self.num_flat = None, 0, 0, 0
        self._empty_window()

    def _empty_window(self) -> None:
        self.window_updates, self.window_steps, self.window_sum = 0, 0, 0.0


__getattr__ = former_constants(
    __name__, RECIPE.stopping, GAIN_OF_FIRST=0.001, JUMP_OF_FIRST=0.1, RISE_OF_FIRST=0.01
)
