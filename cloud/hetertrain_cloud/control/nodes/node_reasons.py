"""Reads a heartbeat's reason codes. Only here is a node's text parsed: that of 0.2.0 and 0.3.0,
which send no codes and whose wording cannot change.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping

from hetertrain.core.messages import NOT_ELIGIBLE, NodeState
from hetertrain.core.private import PrivateState
from hetertrain.core.reasons import Arguments, Code
from hetertrain.core.rules.eligibility import Rule, conditions_of, rule_of

_WAITS = {
    "goes over to": Code.SWITCHING,
    "it has sent all ": Code.REPORTS_SENT,
    "the inbox is full": Code.INBOX_FULL,
    "no active node": Code.NO_MEMBERS,
}
_OWN_WORK = {"own work ended": Code.TRAINER_ENDED, "own work starts": Code.TRAINER_STARTING}
_MISMATCH = ("frozen tensors differ", "tensor '", "the job's tensor '")
_DISK = re.compile(r"\d+ MiB of state are over the (\S+) that it may take")


def reasons_of(state: NodeState) -> Mapping[str, Arguments]:
    """Return a node's reason codes with their arguments, whatever its version."""
    return (state.reasons or {}) if state.peer.gives_reasons else dict(_parse(state))


def held_by(state: NodeState) -> str:
    """Return the rule or budget that holds a vehicle, without the values of its signals."""
    reasons = reasons_of(state)
    arguments = reasons.get(Code.RULE) or reasons.get(Code.BUDGET) or ("",)
    return arguments[0] or state.waiting_for


def _parse(state: NodeState) -> Iterator[tuple[str, Arguments]]:
    text, own_work = state.waiting_for, state.doing.partition("; ")[2]
    if state.failure.startswith(_MISMATCH):
        yield Code.MODEL_MISMATCH, ()
    yield from ((code, ()) for start, code in _OWN_WORK.items() if own_work.startswith(start))
    if codes := [code for start, code in _WAITS.items() if text.startswith(start)]:
        yield codes[0], ()
    elif state.doing in (NOT_ELIGIBLE, "link_closed") and not isinstance(state, PrivateState):
        yield _parse_refusal(text, pauses_training=state.doing == NOT_ELIGIBLE)


def _parse_refusal(text: str, *, pauses_training: bool) -> tuple[str, Arguments]:
    rule = rule_of(text)
    try:
        Rule.parse(rule)
    except ValueError:
        if pauses_training and "this month's" in text:
            return Code.MONTHLY_BUDGET, ()
        disk = _DISK.fullmatch(text)
        return Code.BUDGET, (f"at most {disk[1]} MiB of state" if disk else rule,)
    values = (None if value == "not known" else value for _, value in conditions_of(text))
    return Code.RULE, (rule, *values)
