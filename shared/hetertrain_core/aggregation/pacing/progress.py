"""Whether a job still improves. The cloud decides that for the whole fleet.

The fleet's updates are counted in *windows*, and the job has *settled* after a few windows without
a gain. Held-out results decide where a window has them, and otherwise the training loss does.

A node reports its loss in a unit of its own, so it is compared only with itself. The median of
these changes moves the fleet's *level*, which is its loss as a share of that at the job's start.
Neither a latecomer nor a faulty minority can therefore keep a job going, or end it. A node that
sends far more updates than any other counts only with its share of them.
"""

from collections import Counter, deque
from collections.abc import Container, Iterable, Mapping
from dataclasses import dataclass, field
from statistics import median
from typing import Any, NamedTuple

from hetertrain_core.aggregation.pacing.roster import quorum_of
from hetertrain_core.learning import algorithm
from hetertrain_core.learning.recipe import RECIPE, Recipe
from hetertrain_core.protocol.messages import News

CHANGE_MAX = 100.0
"""A loss counts as changed by at most this factor, because it may be zero or change its sign."""


class ProgressEvidence(NamedTuple):
    """What a merged update says about the job's progress. The fields are those of ``Update``."""

    node: str
    steps: int
    examples: int
    loss: float
    news: int


class _Sign(NamedTuple):
    """What an update says about a settled job."""

    node: str
    level: float
    news: int


@dataclass(slots=True)
class JobProgress:
    """One job's record. All public fields except ``recipe`` survive a restart."""

    terms: str = ""
    """The run and the parameters that the record is of."""
    level: float = 1.0
    best: float | None = None
    """The level at the loss's last gain; None: training began or resumed in this window."""
    num_flat: int = 0
    """The windows in a row without a gain."""
    age: float = 0.0
    """The updates since training began or resumed, in windows of the least length."""
    opened_at: float = 0.0
    """The age at which the open window began. A better held-out result restarts the window."""
    sums: dict[str, tuple[float, int, float]] = field(default_factory=dict)
    """By node, the open window's sum of losses, its updates, and its steps for each example."""
    known: dict[str, tuple[float, float]] = field(default_factory=dict)
    """By node, the mean loss of its last window, and the fleet's level then."""
    wear: float = 0.0
    """The median node's steps for each example, since training began or resumed."""
    gain: float = 0.0
    """The share by which the best held-out error has fallen since the last gain."""
    trusts_results: bool = False
    """Held-out results have shown a gain. A metric that never moves, such as the accuracy on a rare
    class at first, says nothing."""
    resting_level: float | None = 0.0
    """The level of the first turns after continuous training, whose losses were lower. None: they
    are still to come."""
    is_slow: bool = False
    """The last window has lowered the loss by little. The fleet no longer lacks steps, so longer
    turns would only pull the model towards each node's data. A held-out gain does not change that,
    because new data brings such gains too."""
    recipe: Recipe = RECIPE
    _has_results: bool = False
    """The open window has had held-out results, none of them a gain."""
    _shares: dict[str, float] = field(default_factory=dict)
    """By node, the age that it has added to the open window."""
    _recent: deque[_Sign] = field(default_factory=deque)
    """The latest updates since the job has settled."""
    _renewed: int = 0
    """It reaches the fleet's size when half of the fleet reports much new data in a row."""

    @property
    def is_settled(self) -> bool:
        """Whether the job has stopped improving."""
        return self.num_flat >= self.recipe.stopping.patience_windows

    @property
    def window(self) -> tuple[float, int]:
        """A value that changes with each new window, and with each verdict."""
        return self.opened_at, self.num_flat

    def on_result(self, gain: float) -> None:
        """Take the share by which a new model's held-out error is below the best one's."""
        self._has_results = True
        self.gain += max(gain, 0.0)
        if self.gain > self.recipe.stopping.gain:
            self.gain, self.num_flat, self.opened_at = 0.0, 0, self.age
            self.trusts_results, self._has_results, self._shares = True, False, {}

    def on_update(self, update: ProgressEvidence, fleet: int, *, is_together: bool) -> None:
        """Take an update of one of ``fleet`` nodes."""
        rules = self.recipe.stopping
        if not self.is_settled:
            self._recent, self._renewed = deque(), 0
            self.resting_level = None if is_together else 0.0
        elif self._has_woken(update, fleet):
            self.best, self.num_flat, self.sums, self._has_results = None, 0, {}, False
            self.age = self.opened_at = self.wear = 0.0
            self._shares = {}
        total, count, wear = self.sums.get(update.node, (0.0, 0, 0.0))
        wear += update.steps / max(update.examples, 1)
        self.sums[update.node] = total + update.loss, count + 1, wear
        length, quorum = max(1.0, rules.window_share * self.opened_at), quorum_of(fleet)
        share = self._shares.pop(update.node, 0.0)
        if not algorithm.has_had_share(share, self._shares.values(), length / fleet):
            weight = min(update.steps / self.recipe.schedule.turn_steps, 1.0)
            added = weight / algorithm.window_updates(fleet, is_together, rules)
            self.age, share = self.age + added, share + added
        self._shares[update.node] = share
        if self.age - self.opened_at >= length and len(self.sums) >= quorum:
            self._close_window(quorum)

    def _has_woken(self, update: ProgressEvidence, fleet: int) -> bool:
        """Tell whether most of the latest updates are from renewed data, or from harder data."""
        rules, recent = self.recipe.stopping, self._recent
        counts = Counter(each.node for each in recent)
        own = counts.pop(update.node, 0)
        if algorithm.has_had_share(own, counts.values(), rules.window_updates / fleet):
            return False
        recent.append(_Sign(update.node, self._level_of(update.node, update.loss), update.news))
        if len(recent) > rules.window_updates:
            recent.popleft()
        if self.resting_level is None and len(recent) == rules.window_updates:
            self.resting_level = median(each.level for each in recent)
        usual = max(self.best or 0.0, self.resting_level or 0.0)
        has_news = _is_confirmed((each for each in recent if each.news), fleet)
        # A small fleet notices a jump within one pass, and a slow drift within several.
        for count in {min(fleet, rules.window_updates), rules.window_updates}:
            last = list(recent)[-count:]
            counted = 1 if self.resting_level is None else count
            risen = [e for e in last if algorithm.has_risen(e.level, usual, counted, rules)]
            if has_news and len(last) == count < 2 * len(risen) and _is_confirmed(risen, fleet):
                return True
        # Newcomers are first in line for a plateau's few turns, but must not wake a large fleet.
        self._renewed = max(0, self._renewed + (2 if update.news == News.MUCH else -1))
        renewed = (each for each in recent if each.news == News.MUCH)
        return self._renewed >= fleet and _is_confirmed(renewed, fleet)

    def _level_of(self, node: str, loss: float) -> float:
        """Return the fleet's level if it had changed as this node's loss has."""
        before, level = self.known.get(node, (loss, self.level))
        factor = 1 + (loss - before) / (abs(before) or abs(loss) or 1.0)
        return level * min(max(factor, 1 / CHANGE_MAX), CHANGE_MAX)

    def _close_window(self, quorum: int) -> None:
        rules, before = self.recipe.stopping, self.level
        means = {node: total / count for node, (total, count, _) in self.sums.items()}
        if not self.known:  # Each node's unit is its first loss.
            self.level = min(max(median(map(abs, means.values())), 1 / CHANGE_MAX), 1.0)
        levels = [self._level_of(n, mean) for n, mean in means.items() if n in self.known]
        # In a fleet that has just grown, fewer nodes than a quorum have an earlier loss.
        if is_compared := len(levels) >= min(quorum, len(self.known)) > 0:
            self.level = median(levels)
            # A quick gain is one that would count even on worn data.
            self.is_slow = not algorithm.has_improved(self.level, before, is_worn=True, rules=rules)
        self.known |= {node: (mean, self.level) for node, mean in means.items()}
        self.wear += median(wear for *_, wear in self.sums.values())
        is_worn, best = self.wear > rules.worn_steps, self.best
        has_fallen = best is None or algorithm.has_improved(self.level, best, is_worn, rules)
        if has_fallen:
            self.best = self.level
        if self._has_results and self.trusts_results:
            self.num_flat += 1
        elif is_compared:
            self.num_flat = 0 if has_fallen else self.num_flat + 1
        self.opened_at, self.sums, self._shares, self._has_results = self.age, {}, {}, False

    def keep(self, nodes: Container[str]) -> None:
        """Forget all other nodes."""
        self.known = {node: each for node, each in self.known.items() if node in nodes}

    def to_plain(self) -> dict[str, Any]:
        """Return what is kept over a restart, as plain data."""
        return {name: getattr(self, name) for name in _KEPT}

    @classmethod
    def from_plain(cls, plain: Mapping[str, Any], terms: str, recipe: Recipe) -> JobProgress:
        """Continue the record that ``to_plain`` returned, unless it is of other ``terms``."""
        kept = plain.keys() & _KEPT if plain.get("terms") == terms else ()
        given: dict[str, Any] = {"terms": terms, "recipe": recipe}
        return cls(**{name: plain[name] for name in kept} | given)


def _is_confirmed(signs: Iterable[_Sign], fleet: int) -> bool:
    """Tell whether signs come from two nodes, or from one that is half of the fleet."""
    return len({each.node for each in signs}) >= min(2, quorum_of(fleet))


_KEPT = [name for name in JobProgress.__annotations__ if name[0] != "_" and name != "recipe"]
