"""Queries about tables and models, and their results. The rights are those of jobs."""

from typing import Annotated

from fastapi import Path

from hetertrain_cloud.client import routes
from hetertrain_cloud.control.api.convention import Caller, Limit, NameCursor, Plane, Router, needs
from hetertrain_cloud.control.api.jobs import JobName
from hetertrain_cloud.control.api.versions import VersionNumber
from hetertrain_cloud.control.db.pages import listed, newest_first
from hetertrain_cloud.control.db.query_tables import QueryRow
from hetertrain_cloud.control.queries import rules
from hetertrain_cloud.control.queries.evaluations import NewEvaluation, subject_named
from hetertrain_cloud.control.queries.rules import NewQuestion
from hetertrain_cloud.decisions.private_estimates import (
    ColumnFigures,
    MetricFigures,
    expected_errors,
    expected_metric,
    is_wholly_swamped,
)
from hetertrain_cloud.schemas.fields import Name
from hetertrain_cloud.schemas.pages import Page
from hetertrain_cloud.schemas.queries import (
    EvaluationAsked,
    QuestionListed,
    QuestionPreview,
    QuestionShown,
)
from hetertrain_core.privacy.evaluation import Evaluation
from hetertrain_core.privacy.plan import Terms
from hetertrain_core.privacy.statistics import Definition

router = Router("queries")
READ, WRITE = needs("jobs:read"), needs("jobs:write")
QueryName = Annotated[Name, Path(description="the query's name")]


def _asked(question: QueryRow) -> dict[str, object]:
    """Return the fields that are not stored as they are shown."""
    definition, terms = question.definition, Terms.decode(question.terms)
    found: dict[str, object] = {
        "key_holder": question.key_holder_label,
        "delta": terms.delta,
        "vehicles_min": terms.batch_min,
    }
    if isinstance(definition, Evaluation):
        asked = _evaluation(question, definition, terms)
        found |= {"file": "", "columns": [definition.metric], "bins": 0, "rows_cap": 0}
        is_swamped = asked.expected.mean.is_swamped
        return found | {"expected": [], "is_swamped": is_swamped, "evaluation": asked}
    expected = expected_errors(definition, question.enough, terms.noise_deviation)
    found |= {name: getattr(definition, name) for name in Definition.model_fields}
    return found | {
        "columns": list(definition.columns),
        "expected": list(expected),
        "is_swamped": is_wholly_swamped(expected),
        "evaluation": None,
    }


def _evaluation(question: QueryRow, definition: Evaluation, terms: Terms) -> EvaluationAsked:
    return EvaluationAsked.of(
        definition,
        has_noise=terms.noise_multiplier > 0,
        is_reserved=bool(question.is_reserved),
        expected=expected_metric(definition.metric, question.enough, terms.noise_deviation),
        result=MetricFigures.model_validate(question.result[0]) if question.result else None,
    )


def _listed(question: QueryRow) -> QuestionListed:
    asked = _asked(question).items()
    return QuestionListed.of(
        question, **{n: v for n, v in asked if n in QuestionListed.model_fields}
    )


def _shown(question: QueryRow) -> QuestionShown:
    asked = _asked(question)
    columns = () if asked["evaluation"] else question.result or ()
    result = [ColumnFigures.model_validate(each) for each in columns]
    return QuestionShown.of(question, result=result or None, **asked)


@router.serve(routes.preview_evaluation, WRITE)
def preview_evaluation(
    name: JobName, version: VersionNumber, body: NewEvaluation, plane: Plane
) -> QuestionPreview:
    """Preview a private evaluation's cost and expected error. No vehicle is asked."""
    question = subject_named(plane.stores, name).draft(version, body, plane.key_holders).question
    return QuestionPreview.of(question, **_asked(question))


@router.serve(routes.create_evaluation, WRITE, status_code=201)
def create_evaluation(
    name: JobName, version: VersionNumber, body: NewEvaluation, caller: Caller, plane: Plane
) -> QuestionShown:
    """Ask the vehicles to evaluate a private job's version. From then on it is a query like any
    other, and the version's model is kept.
    """
    return _shown(
        subject_named(plane.stores, name).ask(version, body, plane.key_holders, caller.name)
    )


@router.serve(routes.preview_query, WRITE)
def preview_query(body: NewQuestion, plane: Plane) -> QuestionPreview:
    """Preview a query's cost and expected errors. No vehicle is asked."""
    with plane.database.read() as transaction:
        question = rules.draft(transaction, body, plane.key_holders).question
    return QuestionPreview.of(question, **_asked(question))


@router.serve(routes.create_query, WRITE, status_code=201)
def create_query(body: NewQuestion, caller: Caller, plane: Plane) -> QuestionShown:
    """Query the fleet's tables. Each vehicle that answers spends ε permanently."""
    return _shown(rules.ask(plane.stores, plane.key_holders, caller.name, body))


@router.serve(routes.list_queries, READ)
def list_queries(
    plane: Plane, limit: Limit = 50, cursor: NameCursor = None
) -> Page[QuestionListed]:
    """List queries, newest first."""
    return listed(plane.database, newest_first(QueryRow, cursor), limit, "name", _listed)


@router.serve(routes.show_query, READ)
def show_query(name: QueryName, plane: Plane) -> QuestionShown:
    """Show a query's progress or result."""
    return _shown(plane.database.find(QueryRow, name))


@router.serve(routes.close_query, WRITE)
def close_query(name: QueryName, caller: Caller, plane: Plane) -> QuestionShown:
    """Close a query, and compute its result from the answers so far."""
    with plane.change(caller.name) as change:
        question = rules.close(change, name)
    return _shown(question)


@router.serve(routes.cancel_query, WRITE)
def cancel_query(name: QueryName, caller: Caller, plane: Plane) -> QuestionShown:
    """Cancel a query without a result; vehicles that have answered get no ε back."""
    with plane.change(caller.name) as change:
        question = rules.cancel(change, name)
    return _shown(question)


@router.serve(routes.delete_query, WRITE)
def delete_query(name: QueryName, caller: Caller, plane: Plane) -> None:
    """Delete a query that has ended, and its result."""
    with plane.change(caller.name) as change:
        rules.remove(change, name)
