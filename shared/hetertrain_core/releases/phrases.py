"""The fixed sentences of heartbeats: their reason codes, and their wording for people.

Stored verdicts and trials from before 0.7.0 have a sentence but no codes, and the protocol lets a
vehicle leave the codes out. So the phrases that vehicles write must not change.
"""

import re

from hetertrain_core.releases.release import (
    CHECKED,
    DECLINED,
    DEFERRED,
    FAILED,
    LACKS_SIGNAL,
    RECALLED,
    SILENT,
    UNCHECKED,
)
from hetertrain_core.releases.standing import NO_CODE, ReasonCode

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
_KNOWN = int(~NO_CODE)
_REWORDINGS = (
    (f", {CHECKED} ", ", and the rule requires "),
    (RECALLED, "the control plane rolled it back"),
    (f"; {DEFERRED}", "; the fleet's result decides"),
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
