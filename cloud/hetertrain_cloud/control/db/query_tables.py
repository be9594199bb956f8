"""The tables of fleet statistics."""

from datetime import datetime

from sqlalchemy import JSON, Double, ForeignKey, LargeBinary, String, Text
from sqlalchemy.orm import Mapped, mapped_column

from hetertrain_cloud.control.db.tables import NAME_CHARACTERS_MAX, Json, Table, UtcTime
from hetertrain_core.privacy.evaluation import Evaluation
from hetertrain_core.privacy.statistics import Definition, read_definition

_NAME = String(NAME_CHARACTERS_MAX)


class QueryRow(Table):
    """A question, and in the end its result."""

    __tablename__ = "question"
    NOUN = "question"
    AUDITED = ("state", "asked", "epsilon", "key_holder", "labels", "sampled", "answered")

    name: Mapped[str] = mapped_column(_NAME, primary_key=True)
    instance: Mapped[str] = mapped_column(String(32))
    """Random: a name may be used again, and a plan may not."""
    asked: Mapped[Json] = mapped_column(JSON)
    """Its ``definition``."""
    epsilon: Mapped[float] = mapped_column(Double)
    """0: an evaluation without noise."""
    terms: Mapped[bytes] = mapped_column(LargeBinary)
    plan: Mapped[bytes | None] = mapped_column(LargeBinary)
    key_holder: Mapped[str] = mapped_column(_NAME)
    key_holder_label: Mapped[str] = mapped_column(Text)
    has_key: Mapped[bool] = mapped_column(default=True)
    """The key holder may hold a key for it."""
    labels: Mapped[dict[str, str]] = mapped_column(JSON)
    eligible: Mapped[int] = mapped_column()
    sampled: Mapped[int] = mapped_column()
    enough: Mapped[int] = mapped_column()
    answered: Mapped[int] = mapped_column(default=0)
    refused: Mapped[int] = mapped_column(default=0)
    refusals: Mapped[dict[str, int]] = mapped_column(JSON, default=dict)
    """How many vehicles gave each of the first reasons."""
    state: Mapped[str] = mapped_column(String(16))
    problem: Mapped[str] = mapped_column(Text, default="")
    result: Mapped[list[Json] | None] = mapped_column(JSON(none_as_null=True))
    created_by: Mapped[str] = mapped_column(_NAME)
    created_at: Mapped[datetime] = mapped_column(UtcTime)
    closes_at: Mapped[datetime] = mapped_column(UtcTime)
    job: Mapped[str | None] = mapped_column(_NAME)
    """Whose version it evaluates; None: it is about a table, or the job was deleted."""
    model_digest: Mapped[str | None] = mapped_column(String(64))
    """Of the evaluated weights."""
    is_reserved: Mapped[bool | None] = mapped_column()
    """It is the evaluation that the job has reserved its share of ε for."""

    @property
    def definition(self) -> Definition | Evaluation:
        """What vehicles are asked."""
        is_evaluation = "metric" in self.asked
        return (
            Evaluation.model_validate(self.asked) if is_evaluation else read_definition(self.asked)
        )


class Addressee(Table):
    """A vehicle that a question is for, until the question ends. One that refuses is deleted."""

    __tablename__ = "question_addressee"

    question: Mapped[str] = mapped_column(ForeignKey("question.name"), primary_key=True)
    node: Mapped[str] = mapped_column(_NAME, primary_key=True)
    report: Mapped[bytes | None] = mapped_column(LargeBinary)
    """Masked; None: it has not replied."""
