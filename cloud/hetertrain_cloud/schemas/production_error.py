"""The API's responses about a release's error in production."""

from datetime import datetime
from typing import Literal

from pydantic import Field

from hetertrain_cloud.schemas.fields import Body

NAMED_MAX = 3
OUTLIERS_NAMED = 20
GROUPS_MAX = 50
FieldState = Literal["holds", "uncertain", "decayed", "unknown", "unwatched", "ended"]


class Shortfall(Body):
    """The evidence that a release is far worse in production than on its held-out data."""

    metric: str = Field(examples=["mae"])
    held_out: float | None = Field(description="null: the release has no such metric")
    vehicles: int = Field(description="vehicles whose value is far worse, or not finite")
    reporting: int = Field(description="vehicles that were judged")
    worst: dict[str, float | None] = Field(description=f"the first {NAMED_MAX}; null: not finite")


class GroupFigures(Body):
    """The recent error of some vehicles, without outliers."""

    vehicles: int = Field(
        0, description="vehicles that have reported a recent window in the last 7 days"
    )
    value: float | None = Field(
        None, description="their median; null: there are none, or most are not finite"
    )
    limit: float | None = Field(
        None, description="the median of the limits that the rule sets for them"
    )
    breaking: int = Field(0, description="vehicles whose value breaks the rule")


class FieldStatus(GroupFigures):
    """A release's production error, on the vehicles that have passed it."""

    state: FieldState = Field(
        "unknown",
        description="holds: the median vehicle meets the rule; uncertain: it breaks it, but within "
        "the noise; decayed: it clearly breaks it, so the release has degraded; unknown: too few "
        "vehicles report; unwatched: there is no rule; ended: the release was replaced or rolled "
        "back",
    )
    metric: str = Field("", description="the rule's, else the first that vehicles report")
    sign: str = Field("", description="the rule's operator; empty: there is no rule")
    decayed_at: datetime | None = Field(None, description="null: it has not degraded")
    has_decayed: bool = Field(
        False, description="it is or was degraded, or late failures found it uncertain"
    )
    silent: int = Field(0, description="vehicles that have passed it, and report no recent window")
    outliers: dict[str, float | None] = Field(
        {}, description=f"the first {OUTLIERS_NAMED} vehicles far from the rest; null: not finite"
    )
    num_outliers: int = 0
    groups: dict[str, GroupFigures] = Field({}, description="by label, as region=north")
    ungrouped: list[str] = Field(
        [], description=f"labels that `groups` lacks, because it holds at most {GROUPS_MAX} values"
    )
    kept: str = Field("", description="why it stays although too many vehicles have failed it")
    shortfall: Shortfall | None = Field(
        None, description="null: it is not known to be far worse than on its held-out data"
    )


class FieldSampleShown(GroupFigures):
    """A release's recent error at one time."""

    at: datetime
    state: FieldState
    groups: dict[str, GroupFigures] = Field(description="by label, as region=north")
