"""Findings about a task, its data or a release.

A proven finding is an error, and stops the command unless ``--accept CODE`` names it. A suspicion
is a warning, and stops nothing.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass
from typing import Any, Literal

RELEASE_REFUSALS = {
    "file_unmeasured": "A model file is not verified, and nothing has measured it.",
    "file_worse": "A model file is clearly worse than its model, on the same held-out data.",
    "version_untrained": "The best version has an initial model's weights, and was not named.",
    "version_worse": "The version is clearly worse than the release in use, on held-out data.",
    "group_worse": "It is clearly worse on the vehicles with some label.",
    "coverage_poor": "Too many vehicles have failed or declined the job.",
    "shadow_worse": "The shadow is worse than the active model, in the fleet or in a group.",
    "shadow_failing": "The shadow crashes or gives no finite results, in the fleet or in a group.",
    "rule_reversed": "A `--watch` or `--worst` rule passes a bad model and fails a good one.",
}
"""The refusals of a release that can be accepted, with the meaning of each code."""


@dataclass(frozen=True, slots=True)
class Finding:
    """Something that is wrong, or that may be."""

    code: str
    """The kind of the finding, which ``--accept`` takes for an error."""
    text: str
    """What was found, with figures. A release's can be signed, so it names no vehicle."""
    remedy: str = ""
    """A sentence without its full stop. It is empty if the text includes the remedy."""
    severity: Literal["error", "warning"] = "error"
    """An error is proven, and a warning is a suspicion."""

    def __str__(self) -> str:
        return f"{self.text}. {self.remedy}" if self.remedy else self.text


def refusal_text(refusals: Sequence[Finding]) -> str:
    """Write the findings, their remedies, and how to accept them. The error has the first code."""
    first, *others = refusals
    lines = [f"{first}.", *(f"{each.code}: {each}." for each in others)]
    flags = " ".join(dict.fromkeys(f"--accept {each.code}" for each in refusals))
    return "\n".join([*lines, f"To go ahead regardless, add {flags}"])


def accept_option(codes: Collection[str]) -> dict[str, Any]:
    """Return the keyword arguments that declare ``--accept`` for a command with these refusals."""
    return {
        "action": "append",
        "default": [],
        "choices": sorted(codes),
        "metavar": "CODE",
        "help": "go ahead despite the refusal with this error code; can be repeated",
    }
