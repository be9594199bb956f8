"""Translates the sentences of agents up to 0.6.0, which send neither reason codes nor comparisons.

Newer agents still write the same phrases, because older gateways drop the codes. ``reworded`` gives
these and the heartbeat's other fixed sentences the manual's words where people read them.
"""

from __future__ import annotations

import re
from math import sqrt

from hetertrain.ota.release import (
    CHECKED,
    DECLINED,
    DEFERRED,
    DISAGREEMENT,
    FAILED,
    LACKS_SIGNAL,
    RECALLED,
    SILENT,
    UNCHECKED,
    WatchRule,
)
from hetertrain.ota.shadow import Paired, Reference
from hetertrain.ota.standing import NO_CODE, ReasonCode

_PHRASES = (
    (ReasonCode.FAILED, str.startswith, FAILED),
    (ReasonCode.SILENT, str.startswith, SILENT),
    (ReasonCode.DECLINED, str.startswith, DECLINED),
    (ReasonCode.LACKS_SIGNAL, str.startswith, LACKS_SIGNAL),
    (ReasonCode.RECALLED, str.endswith, RECALLED),
    (ReasonCode.UNCHECKED, str.__contains__, UNCHECKED),
    (ReasonCode.CHECKED, str.__contains__, CHECKED),
    (ReasonCode.DEFERRED, str.__contains__, DEFERRED),
)
DRIVE_NOISE = 0.1
"""The assumed standard error between two drives of a rule's time, as a share of the error."""
TIME_SHARE_MIN, FIGURE_MAX = 0.01, 1e38
_NUMBER = r"(-?\d+(?:\.\d+)?(?:e[-+]\d+)?)"
_FIGURES = re.compile(rf" is {_NUMBER}, {CHECKED} [<>]=? {_NUMBER}")
_ELAPSED = re.compile(r"; (\d{1,3}(?:\.\d+)?)% of the time")
_KNOWN = int(~NO_CODE)
_REWORDINGS = (
    (f", {CHECKED} ", ", and the rule requires "),
    (RECALLED, "the control plane rolled it back"),
    (f"; {DEFERRED}", "; the fleet's result decides"),
    (rf"^({SILENT}0 of \d+ reports of {DISAGREEMENT})$", r"\1, which needs agent and runner 0.9"),
    (r"(?<=\d%) of the time", " of the canary period"),
    (r"^updates of (\d+) nodes?, (\d+) present", r"updates, \2/\1 received"),
    ("^a job that it is wanted for", "an eligible job"),
    ("^the cloud's verdict on the updates in flight", "the cloud to acknowledge its updates"),
    ("^the trainer, which loads the task", "the trainer to load the task"),
    ("^the node, which went over to", "the node, which has switched to"),
    (
        "most of the fleet is away, and is to be heard first",
        "the fleet is mostly offline, and other vehicles go first",
    ),
)


def reworded(text: str) -> str:
    """Return a node's ``why`` or ``waiting_for`` for display. Never send or parse the result."""
    for pattern, replacement in _REWORDINGS:
        text = re.sub(pattern, replacement, text)
    return text


def codes_of(why: str, codes: int = 0) -> ReasonCode:
    """Return the known ones of a vehicle's ``codes``; without any, those that ``why`` implies."""
    codes = codes or sum(code for code, has, phrase in _PHRASES if has(why, phrase))
    return ReasonCode(codes & _KNOWN)


def comparison_in(why: str, rule: WatchRule, *, has_verdict: bool) -> Paired | None:
    """Read a sentence such as ``mae is 1.2, asked for is <= 1.1; 40.0% of the time``."""
    if (figures := _FIGURES.search(why)) is None:
        return None
    elapsed = _ELAPSED.search(why)
    share = float(elapsed[1]) / 100 if elapsed else float(has_verdict)
    return comparison_with(float(figures[1]), float(figures[2]), rule, share)


def comparison_with(value: float, limit: float, rule: WatchRule, share: float) -> Paired | None:
    """Return the comparison behind an older agent's mean and limit, after this ``share`` of the
    rule's time. A rule without ``current`` has none.
    """
    factor = rule.factor if limit >= 0 else 2 - rule.factor
    if rule.limit is not None or not factor:
        return None
    if not abs(value) + abs(current := limit / factor) <= FIGURE_MAX:
        return None
    noise = DRIVE_NOISE * rule.allowed_error(current) / sqrt(max(share, TIME_SHARE_MIN))
    return Paired(value, current, noise, share * rule.seconds, 0, Reference.PHRASE)
