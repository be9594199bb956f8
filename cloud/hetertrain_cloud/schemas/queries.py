"""The API's responses about fleet statistics and private evaluations."""

from datetime import datetime
from typing import Literal

from pydantic import Field

from hetertrain_cloud.decisions.private_estimates import ColumnFigures, ExpectedError, MetricFigures
from hetertrain_cloud.schemas.fields import Body
from hetertrain_core.privacy.statistics import Column


class EvaluationAsked(Body):
    """The details of a query that evaluates a version. Such a query has no file, bins or result by
    column.
    """

    job: str
    version: int
    metric: Column = Field(description="its name, and the bounds that values are clamped to")
    seconds: float = Field(description="the fixed time of each answer")
    has_noise: bool = Field(description="false: the job has no ε, and `epsilon` is 0")
    is_reserved: bool = Field(description="its ε is part of the job's; else it adds to that")
    expected: MetricFigures = Field(
        description="with enough answers that all have a value, whose mean is at a quarter of the "
        "range"
    )
    result: MetricFigures | None = Field(description="null: it is not done")


class QuestionPreview(Body):
    """A query's audience, privacy cost and expected error."""

    file: str
    columns: list[Column]
    bins: int
    rows_cap: int
    epsilon: float
    delta: float
    key_holder: str = Field(description="its name, and whether the cloud is trusted")
    labels: dict[str, str]
    eligible: int = Field(description="active vehicles with these labels, when it was asked")
    sampled: int = Field(description="those of them that were sampled")
    enough: int = Field(description="it closes after this many answers")
    vehicles_min: int
    expected: list[ExpectedError] = Field(description="by column, with enough answers")
    is_swamped: bool = Field(
        description="noise is expected to dominate all means, deviations and histograms"
    )
    evaluation: EvaluationAsked | None = Field(None, description="null: it is about a table")


class QuestionListed(Body):
    """A query's progress."""

    name: str
    state: Literal["planning", "open", "closing", "done", "failed", "cancelled"]
    problem: str = Field(description="why it has failed, or what blocks it; empty: nothing")
    file: str
    columns: list[Column]
    epsilon: float
    key_holder: str = Field(description="its name, and whether the cloud is trusted")
    sampled: int
    answered: int
    refused: int
    created_by: str
    created_at: datetime
    closes_at: datetime
    evaluation: EvaluationAsked | None = Field(None, description="null: it is about a table")


class QuestionShown(QuestionListed, QuestionPreview):
    """A query, and its result."""

    refusals: dict[str, int] = Field(description="how many vehicles gave each reason")
    result: list[ColumnFigures] | None = Field(description="by column; null: it is not done")
