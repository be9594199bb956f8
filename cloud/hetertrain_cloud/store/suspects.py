"""The nodes of a job whose results differ from the fleet's, and the rollbacks that they have
caused, as its store keeps them: in notes, so they have a checksum and go wherever the history goes.
"""

from dataclasses import dataclass
from typing import Literal

from hetertrain_core.evaluation.outliers import OutlierEvidence
from hetertrain_core.storage.records import Note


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


SUSPECTS_NOTE = Note[dict[str, Suspect]]("suspects", {})
"""The suspects by node."""
ROLLBACKS_NOTE = Note[list[OwnRollback]]("rollbacks", [])
"""The job's own rollbacks, oldest first."""
