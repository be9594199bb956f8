"""The learning method, in the order of an update's life. Each function is one decision.

The numbers are in ``recipe``. The state machines keep the state, and call these functions::

    1. who trains               pacing.turns, pacing.progress, node.turn, node.ballot, node.plateau
    2. when a node sends        pacing.period, node.worker, node.unmerged
    3. how an update counts     aggregation.update, aggregation.statistics
    4. how the server steps     aggregator, aggregation.fleet_step, aggregation.momentum

A *fleet* is whoever took part lately. It is *together* while most of it can train at once, and
then trains continuously. Otherwise it is *apart*, and each node takes *turns* of one update. An
update's *lag* is the number of versions made since the one that it started from.

Journals are replayed with parts 3 and 4, so a change there needs a new name for the recipe.
"""

from collections.abc import Iterable, Sequence
from itertools import pairwise
from math import hypot, inf, sqrt
from statistics import fmean

from hetertrain_core.learning.recipe import (
    Compression,
    Recipe,
    Schedule,
    Sending,
    Stopping,
    Weighing,
)

FACTOR_GRID = 1 << 20
"""Results of ``pow`` are rounded to this grid, because their last bit differs between machines."""


# 1. Who trains


def are_together(able: int, fleet: int) -> bool:
    """Tell whether ``able`` nodes may train continuously. Too few would overwrite what the rest of
    the ``fleet`` has learnt.
    """
    return 2 * able > fleet


def long_turn_steps(
    examples: int, least: int, most: int, rules: Schedule, losses: Sequence[float] = ()
) -> int:
    """Return the steps of a long turn, as far as the ``losses`` of its steps so far show them.

    A turn ends once the node memorises its data: its ``examples`` repeat, and its loss has fallen
    far. Neither is enough alone. A loss also falls while new examples teach much, and a few frames
    with a label for each pixel teach for many passes.

    The bounds are ``rules.turn_steps`` and ``rules.turn_steps_max``, unless the job sets
    ``pace_steps``.
    """
    steps = int(examples / rules.turn_step_examples)
    return max(least, min(max(steps, learning_steps(losses, rules)), most))


def learning_steps(losses: Sequence[float], rules: Schedule) -> int:
    """Return up to which step the ``losses`` of a turn so far let it go on; 0: they do not.

    They are judged after each half of a short turn, and up to half of the longest turn.
    """
    stride = max(rules.turn_steps // 2, 2)
    judged = len(losses) // stride * stride
    if judged < 2 * stride or has_fallen(losses[:judged], rules):
        return 0
    return min(judged + stride, rules.turn_steps_max // 2)


def has_fallen(losses: Sequence[float], rules: Schedule) -> bool:
    """Tell whether the later half of a turn's ``losses``, at least four, is far below the first.

    The fall is a share of the first losses' size. That size says nothing if the loss is noisy, near
    zero or mostly a constant, so the noise from step to step bounds the fall on both sides.
    """
    half = len(losses) // 2
    first, later = fmean(losses[: min(half, max(rules.turn_steps, 2))]), losses[half:]
    noise = hypot(*(b - a for a, b in pairwise(later))) / sqrt(2 * (len(later) - 1))
    fall = min(max(rules.turn_fall_share * abs(first), noise), rules.turn_fall_noises * noise)
    return first - fmean(later) >= fall


def lacks_steps(fleet: int, is_slow: bool, rules: Schedule) -> bool:
    """Tell whether the loss may lengthen a fleet's turns. More steps do not help a job that
    improves slowly. Nor do they in a fleet so large that its turns overlap: longer turns overlap
    more, and so share a larger divisor (``turn_share``).
    """
    return not is_slow and fleet <= rules.cohort_nodes * rules.turn_nodes


def is_turn_over(steps: int, seconds: float, invited_steps: int, rules: Schedule) -> bool:
    """Tell whether a node has finished a turn that was to have ``invited_steps``."""
    return steps >= invited_steps or seconds >= rules.turn_seconds_max


def sent_share(steps: int, norm: float, short_norm: float, rules: Schedule) -> float:
    """Return the share of a long turn's progress, of this ``norm``, that a node sends. All of it
    would pull the model to the node's own data, so it gets the norm that it had after a short
    turn's steps. Progress that keeps its direction is no noise, and may exceed that norm by the
    root of the lengths' ratio. The node scales its update, so no weight rests on claimed ``steps``.
    """
    if not 0 <= short_norm < norm < inf:
        return 1.0
    least = sqrt(rules.turn_steps / max(min(steps, rules.turn_steps_max), rules.turn_steps))
    return max(round(short_norm / norm * FACTOR_GRID) / FACTOR_GRID, least)


def has_fitted_at_once(
    first: float,
    short_loss: float,
    extra_loss: float,
    rules: Schedule,
    *,
    shares_moments: bool = False,
) -> bool:
    """Tell whether a long turn's first steps left little to learn, by their mean loss, that of the
    extra steps, and the node's ``first`` loss. A low loss in the extra steps alone may come from
    memorising. A node votes for short turns after ``Stopping.patience_windows`` such turns.
    """
    share = rules.turn_fitted_share_adam if shares_moments else rules.turn_fitted_share
    return short_loss < rules.turn_fitted_share * first and 0 <= extra_loss < share * short_loss


def turn_interval(fleet: int, rules: Schedule) -> float:
    """Return the seconds until a node is due again while the job improves. They grow only in a
    fleet so large that half of it is not admitted by then. A small fleet's can be fewer.
    """
    rate = turns_per_second(0.0, False, rules)
    return max(rules.turn_interval_seconds, fair_interval(fleet, rate))


def cut_off_pause(offline_seconds: float, rules: Schedule) -> float:
    """Return the seconds until the next round, in a cell that is mostly online but has been without
    its cloud for ``offline_seconds``.

    The time between rounds doubles, because nobody judges the cell's progress. All nodes take their
    turns in the same round, so that the model does not lean towards the last one.
    """
    at = rules.outage_seconds
    while at <= offline_seconds:
        at = min(2 * at, at + rules.turn_interval_seconds)
    return at - offline_seconds


def chain_span(cell: int, fleet: int, turn_span: int) -> int:
    """Return the span of the momentum in a chain of a ``cell`` of so many nodes. It shrinks with
    the cell's share: the cloud averages the cells' noise, and a day has few turns in each.
    """
    return round(max(turn_span * cell / max(fleet, 1), sqrt(turn_span)))


def turns_per_second(pause: float, is_together: bool, rules: Schedule) -> float:
    """Return how many turns a fleet of more than ``rules.turn_nodes`` may begin in a second.
    ``pause`` is the ``plateau_pause``, or 0 while the job improves.
    """
    most = rules.cohort_nodes / rules.turn_seconds_max
    if not pause:
        return most
    seconds = pause if is_together else max(pause, rules.turn_interval_seconds)
    return min(rules.turn_nodes / seconds, most)


def fair_interval(fleet: int, rate: float) -> float:
    """Return the seconds in which half of a fleet has a turn, at this ``rate`` a second. A node
    waits that long, so one that is always on gets at most twice its share.
    """
    return fleet / (2 * rate)


def window_updates(fleet: int, is_together: bool, rules: Stopping) -> float:
    """Return the fewest updates in a window over which a job's progress is judged. Turns build on
    each other, so a larger fleet needs fewer of each node, down to one.
    """
    if is_together:
        return rules.window_updates * fleet
    return max(rules.window_updates * sqrt(fleet), fleet)


def has_had_share(own: float, others: Iterable[float], even: float) -> bool:
    """Tell whether a node's further updates say no more about the fleet's progress.

    It may have twice an ``even`` share of them, or keep up with any of the ``others``. A few nodes
    that are always on therefore count in full while the rest is parked, but one alone does not.
    """
    return own > 2 * even and all(own > each for each in others)


def has_improved(level: float, best: float, is_worn: bool, rules: Stopping) -> bool:
    """Tell whether a window's loss passes the plateau's threshold. Both ``level`` and ``best`` are
    shares of the job's first loss.
    """
    threshold = rules.gain * max(best, rules.least_loss)
    return best - level > (rules.worn_factor if is_worn else 1) * threshold


def has_risen(level: float, best: float, updates: int, rules: Stopping) -> bool:
    """Tell whether the median ``level`` of this many updates ends a plateau. Few updates are noisy,
    so their loss must rise further, but at most double.
    """
    share = min(rules.rise * rules.window_updates / updates, 1.0)
    return level - best > share * max(best, rules.least_loss)


def is_plateau(learning: int, able: int) -> bool:
    """Tell whether too few of the ``able`` nodes still learn. All then take ever rarer turns."""
    return 2 * learning < able


def plateau_pause(age: float, has_new_data: bool, rules: Schedule) -> float:
    """Return the seconds between a node's turns, on a plateau that is ``age`` seconds old."""
    most = rules.pause_seconds_max
    if has_new_data:
        most = min(most, rules.pause_share * (age - rules.watchful_seconds))
    pause = rules.pause_seconds_min + rules.pause_share * age
    return min(pause, max(rules.turn_interval_seconds, most))


# 2. When a node sends, if it trains continuously


def wanted_period(step_seconds: float, size: int, pace_steps: int | None, rules: Sending) -> float:
    """Return the seconds between a node's updates, for the median node's step time and a model of
    ``size`` values. A slow link lengthens it (``SyncPolicy.period_seconds``).
    """
    steps = rules.period_steps * min(max(size / rules.large_values, 1.0), rules.large_factor_max)
    if pace_steps:
        return min(pace_steps, steps) * step_seconds
    return max(steps * step_seconds, size / rules.values_per_second)


def step_gain(period_steps: float, recipe: Recipe) -> float:
    """Return the factor on a node's steps with the fleet's second moment, if it makes this many
    steps in a period. A slow node's updates would otherwise count in proportion to its speed.
    """
    rules, lacking = recipe.second_moment, recipe.sending.period_steps / max(period_steps, 1.0)
    return rules.step_gain * min(sqrt(max(lacking, 1.0)), rules.slow_gain_max)


def fills_link(airtime: float, period: float, rules: Compression) -> bool:
    """Tell whether a node sends at its ``period`` without waiting for the version with its last
    update. Sending an update and receiving a version take its link ``airtime`` seconds together.
    If it waited that long, it would miss the other nodes' next server step.
    """
    return airtime > rules.budget_share * period


# 3. How an update counts: weight = min(examples, cap) * clip * relative discount


def examples_cap(median_examples: float, rules: Weighing) -> int:
    """Return the most examples that one node counts for."""
    return max(1, round(rules.examples_cap_medians * median_examples))


def norm_limit(median_norm: float, rules: Weighing) -> float:
    """Return the largest L2 norm that an update counts with; infinite until there is a median."""
    return rules.norm_limit_medians * median_norm if median_norm > 0 else inf


def clip(norm: float, median_norm: float, rules: Weighing) -> float:
    """Return the factor that scales an update of this ``norm`` down to the limit."""
    limit = norm_limit(median_norm, rules)
    return 1.0 if norm <= limit else limit / norm


def trained_median_max(ceiling: float, before: float, agreement: float, turn_span: int) -> float:
    """Return the most that a trained model's median norm may be, if it was ``before``.

    ``agreement`` is the cosine between the median node's step and the velocity of earlier ones. It
    is high while the model has far to go, and the median may then rise above the ``ceiling``. It
    falls back no faster than the velocity, whose overshoot the nodes must be able to correct.
    """
    drift = max(agreement, 0.0)
    return max(ceiling, before * (1 - 1 / turn_span + 2 * drift * drift))


def staleness_discount(lag: int, exponent: float) -> float:
    """Return (1 + lag)^-exponent, as in FedAsync. The default scheme's exponent is
    ``Weighing.lag_exponent``, and those of the baselines are in ``policy.WEIGHT_PRESETS``.
    """
    factor: float = (1.0 + lag) ** -exponent
    return max(round(factor * FACTOR_GRID), 1) / FACTOR_GRID


def relative_discount(discount: float, mean_discount: float, rules: Weighing) -> float:
    """Return the discount that is applied: an update of the fleet's usual lag counts in full."""
    return min(discount / mean_discount, rules.discount_max)


def late_turn_share(discount: float, age: float) -> float:
    """Return the share of a turn that counts, because the versions since its base have made the
    rest of its correction. A turn of up to twice the fleet's usual lag counts in full.

    Args:
        discount: its ``relative_discount``. With the default exponent, the fourth power of that is
            the usual lag over its own, each plus one.
        age: the share of the job's versions that its base has. The older the model was, the more of
            a turn is its node's own direction, which no other node has repeated.
    """
    square = discount * discount
    return min(max(2 * square * square, age * age * age), 1.0)


# 4. How the server steps: model += server_rate * sum(weight * delta) / divisor


def divisor(own: float, concurrent: float, fleet: float, fleet_share: float) -> float:
    """Return the divisor, in examples, of a fleet that is together. Momentum follows this step.

    ``own`` counts the examples of this step's nodes, and ``concurrent`` adds those of the nodes
    that trained at the same time: they all correct the same error. Nor does the model follow a
    small part of the ``fleet`` all the way. A ``fleet_share`` of 0 gives the plain weighted mean.
    """
    return max(fleet_share * fleet, concurrent) if fleet_share else own


def turn_share(crowd: int, fleet: int, fleet_share: float, rules: Schedule) -> float:
    """Return a turn's divisor as a share of the ``fleet``'s examples. Turns build on each other, so
    only the ``crowd`` that trains at once counts. A small fleet has few turns and needs each in
    full. In a large one, half of a turn counts at once, and momentum adds the rest.
    """
    nodes = max(1.0, min(fleet / rules.turn_nodes, 2), fleet_share * crowd)
    return min(nodes / max(1, fleet), fleet_share)
