"""The nodes of a job whose results differ from the fleet's, as its store keeps them: in a note, so
they have a checksum and go wherever the history goes.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from pydantic import TypeAdapter

from hetertrain.core.outliers import Evidence

SUSPECTS_NOTE = "suspects"


@dataclass(frozen=True, slots=True, kw_only=True)
class Suspect:
    """A node whose results have differed lately."""

    evidence: Evidence
    """The newest in which it differed."""
    sound_version: int | None
    """The last evaluated version from before it began to differ; None: none is known."""
    at: float
    """When it last differed, in the job's elapsed seconds."""
    newest: tuple[int, int]
    """The greatest request and version of its results that were judged."""
    num_differing: int = 0
    num_unrelated: int = 0
    num_good: int = 0
    """These three count its newest results in a row."""
    is_named: bool = False
    """It has differed often enough for the operator to be told."""
    is_suspended: bool = False


_SUSPECTS = TypeAdapter(dict[str, Suspect])


def write_suspects(suspects: Mapping[str, Suspect]) -> str:
    """Return the text of the note."""
    return _SUSPECTS.dump_json(dict(suspects)).decode()


def read_suspects(note: str | None) -> dict[str, Suspect]:
    """Return the suspects by node; ``note`` None: the job has none."""
    return _SUSPECTS.validate_json(note or "{}")
