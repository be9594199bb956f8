"""The rule of a release for which nobody has written one. Pure.

The signed rule allows two fifths more error than ``current``. That holds where different drives
are compared, whose weather differs, and in a vehicle that decides alone. Pairs cancel the weather,
so the cloud holds the fleet's pairs to a tenth more. The error of a score is its distance from 1.
"""

from collections.abc import Mapping
from dataclasses import replace

from hetertrain_core.evaluation.names import Direction, direction_of
from hetertrain_core.releases.release import DISAGREEMENT, WatchRule

ALLOWANCE, PAIRED_ALLOWANCE = 0.4, 0.1
"""By how much the error may rise, as a share of the previous model's."""
TIME = "3h"
"""About ten trips. With fewer, three cars without pairs too often keep twice the error."""
REPORTS_MIN, REPORTS = 3, 20
"""How many reports a vehicle needs for a verdict: if reports are rare, and otherwise."""
_DIGITS = 5


def default_rule(metric: str, direction: Direction, error_share: float = 1.0) -> str:
    """Write the rule. For a score, ``error_share`` is its error as a share of its value."""
    if direction == "min":
        return f"{metric} <= {1 + ALLOWANCE:g} * current for {TIME}"
    allowance = max(ALLOWANCE * min(error_share, 1.0), 10**-_DIGITS)
    return f"{metric} >= {round(1 - allowance, _DIGITS):g} * current for {TIME}"


def is_default_rule(watch: str, reports: int, declared: Mapping[str, str] | None = None) -> bool:
    """Tell whether ``default_rule`` can have written a rule, in the direction that is ``declared``
    for its metric, or else in one that fits the metric's name.
    """
    rule = WatchRule.parse(watch)
    direction: Direction = "min" if rule.worse > 0 else "max"
    return (
        watch == default_rule(rule.metric, direction, (1 - rule.factor) / ALLOWANCE)
        and (declared or {}).get(rule.metric, direction_of(rule.metric)) in (None, direction)
        and rule.metric != DISAGREEMENT
        and REPORTS_MIN <= reports <= REPORTS
    )


def for_pairs(rule: WatchRule) -> WatchRule:
    """Return what a default rule asks of the fleet's errors on the same inputs."""
    return replace(rule, factor=1 + (rule.factor - 1) * PAIRED_ALLOWANCE / ALLOWANCE)
