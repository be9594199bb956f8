"""The API's responses about the distribution of a value over vehicles."""

from typing import Literal

from pydantic import ConfigDict, Field

from hetertrain_cloud.schemas.fields import Body

NAMED_MAX = 12
"""Up to this many vehicles are listed one by one."""


class Bin(Body):
    """The vehicles whose value is at least ``start``, and below ``end``."""

    model_config = ConfigDict(title="VehicleBin")

    start: float | None = Field(description="null: the bin has no lower bound")
    end: float | None = Field(description="null: the bin has no upper bound")
    vehicles: int


class Spread(Body):
    """The distribution of one metric of a version over the vehicles that have evaluated it."""

    metric: str = Field(description="empty: the job has no metric yet")
    direction: Literal["min", "max"] | None = Field(
        None,
        description="which values are better; null: that is unknown, so `worst` begins with the "
        "vehicles that are farthest from the median",
    )
    vehicles: int = Field(0, description="that have a finite value")
    missing: int = Field(0, description="further vehicles, which have answered without one")
    sampled_from: int | None = Field(
        None, description="the approximate size of the fleet; null: all vehicles were asked"
    )
    median: float | None = Field(None, description="null: no vehicle has a value")
    worst: dict[str, float | None] = Field(
        {}, description=f"at most {NAMED_MAX} vehicles, worst first; then those without a value"
    )
    percentiles: list[float] = Field([], description="the 0th, 10th, 90th and 100th")
    bins: list[Bin] = Field([], description="a histogram, lowest first")
