"""The one test over time: when growing evidence passes or fails a limit. Pure.

Vehicles and the cloud look at the same ``Difference`` again and again, so an early look must be
clearer than a late one. The boundaries are checked by simulation (``bench month``), and are not
proven to be anytime-valid.
"""

EARLY_RADII = 1.3
"""Before the planned time, a miss must exceed this many radii."""
PATIENCE = 3.0
"""An unclear result is watched for this many times the planned time."""


def decide(
    excess: float, radius: float, progress: float, *, lead: float = 0.0, chance: float = 0.0
) -> bool | None:
    """Return True if a value meets its limit, False if it misses it, and None to wait.

    Args:
        excess: by how much the value is worse than its limit; negative if it is better.
        radius: the greatest excess that noise can explain.
        progress: the time so far, as a multiple of the planned time. Nothing passes before 1.
        lead: by how much the value must be better than its limit to pass before ``PATIENCE``.
        chance: the greatest excess that passes from then on.
    """
    if progress < 1:
        return False if excess > EARLY_RADII * radius else None
    if excess > radius or progress >= PATIENCE:
        return excess <= min(radius, chance)
    return True if excess <= -lead else None
