"""Decides whether a learning rate has collapsed early, and words the warning about it."""

from collections.abc import Iterable
from statistics import median_low

from hetertrain_core.base.text import many
from hetertrain_core.evaluation.influence import speak_for

COLLAPSED_SHARE = 0.0099
"""A rate below this share of its peak has collapsed. The usual two drops to a tenth stay above."""


def collapsed_after(steps: int, collapsed_steps: int) -> int:
    """Return after how many of its ``steps`` a rate collapsed, or 0 if it has not done so early.

    ``collapsed_steps`` counts the latest steps in a row with a collapsed rate. The collapse is
    early once they are the majority, so a decay towards the end of a run does not count.
    """
    return steps - collapsed_steps if 2 * collapsed_steps > steps else 0


def collapse_warnings(by_vehicle: Iterable[int]) -> list[str]:
    """Return the warning, if any, for a fleet with these results of ``collapsed_after``."""
    reported = list(by_vehicle)
    steps = [each for each in reported if each]
    if not speak_for(len(steps), len(reported)):
        return []
    which = " on the median one" if len(steps) > 1 else ""
    return [
        f"the learning rate has collapsed on {many(len(steps), 'vehicle')}: after "
        f"{many(median_low(steps), 'step')} it was below 1 % of its peak{which}, and most steps "
        "came later. If the schedule was written for epochs, step it once in each epoch. Otherwise "
        "lengthen it, or give it a minimum rate"
    ]
