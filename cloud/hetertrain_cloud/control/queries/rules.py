"""What operators may do with queries."""

import hashlib
import json
import secrets
from collections.abc import Container, Iterable
from dataclasses import dataclass
from datetime import timedelta
from functools import cache
from typing import Annotated, Self

from pydantic import Field, field_validator, model_validator
from sqlalchemy import Text, cast, delete, func, insert, select
from sqlalchemy.orm import Session as Transaction

from hetertrain_cloud.control.db.audit import Change
from hetertrain_cloud.control.db.problems import ProblemError, conflict
from hetertrain_cloud.control.db.query_tables import Addressee, QueryRow
from hetertrain_cloud.control.db.tables import AuditHead, Node
from hetertrain_cloud.control.stores import Stores
from hetertrain_cloud.decisions.private_estimates import (
    expected_errors,
    expected_metric,
    is_wholly_swamped,
)
from hetertrain_cloud.key_holder.key_holders import KeyHolders, NamedKeyHolder
from hetertrain_cloud.schemas.fields import Body, Labels, Name
from hetertrain_cloud.text.query_text import EPSILON_MAX, UNFINISHED
from hetertrain_core.base.errors import PrivacyError, SettingsError
from hetertrain_core.base.text import many
from hetertrain_core.privacy.accounting import DELTA, DELTA_MAX, DELTA_MIN
from hetertrain_core.privacy.evaluation import Evaluation
from hetertrain_core.privacy.plan import BATCH_MAX, BATCH_MIN, Scope, Terms, make_terms
from hetertrain_core.privacy.records import explain, sha256
from hetertrain_core.privacy.statistics import (
    BINS,
    BINS_MAX,
    COLUMNS_MAX,
    ROWS_CAP,
    ROWS_CAP_MAX,
    Column,
    Definition,
    FileName,
    for_vehicles,
    why_unanswerable,
)

UNFINISHED_MAX, QUESTIONS_MAX = 8, 1000
REASONS_MAX, OTHER_REASONS = 8, "other reasons"
Vehicles = Annotated[int, Field(ge=2, le=BATCH_MAX)]


class Asking(Body):
    """Whom to ask, whatever the question."""

    name: Name | None = Field(None, description="unset: a random one")
    labels: Labels = Field({}, description="only vehicles with all of these labels")
    sample: Vehicles = Field(
        BATCH_MAX, description="if more vehicles are eligible, sample this many at random"
    )
    enough: Vehicles | None = Field(
        None, description="close after this many answers; unset: when all have answered"
    )


class NewQuestion(Asking):
    """What to ask, of whom, and at what cost."""

    file: FileName = Field(
        description="a table or log in each vehicle's data folder, or recordings:JOB; the files of "
        "a shell pattern are read together",
        examples=["trips.csv"],
    )
    columns: list[Column] = Field(min_length=1, max_length=COLUMNS_MAX)
    bins: int = Field(BINS, ge=1, le=BINS_MAX)
    rows_cap: int = Field(
        ROWS_CAP, ge=1, le=ROWS_CAP_MAX, description="cap on the rows counted for one vehicle"
    )
    epsilon: float = Field(
        gt=0, le=EPSILON_MAX, description="the ε that each vehicle spends, over all columns"
    )
    delta: float = Field(DELTA, ge=DELTA_MIN, le=DELTA_MAX)
    key_holder: Name | None = Field(
        None,
        description="the key holder's name; unset: the cloud's own, so the cloud must be trusted",
    )
    vehicles_min: Vehicles = Field(BATCH_MIN, description="minimum number of answers for a result")
    hours: float = Field(24.0, gt=0, le=24 * 90, description="maximum time that it stays open")

    @field_validator("file")
    @classmethod
    def _check_file(cls, file: str) -> str:
        if reason := why_unanswerable(file):
            raise ValueError(reason)
        return file

    @model_validator(mode="after")
    def _check(self) -> Self:
        try:
            self.definition()
        except ValueError as error:
            raise ValueError(explain(error)) from error
        if (last := self.enough or self.sample) > self.sample:
            raise ValueError(
                f"it would wait for {last:,} answers, but asks {self.sample:,} vehicles"
            )
        if last < self.vehicles_min:
            needed = f"a result needs at least {self.vehicles_min:,}"
            raise ValueError(f"it would close after {last:,} answers, but {needed}")
        return self

    def definition(self) -> Definition:
        """Return the part that vehicles get."""
        columns = tuple(self.columns)
        plain = Definition(file=self.file, columns=columns, bins=self.bins, rows_cap=self.rows_cap)
        return for_vehicles(plain)


@dataclass(frozen=True, slots=True)
class Cost:
    """What a question's plan is to say."""

    epsilon: float | None
    """None: masks without noise."""
    delta: float
    key_holder: str | None
    vehicles_min: int


@dataclass(frozen=True, slots=True)
class QueryDraft:
    """A question that is not stored, and its vehicles."""

    question: QueryRow
    nodes: list[str]
    is_swamped: bool
    """Noise is expected to swamp the whole result."""


def shuffled(instance: str, nodes: Iterable[str]) -> list[str]:
    """Return nodes in a question's random order."""
    return sorted(nodes, key=lambda node: hashlib.sha256(f"{instance} {node}".encode()).digest())


def draft(transaction: Transaction, wanted: NewQuestion, key_holders: KeyHolders) -> QueryDraft:
    """Work out whom a question would reach, and with how much noise.

    Raises:
        ProblemError: 409, there are too few vehicles; 422, the key holder or ε is unusable.
    """
    cost = Cost(wanted.epsilon, wanted.delta, wanted.key_holder, wanted.vehicles_min)
    return draft_any(transaction, wanted, wanted.definition(), cost, key_holders)


def draft_any(
    transaction: Transaction,
    wanted: Asking,
    definition: Definition | Evaluation,
    cost: Cost,
    key_holders: KeyHolders,
    excluded: Container[str] = (),
) -> QueryDraft:
    """Do as ``draft`` does, for either kind of question; ``excluded`` vehicles are not asked."""
    instance = secrets.token_hex(16)
    name = wanted.name or f"q-{instance[:6]}"
    holder = _key_holder(key_holders, cost.key_holder)
    try:
        terms = make_terms(
            Scope(purpose="statistics", subject=name, digest=sha256(definition.encode())),
            size=definition.size,
            clip=definition.clip,
            epsilon=cost.epsilon,
            delta=cost.delta,
            reports=1,
            batch_min=cost.vehicles_min,
            batches=1,
            instance=instance,
        )
    except PrivacyError as error:
        raise ProblemError(422, "terms_invalid", error.detail) from error
    eligible = [node for node in _eligible(transaction, wanted.labels) if node not in excluded]
    needed = wanted.enough or cost.vehicles_min
    if len(eligible) < needed:
        which = " with these labels" if wanted.labels else ""
        text = f"the fleet has {many(len(eligible), 'active vehicle')}{which}"
        aim = "closes only after" if wanted.enough else "has a result only with"
        raise conflict("too_few_vehicles", f"{text}, and the query {aim} {needed:,} answers")
    nodes = shuffled(instance, eligible)[: wanted.sample]
    question = QueryRow(
        name=name,
        instance=instance,
        asked=definition.model_dump(mode="json"),
        epsilon=cost.epsilon or 0.0,
        terms=terms.encode(),
        key_holder=holder.name,
        key_holder_label=holder.label,
        labels=wanted.labels,
        eligible=len(eligible),
        sampled=len(nodes),
        enough=wanted.enough or len(nodes),
        state="planning",
    )
    if isinstance(definition, Evaluation):
        figures = expected_metric(definition.metric, question.enough, terms.noise_deviation)
        return QueryDraft(question, nodes, figures.mean.is_swamped)
    expected = expected_errors(definition, question.enough, terms.noise_deviation)
    return QueryDraft(question, nodes, is_wholly_swamped(expected))


def _key_holder(key_holders: KeyHolders, name: str | None) -> NamedKeyHolder:
    try:
        return key_holders.reach(name)
    except SettingsError as error:
        raise ProblemError(422, "key_holder_unknown", str(error)) from error


def _eligible(transaction: Transaction, labels: dict[str, str]) -> list[str]:
    query = select(Node.name, cast(Node.labels, Text))
    rows = transaction.execute(query.where(Node.state == "active", Node.role == "vehicle"))
    fits = cache(lambda text: labels.items() <= json.loads(text).items())  # Many have the same.
    return [name for name, text in rows if fits(text)]


def create(change: Change, drafted: QueryDraft, hours: float) -> QueryRow:
    """Store a question; the leader takes it from there.

    Raises:
        ProblemError: 409, its name is in use, or there are too many.
    """
    transaction, question = change.transaction, drafted.question
    transaction.scalars(select(AuditHead).with_for_update()).one()  # Replicas count in turn.
    if transaction.get(QueryRow, question.name) is not None:
        raise conflict("question_exists", f"there is already a query {question.name}")
    count = select(func.count()).select_from(QueryRow)
    if transaction.scalars(count.where(QueryRow.state.in_(UNFINISHED))).one() >= UNFINISHED_MAX:
        text = f"{UNFINISHED_MAX} queries are open: close or cancel one"
        raise conflict("too_many_questions", text)
    if transaction.scalars(count).one() >= QUESTIONS_MAX:
        raise conflict("too_many_questions", f"{QUESTIONS_MAX:,} queries are kept: delete one")
    question.created_by, question.created_at = change.actor, change.now
    question.closes_at = change.now + timedelta(hours=hours)
    change.add(question, "question_created")
    rows = [{"question": question.name, "node": node} for node in drafted.nodes]
    transaction.execute(insert(Addressee), rows)
    return question


def vehicles_min(question: QueryRow) -> int:
    """Return how many answers a result needs."""
    return Terms.decode(question.terms).batch_min


def close(change: Change, name: str) -> QueryRow:
    """Have the result computed from the answers so far.

    Raises:
        ProblemError: 404; 409, it is not open, or has too few answers.
    """
    question = _in_state(change, name, "open")
    if question.answered < vehicles_min(question):
        text = f"{name} has {many(question.answered, 'answer')}, and a result needs"
        raise conflict("too_few_answers", f"{text} {vehicles_min(question)}: wait, or cancel it")
    question.closes_at = min(question.closes_at, change.now)
    move(change, question, "closing", "question_closed")
    return question


def cancel(change: Change, name: str) -> QueryRow:
    """End a question without a result. Vehicles that have answered get no ε back.

    Raises:
        ProblemError: 404; 409, it has ended.
    """
    question = _in_state(change, name, *UNFINISHED)
    finish(change, question, "cancelled")
    return question


def remove(change: Change, name: str) -> None:
    """Delete a question that has ended, and its result.

    Raises:
        ProblemError: 404; 409, it has not ended, its key holder has yet to be told so, or it is
            part of a job's record.
    """
    question = _in_state(change, name, "done", "failed", "cancelled")
    if question.job is not None and (question.plan or question.is_reserved):
        text = f"{name} counts in the ε of the job {question.job}: delete that first"
        raise conflict("question_in_use", text)
    if question.has_key:
        text = f"the key holder {question.key_holder} has yet to delete the key of {name}"
        raise conflict("question_ending", f"{text}: try again later")
    change.note("question_deleted", question, before=question.audited())
    change.transaction.delete(question)


def detach(change: Change, job: str) -> None:
    """Cancel the evaluations of a job that is being deleted, and let their results stand alone."""
    mine = select(QueryRow).where(QueryRow.job == job).with_for_update()
    for question in change.transaction.scalars(mine).all():
        if question.state in UNFINISHED:
            finish(change, question, "cancelled", "its job was deleted")
        question.job = None


def files_in_use(transaction: Transaction) -> set[str]:
    """Return the SHA-256 of the files that vehicles may fetch for an evaluation."""
    found = transaction.scalars(select(QueryRow).where(QueryRow.state.in_(UNFINISHED)))
    asked = [each.definition for each in found]
    return {
        file
        for each in asked
        if isinstance(each, Evaluation)
        for file in (each.model, each.package)
    }


def _in_state(change: Change, name: str, *states: str) -> QueryRow:
    question = change.find(QueryRow, name)
    if question.state not in states:
        text = f"{name} is {question.state}, but must be {' or '.join(states)}"
        raise conflict("question_state", text)
    return question


def move(change: Change, question: QueryRow, state: str, action: str) -> None:
    """Put a question into another state, and note that."""
    before = question.audited()
    question.state, question.problem = state, ""
    change.note(action, question, before=before, after=question.audited())


def finish(change: Change, question: QueryRow, state: str, problem: str = "") -> None:
    """End a question, and delete its reports."""
    move(change, question, state, f"question_{state}")
    question.problem, question.closes_at = problem, min(question.closes_at, change.now)
    change.transaction.execute(delete(Addressee).where(Addressee.question == question.name))


def note_refusal(transaction: Transaction, question: QueryRow, node: str, reason: str) -> None:
    """Count a vehicle out."""
    if reason not in question.refusals and len(question.refusals) >= REASONS_MAX:
        reason = OTHER_REASONS
    question.refusals = question.refusals | {reason: question.refusals.get(reason, 0) + 1}
    question.refused += 1
    mine = (Addressee.question == question.name) & (Addressee.node == node)
    transaction.execute(delete(Addressee).where(mine))


def ask(stores: Stores, key_holders: KeyHolders, actor: str, wanted: NewQuestion) -> QueryRow:
    """Draft a question without holding a lock, and then store it.

    Raises:
        ProblemError: as ``draft`` and ``create``.
    """
    with stores.database.read() as transaction:
        drafted = draft(transaction, wanted, key_holders)
    with stores.change(actor) as change:
        return create(change, drafted, wanted.hours)
