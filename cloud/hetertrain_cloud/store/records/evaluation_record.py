"""A version's evaluation as the job's history keeps it, and as every reader gets it."""

from dataclasses import dataclass
from typing import Literal

from hetertrain_core.evaluation.evaluation import Summary
from hetertrain_core.evaluation.messages import Candidate
from hetertrain_core.storage.records import Note

Source = Literal["cloud", "nodes"]
ENTRIES_KEPT = 4
"""The newest candidates keep their files and take late answers, beside the incumbent."""
ROUNDS_NOTE = Note[tuple[int | None, int | None, list[tuple[Candidate, str, float, bool]]]](
    "rounds", (None, None, [])
)
"""The challenger's version, the incumbent's, and the entries of the evaluation on nodes. An entry
has its candidate, its digest, when it was requested, and whether it is complete."""


@dataclass(frozen=True, slots=True, kw_only=True)
class EvaluationRecord:
    """What was found of one version, on the cloud's held-out data or on the nodes'."""

    version: int
    source: Source
    digest: str
    """Of the model that was evaluated: usually the average of recent versions."""
    summary: Summary
    is_complete: bool = True
    """Enough nodes have answered."""
    is_open: bool = False
    """Nodes are still asked, so the figures may change."""
    needed: int = 1
    num_absent: int = 0
    absent: tuple[str, ...] = ()
    """The first nodes of the roster that have not answered."""
    left_out: tuple[str, ...] = ()
    """Nodes whose results are stored, and no part of the summary."""
    rival: float | None = None
    """The best version's headline ``FleetScore`` on the same data; None: it is not known."""
