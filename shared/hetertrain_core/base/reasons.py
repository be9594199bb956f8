"""Why a node waits, as codes for programs. The text beside them is for people, and may change."""

from enum import StrEnum
from typing import Self

ARGUMENTS_MAX, ARGUMENT_CHARACTERS_MAX = 9, 512
Arguments = tuple[str | None, ...]


class Code(StrEnum):
    """A key of ``NodeState.reasons``. Only ``rule`` and ``budget`` have arguments."""

    RULE = "rule"
    """A rule is not met. The arguments are the rule, then each condition's value, or None if its
    signal is not known."""
    BUDGET = "budget"
    """A budget is used up. An argument names it where the text differs between vehicles."""
    MONTHLY_BUDGET = "monthly_budget"
    """Training pauses to spare the monthly budget."""
    OVERHEAD = "overhead"
    """It has used its share of the job's budget, mostly for other things than learning."""
    RECORDINGS = "recordings"
    """The node has too few recordings."""
    REPORTS_SENT = "reports_sent"
    """It has sent all reports of a private job."""
    SWITCHING = "switching"
    """It reconnects at once, to another cell or job."""
    MODEL_MISMATCH = "model_mismatch"
    """Its tensors are not the job's, and ``failure`` says how."""
    SIGNATURE = "signature"
    """Its TPM does not sign, so nothing that needs a signature is sent; ``failure`` says why."""
    PACKAGE_DAMAGED = "package_damaged"
    """Its ``failure`` is that its copy of the task's code was damaged."""
    LOOP_ENDED = "loop_ended"
    """Its ``failure`` is only that a ``hetertrain.join`` loop has ended without an exception."""
    GPU_UNUSED = "gpu_unused"
    """It trains on its CPU, and ``failure`` says how the task fails on its GPU."""
    OUT_OF_MEMORY = "out_of_memory"
    """Its ``failure`` is that the trainer has run out of memory, on the CPU or the GPU."""
    INBOX_FULL = "inbox_full"
    """A gateway's inbox is full."""
    NO_MEMBERS = "no_members"
    """A gateway has no members."""
    TRAINER_STARTING = "trainer_starting"
    """A gateway's local trainer is starting."""
    TRAINER_ENDED = "trainer_ended"
    """A gateway's local trainer has ended."""


class OffsetFailure(StrEnum):
    """Why a vehicle trains a head without the class offset; ``NodeState.offset_failure``."""

    COMPILED = "compiled"
    """Compiled code hides the loss, or which head it trains."""
    TENSORS = "tensors"
    """The loss's tensors do not support the offset. The vehicle's log names the exception."""


class Refusal(StrEnum):
    """Why a vehicle declines a job; a value of ``NodeState.refusals``."""

    OPTED_OUT = "opted_out"
    """Its owner's settings rule the job out, or it is set up only to predict."""
    UNSUITED = "unsuited"
    """It lacks what the operator has put into the job's ``needs``."""
    FAULT = "fault"
    """Something needs repair or an upgrade."""


class Coded(str):
    """A text that carries its code to the heartbeat. Slicing or formatting it drops the code."""

    __slots__ = ("arguments", "code")

    code: str
    arguments: Arguments

    @classmethod
    def of(cls, code: Code | Refusal, text: str, *arguments: str | None) -> Self:
        """Return ``text`` with a code; arguments are cut to what a heartbeat can hold."""
        made = cls(text)
        made.code = code.value
        made.arguments = tuple(a and a[:ARGUMENT_CHARACTERS_MAX] for a in arguments[:ARGUMENTS_MAX])
        return made


def reasons_in(*texts: str) -> dict[str, Arguments]:
    """Return the codes of the texts that have one, with their arguments."""
    return {t.code: t.arguments for t in texts if isinstance(t, Coded) and t.code in _CODES}


def refusal_in(text: str) -> Refusal:
    """Return the code of a job's refusal, which is a fault unless its text has another code."""
    if isinstance(text, Coded) and text.code not in _CODES:
        return Refusal(text.code)
    return Refusal.FAULT


def recoded(text: str, original: str) -> str:
    """Give a shortened text the code of its original, if that has one."""
    if not isinstance(original, Coded):
        return text
    made = Coded(text)
    made.code, made.arguments = original.code, original.arguments
    return made


def opted_out(text: str) -> str:
    """Mark a job's refusal as the owner's choice."""
    return Coded.of(Refusal.OPTED_OUT, text)


_CODES = frozenset(code.value for code in Code)
