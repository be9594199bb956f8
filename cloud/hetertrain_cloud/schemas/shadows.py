"""The API's responses about the comparison of a shadow or canary with its predecessor."""

from typing import Any, Literal

from pydantic import Field

from hetertrain_cloud.schemas.fields import Body
from hetertrain_cloud.schemas.spread import NAMED_MAX, Bin

HARMED_NAMED = 10
Verdict = Literal[
    "waiting",
    "failing",
    "undecided",
    "better",
    "worse",
    "lower",
    "higher",
    "similar",
    "different",
    "compared",
]
Direction = Literal["min", "max"]


class DifferenceShown(Body):
    """A release's metric beside that of the model which it replaces, in some vehicles."""

    verdict: Verdict = Field(
        description="waiting: no vehicle has enough pairs; failing: it gives no finite results in "
        "over a fifth of them; undecided: the interval includes 1; lower and higher: neither a "
        "rule nor the metric's name says which is better; similar and different: the disagreement "
        "meets or breaks its rule; compared: it has no rule"
    )
    vehicles: int = Field(description="vehicles that have compared the two")
    failing: int = Field(description="further vehicles, in which the release has failed")
    seconds: float = Field(description="the powered time that all their comparisons cover")
    value: float | None = Field(
        description="the release's pooled score if `is_pooled`; else its mean on the median vehicle"
    )
    active: float | None = Field(
        description="the same for the old model, whose median vehicle can be another one"
    )
    change: float | None = Field(description="the ratio minus 1", examples=[-0.05])
    margin: float | None = Field(description="from the ratio to its interval's end that faces 1")
    ratio: float | None = Field(
        None,
        description="of the release's value to the old model's, as a symmetric mean over the "
        "vehicles. Above 1 means higher, also for negative values. Null: there is no comparison, "
        "or 0.6.0 has stored it",
        examples=[0.95],
    )
    interval: list[float] | None = Field(
        None, description="the ratio's 95 % confidence interval, for all vehicles that it is for"
    )
    num_lower: int = Field(0, description="vehicles with a clearly lower value on the same inputs")
    num_higher: int = Field(0, description="those with a clearly higher one")
    num_unpaired: int = Field(0, description="those that compare different drives")
    num_outliers: int = Field(0, description="those that the ratio leaves out")
    ratio_with_outliers: float | None = None
    lacks: Literal["time", "vehicles"] | None = Field(
        None, description="what an undecided comparison needs more of"
    )
    is_pooled: bool = Field(False, description="the scores come from a detector's summed counts")
    has_limit: bool = Field(False, description="`active` is the rule's fixed limit")
    num_beyond: int = Field(0, description="vehicles whose disagreement breaks the rule")


class HarmedVehicle(Body):
    """A vehicle on which a release is clearly worse, on the same inputs."""

    name: str
    ratio: float | None = Field(description="null: the models differ only in false alarms")


class ComparedVehicle(Body):
    """One vehicle's values of a release and of the model that it replaces."""

    name: str
    value: float | None = Field(description="null: the release has failed")
    active: float = Field(description="the old model's value, or the rule's fixed limit")


class ShadowStatus(DifferenceShown):
    """The comparison of a shadow or of a canary period."""

    metric: str = Field(description="the rule's, else the first that vehicles report")
    groups: dict[str, DifferenceShown] = Field(description="by label, as region=north")
    direction: Direction | None = Field(None, description="min: lower is better; null: unknown")
    is_open: bool = Field(False, description="further driving can add to it before the decision")
    harmed: list[HarmedVehicle] = Field(
        [], description=f"the worst {HARMED_NAMED}, in order; a stored comparison names none"
    )
    num_excused: int = Field(
        0, description="stored rollbacks by vehicles for a miss that two drives can explain"
    )
    compared: list[ComparedVehicle] = Field(
        [], description=f"all vehicles, if they are at most {NAMED_MAX}; a stored one names none"
    )
    ratios: list[Bin] = Field(
        [], description="a histogram of the vehicles' ratios; a stored comparison has none"
    )
    is_disagreement: bool = Field(
        False,
        description="`value` is the distance between the two models' outputs. It shows a change, "
        "and not which model is better, so there is no ratio",
    )
    bound: str = Field("", description="what the rule requires of it", examples=["<= 0.2"])
    beyond: list[ComparedVehicle] = Field(
        [], description=f"the farthest {HARMED_NAMED} that break it; a stored comparison names none"
    )
    disagreements: list[Bin] = Field(
        [], description="a histogram of the vehicles' disagreements; a stored comparison has none"
    )

    def to_store(self) -> dict[str, Any]:
        """Return what is kept of it once it has ended."""
        of_vehicles = {"harmed", "compared", "ratios", "beyond", "disagreements"}
        return self.model_dump(exclude={"is_open", *of_vehicles})


class VehicleComparison(Body):
    """One vehicle's comparison of a release with the model that it replaces."""

    verdict: Verdict = Field(description="as for the fleet; different drives stay undecided")
    ratio: float | None = Field(description="null: the release has failed, or both values are 0")
    is_unpaired: bool = Field(description="it compares different drives")
    disagreement: float | None = Field(None, description="if it compares the models' outputs")
