"""The options of a job that its aggregator follows, and that no journal records."""

from collections.abc import Mapping
from dataclasses import dataclass, field

from hetertrain_cloud.decisions.batch_norm_watch import TURNED_OFF, Mode
from hetertrain_core.learning.tiers import TIERS, Tier


@dataclass(frozen=True, slots=True, kw_only=True)
class JobRules:
    """What ``Aggregator.begin`` takes. The rules stay the same until the job's next start."""

    timings: frozenset[str] = frozenset()
    """The fields of the job's policy that follow the fleet's step time."""
    tiers: Mapping[str, Tier] = field(default_factory=lambda: TIERS)
    """By name, the links for which the period must leave room."""
    adapts_pace: bool = False
    """Announce a slower pace to many nodes: those that take no turns obey nothing else."""
    fix_batch_norm: Mode = "auto"
    off_reason: str = TURNED_OFF
    """What the job's status gives as the reason while ``fix_batch_norm`` is off."""
    shares_moments: bool = True
    """Whether the fleet pools its optimisers' second moments."""
    offsets_classes: bool = True
    """Whether it pools class shares, which only the policy sap does."""


JOB_RULES = JobRules()
REPLAY_RULES = JobRules(fix_batch_norm="off", offsets_classes=False)
"""A machine has these until it begins, so a journal gives the same state whatever the options are
by then. Moments are pooled, because nodes may hold a mean that ``begin`` has to withdraw."""
