"""Reads the codes of a heartbeat, and adapts those of older agents and gateways.

Agents up to 0.3.0 send no codes, and those up to 0.7.0 none for failures and refusals. Their
wording cannot change, so it is translated here; ``ota.phrases`` does the same for releases.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from dataclasses import fields, replace

from hetertrain.core.messages import NOT_ELIGIBLE, TRAIN_FAILED, NodeState
from hetertrain.core.private import PRIVATE_FACT, PrivateState
from hetertrain.core.reasons import Arguments, Code, Refusal
from hetertrain.core.rules.eligibility import Rule, conditions_of, rule_of
from hetertrain.ota.package_outline import FORMAT_FACT
from hetertrain.upgrade import old_members
from hetertrain.wire.reports import CellMembers, Member

_WAITS = {
    "goes over to": Code.SWITCHING,
    "it has sent all ": Code.REPORTS_SENT,
    "the inbox is full": Code.INBOX_FULL,
    "no active node": Code.NO_MEMBERS,
}
_OWN_WORK = {"own work ended": Code.TRAINER_ENDED, "own work starts": Code.TRAINER_STARTING}
_MISMATCH = ("frozen tensors differ", "tensor '", "the job's tensor '")
_DISK = re.compile(r"\d+ MiB of state are over the (\S+) that it may take")
_NEEDS = "the job needs "
_CHOICES = (
    "its owner",
    "package refused: its owner",
    "it has no data, and its owner",
    "its nodes train in loops",
    "task_unsupported: torch is missing",
    "its code would come over the air, and fleet_key",
)
_WITHOUT_FAILURE_CODES = re.compile(r"0\.[1-7]\.|$")
"""Matches the versions up to 0.7.0, and an unknown one."""
TRAIN_FAILED_PREFIX = "another trainer: "
UNRELAYED = frozenset(
    {each.name for each in fields(PrivateState)}
    - {*old_members.RELAYED, "job", "cell", "role", "is_online"}
)
"""The fields that are unknown if a gateway up to 0.7.0 has relayed a heartbeat."""


def member_state(report: CellMembers, member: Member) -> NodeState:
    """Return the heartbeat behind an older gateway's entry, with the failure that it implies."""
    state = old_members.state_of(report, member)
    if state.doing == TRAIN_FAILED:
        return replace(state, failure=state.waiting_for.removeprefix(TRAIN_FAILED_PREFIX))
    if Code.MODEL_MISMATCH in (state.reasons or ()):
        return replace(state, failure="its tensors differ; its gateway is too old to say which")
    return state


def reasons_of(state: NodeState) -> Mapping[str, Arguments]:
    """Return a node's reason codes with their arguments, whatever its version."""
    reasons = (state.reasons or {}) if state.peer.gives_reasons else dict(_parse(state))
    if state.failure and _WITHOUT_FAILURE_CODES.match(state.agent):
        if state.failure.startswith("package_damaged"):
            return {**reasons, Code.PACKAGE_DAMAGED: ()}
        if state.failure == "it closed its pipe":
            return {**reasons, Code.LOOP_ENDED: ()}
    return reasons


def refusal_of(state: NodeState, job: str) -> str:
    """Return the ``Refusal`` of a job in ``refused_jobs``, or a newer agent's unknown code."""
    if job in state.refusals:
        return state.refusals[job]
    why = state.refused_jobs[job]
    # An agent that is too old for the job has a fault.
    if why.startswith(_NEEDS) and not why.startswith((FORMAT_FACT, PRIVATE_FACT), len(_NEEDS)):
        return Refusal.UNSUITED
    return Refusal.OPTED_OUT if why.startswith(_CHOICES) else Refusal.FAULT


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


def store_failure(state: NodeState) -> str:
    """Return why a gateway cannot write to its disk; empty: its heartbeat does not say so."""
    text = state.waiting_for
    is_failure = "; check the disk" in text or text.startswith("cannot write ")
    return f"its disk is full or broken ({text.partition('; check the disk')[0]})" * is_failure
