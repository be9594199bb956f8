"""A node's side of a plateau: the fleet's verdict (``pacing.progress``), and whether the node has
reasons of its own to train, which are new data, new parameters and a decayed release.
"""

from dataclasses import dataclass

from hetertrain_core.learning.recipe import RECIPE
from hetertrain_core.protocol.messages import Need, News


@dataclass
class Plateau:
    """One node's record for one job. Its fields are plain data, kept over restarts."""

    rules = RECIPE.stopping
    """Assign another recipe's to vary them. They are no field, so that they are not stored."""
    terms: str = ""
    """The run and the parameters that the node trains with."""
    is_settled: bool = False
    """The last invitation said that the job has stopped improving."""
    examples: int = 0
    """How many the node held at its last update while the job improved; 0: there was none."""
    held: int = 0
    """How many it holds now."""
    stamp: str = ""
    has_new_data: bool = False
    """The data has changed since the last update."""
    arrived: float = 0.0
    """The examples that have arrived since ``examples`` were counted."""
    growth: float = 0.0
    """The mean of what the changes have added, of which there were ``num_additions``."""
    num_additions: int = 0
    decayed_at: int = 0
    """The newest decay that the node has acted on, as in ``Invitation``."""
    is_resumed: bool = False
    """Training has resumed, and has not produced an update since."""

    @property
    def news(self) -> News:
        """How much of the node's data the job has yet to learn."""
        changed = max(abs(self.held - self.examples), self.arrived)
        if changed >= self.rules.new_share * self.examples:
            return News.MUCH
        return News.SOME if self.has_new_data else News.NONE

    @property
    def need(self) -> Need:
        """What the node tells its aggregator."""
        if not self.is_settled or self.news is News.MUCH:
            return Need.LEARNING
        return Need.NEW_DATA if self.has_new_data else Need.SETTLED

    def on_verdict(self, *, is_settled: bool) -> None:
        """Take the fleet's verdict. Only new data is worth another learning rate schedule."""
        has_changed = self.has_new_data or self.arrived > 0 or self.held != self.examples
        self.is_resumed |= self.is_settled and not is_settled and has_changed
        self.is_settled = is_settled

    def on_terms(self, terms: str) -> None:
        """Start over after a rollback, or with other parameters."""
        if terms != self.terms:
            self.terms, self.examples = terms, 0

    def on_data(self, examples: int, stamp: str) -> None:
        """Note how many examples the node holds, and a text that changes with them.

        A full disk deletes as many as arrive. Such a change counts with the usual growth.
        """
        if stamp != self.stamp:
            added = examples - self.held if self.held else 0
            if added > 0:
                self.num_additions += 1
                self.growth += (added - self.growth) / self.num_additions
            self.arrived += added if added > 0 else max(self.growth, 1.0)
            self.has_new_data, self.stamp = True, stamp
        self.held = examples

    def on_degradation(self, decayed_at: int) -> None:
        """Resume training once for each decay of the job's release; 0 stands for no decay."""
        if decayed_at and decayed_at != self.decayed_at:
            self.decayed_at, self.examples, self.is_resumed = decayed_at, 0, True

    def on_update(self, examples: int) -> None:
        """Note an update that has a loss. A plateau's rare turns do not use up new data."""
        self.held, self.has_new_data, self.is_resumed = examples, False, False
        if not self.is_settled:
            self.examples, self.arrived = examples, 0.0
