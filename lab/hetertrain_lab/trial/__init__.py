"""``hetertrain try``: does a task train, how near does a fleet get to pooled data, at what cost?

``run`` has the order of the work, and the other modules have one step each.
"""

from hetertrain.moved import forward

__all__ = ["TrialSettings", "deal_rows", "run_trial"]
__getattr__ = forward(__name__, "run")
