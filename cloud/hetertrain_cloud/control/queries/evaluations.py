"""Private evaluation: the query "evaluate version N", asked by an operator or at a job's end."""

import re
import secrets
from dataclasses import dataclass

from pydantic import Field
from sqlalchemy import select

from hetertrain_cloud.control.db.problems import ProblemError, conflict, not_found
from hetertrain_cloud.control.db.query_tables import QueryRow
from hetertrain_cloud.control.db.shared_tables import JobPlacement
from hetertrain_cloud.control.db.tables import Job
from hetertrain_cloud.control.jobs.headline import declared_headline
from hetertrain_cloud.control.jobs.models import model_file
from hetertrain_cloud.control.jobs.private_jobs import privacy_of
from hetertrain_cloud.control.queries import rules
from hetertrain_cloud.control.stores import Stores
from hetertrain_cloud.key_holder.key_holders import KeyHolders
from hetertrain_cloud.schemas.fields import Word
from hetertrain_cloud.schemas.job_specification import Bounds
from hetertrain_cloud.schemas.options.privacy_options import PrivacyOptions
from hetertrain_cloud.store.checkpoints import metadata_of
from hetertrain_cloud.store.file_store import store_file
from hetertrain_cloud.store.records.code_record import code_at
from hetertrain_cloud.text.query_text import UNFINISHED
from hetertrain_core.evaluation.names import Direction
from hetertrain_core.privacy.evaluation import SECONDS_MAX, SECONDS_MIN, Evaluation
from hetertrain_core.privacy.records import explain
from hetertrain_core.privacy.statistics import Column
from hetertrain_core.protocol.private import PRIVATE_NEED
from hetertrain_core.storage.files import sha256_of

HOURS = 72.0
"""Long enough for cars that are parked over a weekend."""
_FRACTION = re.compile(
    r"((val|test|balanced|macro|micro|mean|roc|pr|top_?\d+)_)*"
    r"(accuracy|acc|auc|auroc|f1|precision|recall|r2|m?iou|map(_?(50|75))?|dice|error_rate)"
)
"""Names of metrics that lie between 0 and 1, if the model is of any use."""
NO_METRIC = "its task declares no headline_metric: set that in the task or in the job's file"


class NewEvaluation(rules.Asking):
    """Which metric to ask for, of whom, and at what cost."""

    metric: Word | None = Field(None, description="unset: the job's headline metric")
    bounds: Bounds | None = Field(
        None,
        description="each vehicle's value is clamped to these; unset: the job's headline_bounds, "
        "or 0 and 1 for names such as accuracy",
        examples=[[0, 5]],
    )
    epsilon: float | None = Field(
        None,
        gt=0,
        le=100,
        description="the ε that each vehicle spends, beyond the job's ε; unset: the job's "
        "reserve, or no noise if the job has none",
    )
    seconds: float | None = Field(
        None,
        ge=SECONDS_MIN,
        le=SECONDS_MAX,
        description="the fixed time of each answer; unset: the job's evaluation_seconds",
    )
    hours: float = Field(HOURS, gt=0, le=24 * 90, description="maximum time that it stays open")
    allow_swamped: bool = Field(False, description="ask even if noise will dominate the result")


@dataclass(frozen=True, slots=True)
class EvaluatedJob:
    """A private job, and its evaluations so far, oldest first."""

    stores: Stores
    job: Job
    privacy: PrivacyOptions
    questions: list[QueryRow]

    @classmethod
    def of(cls, stores: Stores, job: Job) -> EvaluatedJob | None:
        """Read them; None: the job is plain."""
        if (privacy := privacy_of(job)) is None:
            return None
        query = select(QueryRow).where(QueryRow.job == job.name).order_by(QueryRow.created_at)
        with stores.database.read() as transaction:
            return cls(stores, job, privacy, list(transaction.scalars(query)))

    @property
    def is_due(self) -> bool:
        """Whether its last version has yet to be evaluated without anybody asking."""
        return bool(self.privacy.evaluation_share) and not any(
            each.is_reserved for each in self.questions
        )

    def declared(self) -> tuple[str | None, Direction | None]:
        """Return the metric and direction of job or task, or those fixed by the cloud's data."""
        name, direction = map(self.job.specification.get, ("headline_metric", "headline_direction"))
        noted = self.stores.history(self.job.name).noted_headline()
        if noted is not None and noted.headline and name in (None, noted.name):
            return noted.name, direction or noted.direction
        name, direction = declared_headline(self.stores, self.job)
        return name or (noted.name if noted else None), direction

    def metric(self, name: str | None = None, bounds: tuple[float, ...] | None = None) -> Column:
        """Complete a metric and its bounds from the job's.

        Raises:
            ProblemError: 422, one of them is unknown.
        """
        headline, _ = self.declared()
        if name is None and headline is None:
            raise ProblemError(422, "metric_unknown", NO_METRIC)
        if headline is not None and name in (None, headline):
            name, bounds = headline, bounds or self.job.specification.get("headline_bounds")
        assert name is not None, "it was given, or is the headline's"
        if bounds is None and not _FRACTION.fullmatch(name.lower()):
            text = f"the bounds of {name} are unknown: give --bounds LOW:HIGH"
            raise ProblemError(422, "bounds_unknown", text)
        low, high = bounds or (0.0, 1.0)
        try:
            return Column(name=name, low=low, high=high)
        except ValueError as error:
            raise ProblemError(422, "metric_unknown", explain(error)) from error

    def reserve(self) -> float | None:
        """Return the ε that the job has set aside; None: it has no noise.

        Raises:
            ProblemError: 409, there is none to spend now.
        """
        if self.privacy.epsilon is None:
            return None
        name, advice = self.job.name, "give --epsilon, which adds to the job's ε"
        if not self.privacy.evaluation_share:
            raise conflict("no_reserve", f"{name} has reserved no ε for evaluation: {advice}")
        if spent := [each.name for each in self.questions if has_reserve(each)]:
            raise conflict("no_reserve", f"{spent[0]} has used the reserve of {name}: {advice}")
        if self.job.state != "completed" and self.job.wanted != "stopped":
            raise conflict("no_reserve", f"the reserve of {name} is for its last version: {advice}")
        return self.privacy.evaluation_epsilon

    def draft(
        self, version: int, wanted: NewEvaluation, key_holders: KeyHolders
    ) -> rules.QueryDraft:
        """Work out whom an evaluation would reach, and with how much noise.

        Raises:
            ProblemError: 404, the model is not kept; 409 or 422, it cannot be asked.
        """
        stores, specification = self.stores, self.job.specification
        if specification["task"] is None:
            raise conflict("no_task", f"{self.job.name} has no task that vehicles could run")
        if (row := stores.history(self.job.name).row(version)) is None:
            raise not_found("version", version)
        metric = self.metric(wanted.metric, wanted.bounds)
        epsilon = wanted.epsilon or self.reserve()
        file = model_file(stores.models(self.job.name), version)
        definition = Evaluation(
            job=self.job.name,
            version=version,
            model=sha256_of(file),
            task=self.job.task_of(code_at(stores.history(self.job.name), version).code.number),
            package=row["package"] or "",
            needs=(*specification.get("needs", ()), PRIVATE_NEED),
            metric=metric,
            seconds=wanted.seconds or self.privacy.evaluation_seconds,
        )
        labels = specification["eligible_labels"]
        if (labels | wanted.labels) != (wanted.labels | labels):
            raise conflict("too_few_vehicles", "these labels contradict the job's eligible_labels")
        name = f"{self.job.name[:32]}-v{version}-{secrets.token_hex(2)}"
        asking = wanted.model_copy(
            update={"name": wanted.name or name, "labels": labels | wanted.labels}
        )
        if min(asking.enough or asking.sample, asking.sample) < self.privacy.batch_min:
            text = f"a result needs {self.privacy.batch_min} answers, the job's batch_min"
            raise ProblemError(422, "terms_invalid", text)
        cost = rules.Cost(
            epsilon, self.privacy.delta, self.privacy.key_holder, self.privacy.batch_min
        )
        with stores.database.read() as transaction:
            drafted = rules.draft_any(
                transaction, asking, definition, cost, key_holders, self.job.excluded or ()
            )
        question = drafted.question
        question.job, question.model_digest = self.job.name, metadata_of(file)["digest"]
        is_last = epsilon is not None or self.job.state == "completed"
        question.is_reserved = wanted.epsilon is None and is_last
        return drafted

    def ask(
        self, version: int, wanted: NewEvaluation, key_holders: KeyHolders, actor: str
    ) -> QueryRow:
        """Store an evaluation, and offer its model to vehicles. The model is kept from then on.

        Raises:
            ProblemError: as ``draft`` and ``rules.create``.
        """
        stores = self.stores
        drafted = self.draft(version, wanted, key_holders)  # Refuse before anything is kept.
        # A reserve has no other use.
        if drafted.is_swamped and not (wanted.allow_swamped or drafted.question.is_reserved):
            advice = "raise epsilon, ask more vehicles, or set allow_swamped"
            raise conflict("result_swamped", f"noise would dominate the whole result: {advice}")
        store_file(
            model_file(stores.models(self.job.name), version, is_promoted=True), stores.files
        )
        drafted = self.draft(version, wanted, key_holders)
        with stores.change(actor) as change:
            if change.find(Job, self.job.name).created_at != self.job.created_at:  # Locks it.
                raise not_found("job", self.job.name)
            reserved = select(QueryRow.name).where(QueryRow.job == self.job.name)
            now = change.transaction.scalars(reserved.where(QueryRow.is_reserved.is_(True)))
            if drafted.question.is_reserved and set(now) - {each.name for each in self.questions}:
                raise conflict("no_reserve", f"{self.job.name} has just been given an evaluation")
            return rules.create(change, drafted, wanted.hours)

    def last_version(self) -> int | None:
        """Return the version with which the job has completed; None: it has not, the shared store
        lacks it so far, or it is the untrained one.
        """
        if self.job.state != "completed":
            return None
        if self.stores.objects is not None:
            with self.stores.database.read() as transaction:
                placement = transaction.get(JobPlacement, self.job.name)
            if placement is not None and not placement.is_published:
                return None
        return self.stores.history(self.job.name).newest() or None


def has_reserve(question: QueryRow) -> bool:
    """Tell whether vehicles may have paid, or may yet pay, for a question from a job's reserve."""
    return bool(question.is_reserved and (question.plan or question.state in UNFINISHED))


def subject_named(stores: Stores, name: str) -> EvaluatedJob:
    """Read a private job and its evaluations.

    Raises:
        ProblemError: 404; 409, the job is plain.
    """
    job = stores.database.find(Job, name)
    if (subject := EvaluatedJob.of(stores, job)) is None:
        text = f"{name} is a plain job, whose nodes evaluate it with evaluate_on_nodes"
        raise conflict("job_not_private", text)
    return subject
