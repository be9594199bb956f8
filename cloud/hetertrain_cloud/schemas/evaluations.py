"""The API's responses about evaluations, and the conclusions drawn from them."""

from datetime import datetime
from typing import Literal

from pydantic import Field

from hetertrain_cloud.decisions.private_estimates import MetricFigures
from hetertrain_cloud.schemas.fields import Body
from hetertrain_core.evaluation.comparison import Method
from hetertrain_core.evaluation.evaluation import NAMED_MAX


class HeadlineShown(Body):
    """The metric that picks a job's best version."""

    name: str = Field(examples=["mae"])
    direction: Literal["min", "max"]


class FigureShown(Body):
    """One metric, over the nodes that have a finite value for it."""

    mean: float = Field(description="weighted by examples; if `is_pooled`, the pooled metric")
    least: float
    most: float
    nodes: int
    examples: int = Field(description="0: the task does not report them")
    basis: str = Field(description="the same as text", examples=["2 of 3 nodes, 410 examples"])
    dominant: str = Field(
        "", description="the node that dominates the mean; empty: none", examples=["car-4"]
    )
    mean_without: float | None = Field(None, description="of the other nodes; null: none dominates")
    is_pooled: bool = Field(False, description="it is the metric of all examples together")
    private: MetricFigures | None = Field(
        None,
        description="of a private evaluation, with 95 % intervals. Then vehicles weigh equally, "
        "`least` and `most` are the bounds, and `nodes` is a noisy count",
    )


class EvaluationShown(Body):
    """A version's metrics, and what they are based on."""

    version: int
    source: Literal["cloud", "nodes"] = Field(description="where the held-out data is")
    digest: str = Field(description="of the evaluated model, an average of recent versions")
    figures: dict[str, FigureShown] = Field(description="by metric, the headline first")
    is_held_out: bool = Field(
        description="true: the counts are of evaluated examples; false: of training examples"
    )
    is_complete: bool = Field(description="enough nodes have answered")
    is_open: bool = Field(description="nodes are still asked, so the metrics may change")
    answered: int
    needed: int = Field(description="answers that complete it")
    num_absent: int = Field(description="nodes that take part and have not answered")
    absent: list[str] = Field(description=f"the first {NAMED_MAX} of them")
    num_problems: int = Field(description="nodes that answered, and lack a value")
    problems: dict[str, str] = Field(
        description=f"why, for the first {NAMED_MAX}", examples=[{"car-7": "auc is nan"}]
    )
    approximate: int = Field(description="in stored evaluations: nodes that used their own copy")
    question: str | None = Field(None, description="of a private evaluation; else null")


class CauseShown(Body):
    """A likely cause of a divergence."""

    code: str = Field(
        description="stable, for programs: node_stands_out, parameters_changed, "
        "nodes_quarantined, rate_too_high or faulty_data",
        examples=["rate_too_high"],
    )
    text: str = Field(description="with the remedy")


class DivergenceShown(Body):
    """The evidence that a job's headline metric has become clearly worse, and what to do."""

    metric: str = Field(examples=["r2"])
    best_version: int | None = Field(
        description="the best before `version`, since the last rollback or change of headline; "
        "null: none has a value"
    )
    best: float | None = Field(description="its value", examples=[0.98])
    version: int = Field(description="the newest that is clearly worse")
    value: float | None = Field(
        description="null: NaN, infinite or missing, on most nodes or all", examples=[0.3]
    )
    common_nodes: int | None = Field(
        description="both values are over this many nodes that evaluated both; null: over all"
    )
    num_bad: int = Field(description="recent evaluations that are clearly worse")
    num_judged: int = Field(description="recent evaluations that were judged")
    text: str = Field(description="the same as text")
    causes: list[CauseShown] = Field(description="those for which there is evidence first")
    recovery: str = Field(description="how to get back to the job's best version")
    rollback_version: int | None = Field(
        None, description="the version to roll back to; null: `recovery` advises something else"
    )


class DriftShown(Body):
    """The evidence that a job's data has changed: an unchanged model has become clearly worse."""

    metric: str = Field(examples=["mae"])
    version: int = Field(description="the model; a released one, if that has become worse")
    release: str | None = Field(description="its release in use; null: it has none")
    first: float = Field(description="its value when it was first evaluated", examples=[0.5])
    value: float = Field(description="its value on the current data", examples=[3.1])
    text: str = Field(description="the same as text")
    advice: str


class ComparedShown(Body):
    """One model's part in a comparison."""

    version: int
    release: str | None = Field(description="its release in use; null: it has none")
    value: float | None = Field(
        description="the fleet's value of the headline metric; null: it has none"
    )
    gain: float | None = Field(
        description="the share by which the best version's error is smaller, as `if_better` "
        "judges it; null: too few nodes have evaluated both",
        examples=[0.04],
    )
    nodes: int = Field(description="how many have evaluated both; the cloud counts as one")
    is_of_one_node: bool = Field(
        description="the gain is a single node's: the only one, or the less favourable of two"
    )
    method: Method | None = Field(
        None,
        description="how the nodes' results were combined into the gain; null: the cloud has "
        "evaluated, or it was not recorded",
    )
    perfect: float | None = Field(
        None, description="an error is the metric's distance from this value; null: not recorded"
    )
    num_ranked: int = Field(0, description="nodes that can rank both models by their own values")
    num_worse: int | None = Field(
        None,
        description="on how many of those the best version is worse than this model, or has "
        "failed; null: not counted",
    )


class ComparisonShown(Body):
    """A job's best version, its released ones and its last candidate, on the same held-out data."""

    at: datetime
    metric: str = Field(examples=["mae"])
    best: int
    models: list[ComparedShown]
    successor_command: str | None = Field(
        description="releases the best version if it is better, with the labels, first share and "
        "watch rule of the release that it replaces; null: no release is in use"
    )


class OutlierShown(Body):
    """A node whose results differ from the fleet's. It may be faulty, or only unusual."""

    node: str
    is_suspended: bool = Field(description="its work does not count, until it agrees again")
    version: int = Field(description="the newest on which it differed")
    metric: str = Field(examples=["mae"])
    value: float = Field(description="on this node")
    usual_value: float = Field(description="the median")
    nodes: int = Field(description="how many were compared")
    agreement: float | None = Field(
        description="of the model with its data: 1 is exact, 0 unrelated; null: not compared"
    )
    usual_agreement: float | None = Field(description="the median")
    sound_version: int | None = Field(
        description="the last kept version from before it began to differ; null: there is none"
    )
    text: str = Field(description="the same as text")
    advice: str = Field(description="how to exclude it, and how to roll back")
