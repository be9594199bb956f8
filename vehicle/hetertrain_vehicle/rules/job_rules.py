"""Which of a job's rules a pinned vehicle follows. Its heartbeat shows whether they hold, so a
cloud that may choose any rule can read any signal by bisection.
"""

from __future__ import annotations

from collections.abc import Sequence
from fnmatch import fnmatchcase

from hetertrain_core.protocol.rules.eligibility import Rule


def forbidden_signal(rule: Rule, allowed: Sequence[str]) -> str:
    """Return the first signal that a job's rule may not use as it does; empty: there is none.

    ``allowed``: the owner's patterns of signals that jobs may use beyond ordinary conditions.
    """
    for condition in rule.conditions:
        name = condition.signal
        is_allowed = any(fnmatchcase(name, pattern) for pattern in allowed)
        if not (is_allowed or condition.is_ordinary):
            return name
    return ""
