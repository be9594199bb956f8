"""The API's responses about the share of the fleet that a model was trained on."""

from typing import Literal

from pydantic import Field

from hetertrain_cloud.schemas.fields import Body

NAMES_MAX = 3
ENOUGH_VEHICLES = 16
"""This many stand for a fleet of any size, as in the smallest complete sample."""


class Cause(Body):
    """Vehicles that fail in a job, or decline it, for the same reason."""

    kind: str = Field(description="failed, declined or exempt", examples=["failed"])
    vehicles: int
    nodes: list[str] = Field(description=f"the first {NAMES_MAX} of them")
    reason: str = Field(description="as the first vehicle reported it")
    text: str = Field(description="the names and the reason together")


class Coverage(Body):
    """Which of a job's eligible vehicles a result covers, as counts without names."""

    basis: Literal["evaluation", "sample", "training"] = Field(
        description="what `covered` counts: the vehicles that have evaluated the version, those "
        "of a random sample, or those that have trained, if vehicles give no results of their own"
    )
    eligible: int = Field(description="active vehicles with the job's labels, online or not")
    covered: int
    failed: int = Field(description="in training or in this evaluation, and not recovered")
    declined: int
    exempt: int = Field(0, description="by the job's `needs`, or by their owners' choice")
    excluded: int = Field(description="by an operator")
    elsewhere: int = Field(description="they work on other jobs")
    skipping: int = Field(0, description="vehicles that have trained, and skip some of their data")
    skipped_files: int = Field(0, description="whole files that those vehicles skip")
    skipped_rows: int = Field(0, description="rows and frames that they skip in their other files")
    is_biased: bool = Field(description="over a tenth of the vehicles failed or declined")
    is_poor: bool = Field(
        description=f"it is biased, or covers under half and under {ENOUGH_VEHICLES} vehicles"
    )
    text: str = Field(examples=["1 of 3 eligible vehicles; 1 failed, 1 declined"])
