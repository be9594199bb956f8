"""Fleet statistics: questions and their results. The rights are those of jobs."""

from __future__ import annotations

from datetime import datetime
from typing import Literal

from fastapi import APIRouter
from pydantic import Field
from sqlalchemy import and_, or_, select

from hetertrain.privacy.estimates import (
    ColumnFigures,
    ExpectedError,
    expected_errors,
    is_wholly_swamped,
)
from hetertrain.privacy.plan import Terms
from hetertrain.privacy.statistics import Column, Definition, read_definition
from hetertrain_cloud.control.api.convention import (
    Caller,
    Limit,
    NameCursor,
    Page,
    Plane,
    needs,
    page_of,
)
from hetertrain_cloud.control.database import find
from hetertrain_cloud.control.fields import Body, Name
from hetertrain_cloud.control.questions import rules
from hetertrain_cloud.control.questions.rules import NewQuestion
from hetertrain_cloud.control.questions.tables import Question

router = APIRouter(prefix="/api/v1", tags=["statistics"])
READ, WRITE = [needs("jobs:read")], [needs("jobs:write")]


class QuestionPreview(Body):
    """Whom a question reaches, what it costs, and how exact it will be."""

    file: str
    columns: list[Column]
    bins: int
    rows_cap: int
    epsilon: float
    delta: float
    key_holder: str = Field(description="its name, and whether the cloud is trusted")
    labels: dict[str, str]
    eligible: int = Field(description="active vehicles with these labels, when it was asked")
    sampled: int = Field(description="those of them that it is for")
    enough: int = Field(description="it closes at so many answers")
    vehicles_min: int
    expected: list[ExpectedError] = Field(description="by column, with enough answers")
    is_swamped: bool = Field(description="noise should swamp all means, deviations and histograms")


class QuestionListed(Body):
    """How a question is getting on."""

    name: str
    state: Literal["planning", "open", "closing", "done", "failed", "cancelled"]
    problem: str = Field(description="why it has failed, or what holds it up; empty: nothing")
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


class QuestionShown(QuestionListed, QuestionPreview):
    """A question, and its result."""

    refusals: dict[str, int] = Field(description="how many vehicles gave each reason")
    result: list[ColumnFigures] | None = Field(description="by column; null: it is not done")


def _asked(question: Question) -> dict[str, object]:
    """Return the fields that are not stored as they are shown."""
    definition, terms = read_definition(question.asked), Terms.decode(question.terms)
    expected = expected_errors(definition, question.enough, terms.noise_deviation)
    return {name: getattr(definition, name) for name in Definition.model_fields} | {
        "columns": list(definition.columns),
        "key_holder": question.key_holder_label,
        "delta": terms.delta,
        "vehicles_min": terms.batch_min,
        "expected": list(expected),
        "is_swamped": is_wholly_swamped(expected),
    }


def _listed(question: Question) -> QuestionListed:
    definition, label = read_definition(question.asked), question.key_holder_label
    columns = list(definition.columns)
    return QuestionListed.of(question, file=definition.file, columns=columns, key_holder=label)


def _shown(question: Question) -> QuestionShown:
    result = [ColumnFigures.model_validate(each) for each in question.result or ()]
    return QuestionShown.of(question, result=result or None, **_asked(question))


@router.post("/question-previews", dependencies=WRITE)
def preview_question(body: NewQuestion, plane: Plane) -> QuestionPreview:
    """Say what a question would cost, and what errors to expect. No vehicle is asked."""
    with plane.database.read() as transaction:
        question = rules.draft(transaction, body, plane.key_holders).question
    return QuestionPreview.of(question, **_asked(question))


@router.post("/questions", status_code=201, dependencies=WRITE)
def create_question(body: NewQuestion, caller: Caller, plane: Plane) -> QuestionShown:
    """Ask the fleet about a table. Each vehicle that answers spends ε for good."""
    with plane.database.read() as transaction:
        drafted = rules.draft(transaction, body, plane.key_holders)
    rules.check_worthwhile(drafted, body)
    with plane.change(caller.name) as change:
        question = rules.create(change, drafted, body.hours)
    return _shown(question)


@router.get("/questions", dependencies=READ)
def list_questions(
    plane: Plane, limit: Limit = 50, cursor: NameCursor = None
) -> Page[QuestionListed]:
    """List questions, newest first."""
    query = select(Question).order_by(Question.created_at.desc(), Question.name.desc())
    if cursor is not None:
        at = select(Question.created_at).where(Question.name == cursor).scalar_subquery()
        is_same = and_(Question.created_at == at, Question.name < cursor)
        query = query.where(or_(Question.created_at < at, is_same))
    with plane.database.read() as transaction:
        rows = transaction.scalars(query.limit(limit + 1)).all()
    page, next_cursor = page_of(rows, limit, lambda row: row.name)
    return Page(items=[_listed(row) for row in page], next_cursor=next_cursor)


@router.get("/questions/{name}", dependencies=READ)
def show_question(name: Name, plane: Plane) -> QuestionShown:
    """Show a question's progress or result."""
    with plane.database.read() as transaction:
        return _shown(find(transaction, Question, name))


@router.post("/questions/{name}/close", dependencies=WRITE)
def close_question(name: Name, caller: Caller, plane: Plane) -> QuestionShown:
    """Have the result computed from the answers so far."""
    with plane.change(caller.name) as change:
        question = rules.close(change, name)
    return _shown(question)


@router.post("/questions/{name}/cancel", dependencies=WRITE)
def cancel_question(name: Name, caller: Caller, plane: Plane) -> QuestionShown:
    """End a question without a result; vehicles that have answered get no ε back."""
    with plane.change(caller.name) as change:
        question = rules.cancel(change, name)
    return _shown(question)


@router.delete("/questions/{name}", status_code=204, dependencies=WRITE)
def delete_question(name: Name, caller: Caller, plane: Plane) -> None:
    """Delete a question that has ended, and its result."""
    with plane.change(caller.name) as change:
        rules.remove(change, name)
