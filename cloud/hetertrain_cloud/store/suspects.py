"""The nodes of a job whose results differ from the fleet's, and the rollbacks that they have
caused, as its store keeps them: in notes, so they have a checksum and go wherever the history goes.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Literal

from pydantic import TypeAdapter

from hetertrain_core.evaluation.outliers import OutlierEvidence

SUSPECTS_NOTE, ROLLBACKS_NOTE = "suspects", "rollbacks"


@dataclass(frozen=True, slots=True, kw_only=True)
class Suspect:
    """A node whose results have differed lately."""

    evidence: OutlierEvidence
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
    span_start: tuple[int, float] | None = None
    """The version and the error from which its present span of training is measured."""
    num_spans: int = 0
    is_stalled: bool = False
    """Its error has not fallen in its last span."""
    is_suspended: bool = False
    suspended_in: int = 0
    """The challenger of the round in which it was suspended."""
    trial: Literal["none", "open", "passed"] = "none"
    """Open: it is suspended for as long as the other nodes improve. Passed: it has returned."""


@dataclass(frozen=True, slots=True, kw_only=True)
class OwnRollback:
    """One that a job has ordered itself, after a suspension."""

    nodes: tuple[str, ...]
    harmed: int
    """The version that the other nodes found much worse than ``to``."""
    to: int
    is_pending: bool = True
    """The aggregator carries it out when it next recovers."""
    version: int | None = None
    """The copy of ``to`` that it made; None: it is pending, has failed, or was superseded."""


_SUSPECTS = TypeAdapter(dict[str, Suspect])
_ROLLBACKS = TypeAdapter(list[OwnRollback])


def write_suspects(suspects: Mapping[str, Suspect]) -> str:
    """Return the text of the note."""
    return _SUSPECTS.dump_json(dict(suspects)).decode()


def read_suspects(note: str | None) -> dict[str, Suspect]:
    """Return the suspects by node; ``note`` None: the job has none."""
    return _SUSPECTS.validate_json(note or "{}")


def write_rollbacks(rollbacks: Sequence[OwnRollback]) -> str:
    """Return the text of the note."""
    return _ROLLBACKS.dump_json(list(rollbacks)).decode()


def read_rollbacks(note: str | None) -> list[OwnRollback]:
    """Return the rollbacks, oldest first; ``note`` None: the job has none."""
    return _ROLLBACKS.validate_json(note or "[]")
