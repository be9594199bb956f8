"""A job's ``megabytes_per_month``: what a vehicle may have spent by each day of a month, in UTC.

Vehicles count their bytes, and whoever schedules them compares the count with the budget. Each
midnight releases a day's share to all at once, so cars that charge together resume together. A
turn's cost is known only afterwards, so it may overdraw the day's share; the reserve keeps the
last one within the month's budget.
"""

from dataclasses import dataclass, field
from functools import lru_cache
from math import ceil

import numpy as np

from hetertrain_core.base.errors import SettingsError
from hetertrain_core.learning.recipe import DAY, RECIPE, Recipe
from hetertrain_core.learning.tiers import LARGE_BYTES
from hetertrain_core.protocol.messages import GATEWAY_ROLE, NodeState

CANDIDATES, CANDIDATE_SHARE = 2, 0.25
"""An evaluation has two models. A large one is rebuilt, for which this share is reserved."""
EVALUATION_SHARE = 0.5
"""A vehicle joins no further round while evaluation has used this share of its allowance."""
PERIOD_MESSAGES = 3
"""In continuous training, a vehicle receives about two versions for each update."""
CONTROL_BYTES = 16_000
"""What is reserved for the heartbeats, announcements and signatures around a turn."""
MOVE_BYTES, MOVE_SHARE = 2_500, 0.1
"""What a change of cell costs, and the share of the budget that an idle vehicle spends on that."""
MOVE_PAUSE_SECONDS_MAX = 3600.0
"""A vehicle without a link hears of no rollback, so it never postpones a move for longer."""


@dataclass(frozen=True, slots=True)
class Budget:
    """The bytes of one vehicle and month, in both directions."""

    month_bytes: int
    reserve_bytes: int
    """What a turn can cost, with a whole model and an evaluation."""
    pays_continuous: bool
    """Whether a day's share pays for a shift of continuous training. Otherwise a depot takes turns
    too, which learn far more from each byte."""

    @classmethod
    def of(
        cls,
        megabytes: float,
        size: int,
        *,
        is_dense: bool = False,
        evaluates: bool = False,
        recipe: Recipe = RECIPE,
    ) -> Budget:
        """Return the budget for a model of ``size`` values.

        Raises:
            SettingsError: it is too low for the first model and one turn.
        """
        rules, model, total = recipe.compression, 4 * size, round(megabytes * 1e6)
        enough = max(rules.enough_bytes * size, rules.enough_bytes_min)
        update = model if is_dense else enough
        candidate = model if model <= LARGE_BYTES else CANDIDATE_SHARE * model
        reserve = ceil(model + update + evaluates * CANDIDATES * candidate) + CONTROL_BYTES
        if total < reserve + CONTROL_BYTES:
            raise SettingsError(
                f"megabytes_per_month = {megabytes:g} is too low for the first model and one "
                f"turn{', with an evaluation' * evaluates}: give at least "
                f"{ceil((reserve + CONTROL_BYTES) / 1e4) / 100:g}, or train fewer parameters"
            )
        shift = recipe.schedule.shift_updates * PERIOD_MESSAGES * update
        return cls(total, reserve, cls(total, reserve, False).allowed_bytes(1) >= shift)

    def allowed_bytes(self, days: int, month_days: int = 31) -> float:
        """Return up to which count a vehicle may begin to train, on this day of its count, from 1.
        One day's share is kept for the heartbeats of a vehicle that rests.
        """
        share = (self.month_bytes - self.reserve_bytes) * min(days, month_days) / (month_days + 1)
        return max(share, CONTROL_BYTES)

    @property
    def move_pause_seconds(self) -> float:
        """The time between two changes of cell by an idle vehicle that need not move."""
        month_moves = max(1.0, MOVE_SHARE * self.month_bytes / MOVE_BYTES)
        return min(31 * DAY / month_moves, MOVE_PAUSE_SECONDS_MAX)

    def has_spare(self, state: NodeState, wall_seconds: float | None) -> bool:
        """Tell whether a vehicle has half a day's share left, so a move cannot cost it a turn."""
        today = None if wall_seconds is None else int(wall_seconds // DAY)
        spent, allowed = _account(state, self, today)
        return spent + MOVE_BYTES + self.allowed_bytes(1) / 2 <= allowed


@dataclass(slots=True)
class Spending:
    """Which of a cell's online vehicles have spent their share of the budget."""

    budget: Budget | None = None
    num_held: int = 0
    """How many vehicles could train but for the budget, also behind gateways."""
    _held: dict[str, int] = field(default_factory=dict)
    _free_on: dict[str, int | None] = field(default_factory=dict)
    """The day on which a vehicle was last within its share, if it may still evaluate."""
    _only_training: set[str] = field(default_factory=set)
    """The vehicles whose evaluations have used their ``EVALUATION_SHARE``."""

    def judge(self, state: NodeState, able: int, wall_seconds: float | None) -> bool:
        """Take the heartbeat of ``able`` nodes; return whether the number held has changed."""
        node, held = state.node, 0
        self._only_training.discard(node)
        if self.budget is not None and state.role == GATEWAY_ROLE:
            held = min(state.over_budget, able)
        elif self.budget is not None:
            today = None if wall_seconds is None else int(wall_seconds // DAY)
            spent, allowed = _account(state, self.budget, today)
            most = min(allowed + self.budget.reserve_bytes, self.budget.allowed_bytes(31))
            if spent <= allowed:
                self._free_on[node] = today
            elif spent > most or self._free_on.get(node) != today:
                self._free_on.pop(node, None)
            # In a new month, ``spent`` is 0 before the vehicle has reset its counts.
            if min(state.spent_evaluating, spent) > EVALUATION_SHARE * allowed:
                self._only_training.add(node)
            held = able if spent > allowed and state.takes_turns else 0
        before = self._held.pop(node, 0)
        if held:
            self._held[node] = held
        self.num_held += held - before
        return held != before

    def forget(self, node: str) -> None:
        """Forget a node that is offline."""
        self.num_held -= self._held.pop(node, 0)
        self._free_on.pop(node, None)
        self._only_training.discard(node)

    def holds(self, node: str) -> bool:
        """Tell whether a vehicle must rest until another day."""
        return node in self._held

    def may_evaluate(self, node: str, has_begun: bool = False) -> bool:
        """Tell whether a vehicle may download a round's candidates. It may beside the turn that
        overdraws its share, and it finishes a round that it ``has_begun``.
        """
        has_share = has_begun or node not in self._only_training
        return self.budget is None or (node in self._free_on and has_share)


@lru_cache(maxsize=4)
def month_of(day: int) -> range:
    """Return the days of the month that has this one. All count from 1970."""
    month = np.array([day], "datetime64[D]").astype("datetime64[M]")
    bounds = month + np.array([0, 1], "timedelta64[M]")
    return range(*bounds.astype("datetime64[D]").astype(np.int64).tolist())


def _account(state: NodeState, budget: Budget, today: int | None) -> tuple[int, float]:
    """Return what a vehicle has spent this month, and may have by now. Until it has a budget,
    it tells only the traffic of all its jobs and releases together.
    """
    if today is None:
        return state.spent[1] if state.spent else state.month_bytes, budget.allowed_bytes(31)
    month = month_of(today)
    since, spent = state.spent or (month.start, state.month_bytes)
    if since < month.start:
        since, spent = today, 0
    return spent, budget.allowed_bytes(max(1, today - since + 1), len(month))
