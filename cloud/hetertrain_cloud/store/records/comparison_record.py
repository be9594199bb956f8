"""A job's newest comparison of its models on the same data, as its history keeps it.

It names no node, so erasing a vehicle leaves it as it is.
"""

from dataclasses import dataclass

from hetertrain_cloud.decisions.divergence import FleetScore
from hetertrain_core.evaluation.comparison import Gain
from hetertrain_core.storage.records import Note

STALE_SECONDS = 14 * 86_400.0
"""An older comparison says too little about the present data to justify a release."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Compared:
    """One model's part in a comparison."""

    version: int
    digest: str
    request: int
    """The number of the request that its nodes' results answer; 0: the cloud evaluated it."""
    figure: float | None
    """Its headline metric on the comparison's data; None: it has no finite value."""
    score: FleetScore | None
    """The same in the form by which drift is judged."""
    first: FleetScore | None
    """That score when the model was first evaluated."""
    has_drifted: bool
    """The model is clearly worse than it first was, so the data has changed."""
    gain: Gain | None
    """The best version's gain over this model; None: too few nodes have comparable results."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ModelComparison:
    """The newest candidate, the best version and the released ones, on the same held-out data."""

    at: float
    """When it was completed, in seconds since 1970."""
    best: int
    models: tuple[Compared, ...]
    drifted_at: int = 0
    """The first version that was evaluated after the newest drift; 0: there was no drift."""

    def of(self, version: int) -> Compared | None:
        """Return a version's part; None: it was not compared."""
        return next((each for each in self.models if each.version == version), None)


COMPARISON_NOTE = Note[ModelComparison | None]("comparison", None)
"""The job's newest complete comparison."""
