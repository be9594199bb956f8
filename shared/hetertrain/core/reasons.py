"""Why a node waits, as codes for programs. The text beside them is for people, and may change."""

from __future__ import annotations

from enum import StrEnum
from typing import Self

ARGUMENTS_MAX, ARGUMENT_CHARACTERS_MAX = 9, 512
Arguments = tuple[str | None, ...]


class Code(StrEnum):
    """A key of ``NodeState.reasons``. Only ``RULE`` and ``BUDGET`` have arguments."""

    RULE = "rule"
    """The rule that is not met, then each condition's value; None: its signal is not known."""
    BUDGET = "budget"
    """One is used up. Its name is given where the text differs between vehicles."""
    MONTHLY_BUDGET = "monthly_budget"
    """Training pauses to spare it."""
    RECORDINGS = "recordings"
    REPORTS_SENT = "reports_sent"
    SWITCHING = "switching"
    MODEL_MISMATCH = "model_mismatch"
    SIGNATURE = "signature"
    """The TPM does not sign, so nothing that needs a signature is sent; ``failure`` says why."""
    INBOX_FULL = "inbox_full"
    NO_MEMBERS = "no_members"
    TRAINER_STARTING = "trainer_starting"
    TRAINER_ENDED = "trainer_ended"
    """These two are of a gateway's local trainer."""


class Coded(str):
    """A text that carries its code to the heartbeat. Slicing or formatting it drops the code."""

    __slots__ = ("arguments", "code")

    code: str
    arguments: Arguments

    @classmethod
    def of(cls, code: Code, text: str, *arguments: str | None) -> Self:
        """Return ``text`` with a code; arguments are cut to what a heartbeat can hold."""
        made = cls(text)
        made.code = code.value
        made.arguments = tuple(a and a[:ARGUMENT_CHARACTERS_MAX] for a in arguments[:ARGUMENTS_MAX])
        return made


def reasons_in(*texts: str) -> dict[str, Arguments]:
    """Return the codes of the texts that have one, with their arguments."""
    return {text.code: text.arguments for text in texts if isinstance(text, Coded)}
