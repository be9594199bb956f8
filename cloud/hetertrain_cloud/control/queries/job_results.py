"""A job's history together with its private evaluations, which the control plane keeps.

An aggregator alone writes its history, and has ended when the last version is evaluated. So readers
join the two, and get records like those of a plain job's evaluations on nodes.
"""

from collections.abc import Iterable
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any

from hetertrain_cloud.control.db.problems import ProblemError
from hetertrain_cloud.control.db.query_tables import QueryRow
from hetertrain_cloud.control.db.tables import Job
from hetertrain_cloud.control.jobs.discarded import ancestry_of, surviving_best
from hetertrain_cloud.control.jobs.headline import JobHeadline, job_headline
from hetertrain_cloud.control.jobs.models import evaluated
from hetertrain_cloud.control.queries.evaluations import EvaluatedJob, NewEvaluation
from hetertrain_cloud.control.stores import Stores
from hetertrain_cloud.decisions import private_estimates as estimates
from hetertrain_cloud.decisions.private_estimates import MetricFigures, expected_metric
from hetertrain_cloud.key_holder.key_holders import KeyHolders
from hetertrain_cloud.store.ancestry import Ancestry
from hetertrain_cloud.store.best_again import choose_again
from hetertrain_cloud.store.history import ALL, JobHistory
from hetertrain_cloud.store.records.code_record import code_at
from hetertrain_cloud.store.records.evaluation_record import EvaluationRecord, Source
from hetertrain_cloud.store.records.privacy_record import VersionPrivacy, privacy_of
from hetertrain_cloud.text import evaluation_text
from hetertrain_cloud.text.query_text import UNFINISHED
from hetertrain_core.evaluation.evaluation import Figure, Headline, Summary
from hetertrain_core.evaluation.names import direction_of
from hetertrain_core.privacy.accounting import compose, epsilon_of, mu_of
from hetertrain_core.privacy.evaluation import CLIP
from hetertrain_core.privacy.plan import Terms


@dataclass(frozen=True, slots=True, kw_only=True)
class PrivateRecord(EvaluationRecord):
    """A version's private evaluations: the newest of each metric, or one that is open."""

    question: str
    """The newest of them."""
    estimates: dict[str, MetricFigures]


class JobResults(JobHistory):
    """Reads as ``JobHistory`` does. Where the cloud's own data has given metrics, those decide."""

    def __init__(self, stores: Stores, job: Job) -> None:
        self._stores, self._job, self._history = stores, job, stores.history(job.name)
        self.subject = EvaluatedJob.of(stores, job)
        self.questions = [] if self.subject is None else self.subject.questions
        labels = job.specification["eligible_labels"].items()
        self._whole = [each for each in self.questions if each.labels.items() <= labels]
        """Those that were for all of the job's vehicles."""
        self._done: dict[int, PrivateRecord] = {}
        for question in self._whole:
            if question.state == "done":
                version = question.asked["version"]
                self._done[version] = _record(question, self._done.get(version))
        self._open = [_record(each) for each in self._whole[::-1] if each.state in UNFINISHED]
        self._decides = bool(self._done) and not self._history.metrics(1)

    def _read(self, query: str, **values: object) -> list[dict[str, Any]]:
        return self._history._read(query, **values)  # of our own base class

    def _rows(self) -> list[dict[str, Any]]:
        """Return the evaluations as rows of the table ``metrics``, oldest first."""
        rows = (self.row(version) for version in sorted(self._done))
        return [row for row in rows if row is not None and row["metrics"]]

    def _versions(self, columns: str, before: int | None, limit: int) -> list[dict[str, Any]]:
        rows = super()._versions(columns, before, limit)
        if not self._decides:
            return rows
        return [row | {"metrics": self.measured(row["version"]) or None} for row in rows]

    def metrics(self, limit: int = ALL) -> list[dict[str, Any]]:
        """See ``JobHistory``."""
        return self._rows()[-limit:] if self._decides else super().metrics(limit)

    def measured(self, version: int) -> dict[str, float]:
        """See ``JobHistory``."""
        if not self._decides:
            return super().measured(version)
        return self._done[version].summary.metrics if version in self._done else {}

    def metrics_after(self, version: int, limit: int) -> list[dict[str, Any]]:
        """See ``JobHistory``."""
        if not self._decides:
            return super().metrics_after(version, limit)
        return [row for row in self._rows() if row["version"] > version][:limit]

    def thinned_metrics(self, points: int) -> list[dict[str, Any]]:
        """See ``JobHistory``; of more private evaluations than ``points``, the newest."""
        return self.metrics(points) if self._decides else super().thinned_metrics(points)

    def evaluations(
        self, versions: Iterable[int], source: Source | None = None
    ) -> dict[int, EvaluationRecord]:
        """See ``JobHistory``."""
        wanted = set(versions)
        stored = super().evaluations(wanted, source)
        if source == "cloud":
            return stored
        known = {each.version: each for each in self._open} | self._done
        found: dict[int, EvaluationRecord] = {v: each for v, each in known.items() if v in wanted}
        # The cloud records an evaluation also if the task has no data there.
        return found | {v: e for v, e in stored.items() if e.summary.figures or v not in found}

    def newest_evaluations(self, source: Source, limit: int) -> list[EvaluationRecord]:
        """See ``JobHistory``; of private ones, the newest open one comes first."""
        if source == "cloud" or self.subject is None:
            return super().newest_evaluations(source, limit)
        done = [self._done[version] for version in sorted(self._done, reverse=True)]
        found: list[EvaluationRecord] = [*self._open[:1], *done]
        return found[:limit]

    @cached_property
    def _headline(self) -> JobHeadline:
        if self.subject is None or self._history.metrics(1):
            return job_headline(self._stores, self._job)
        name, direction = self.subject.declared()
        first = (metric for record in self._done.values() for metric in record.estimates)
        if (name := name or next(first, None)) is None:
            return JobHeadline()
        if (direction := direction or direction_of(name)) is None:
            return JobHeadline(undirected=name)
        return JobHeadline(Headline(name, direction) if self._decides else self._history.headline())

    def headline(self) -> Headline | None:
        """See ``JobHistory``; if none is declared, the first metric that was evaluated."""
        return self._headline.headline

    @property
    def undirected(self) -> str:
        """The name of the headline metric if its direction is unknown, or else an empty text."""
        return self._headline.undirected

    @cached_property
    def ancestry(self) -> Ancestry:
        """Tells which versions are discarded."""
        return ancestry_of(self._stores, self._job)

    def best(self) -> int | None:
        """Return the best version that is not discarded. Of private evaluations it is the newest
        version, unless an older one is better beyond both intervals: else the noise would choose.
        """
        headline, models = self.headline(), self._stores.models(self._job.name)
        if self.undirected:
            return None
        if not self._headline.is_applied:  # The aggregator will choose the same when it starts.
            return choose_again(self._history, headline, self.ancestry.surviving(evaluated(models)))
        if not self._decides or headline is None:
            return surviving_best(self._stores, self._job, self.ancestry)
        first = code_at(self._history).first_version  # Other code has other metrics.
        scores = {
            version: sorted(map(headline.score, (found.mean.low, found.mean.high)))
            for version, record in self._done.items()
            if version >= first
            and not self.ancestry.is_discarded(version)
            and headline.name in record.summary.figures
            and (found := record.estimates[headline.name])
        }
        if not scores and first and (self.row(first) or {}).get("rolled_back_to") is not None:
            return None if self.ancestry.is_discarded(first) else first
        floor = max((least for least, _ in scores.values()), default=0.0)
        return max((v for v, (_, most) in scores.items() if most >= floor), default=None)

    def newest_means(self) -> dict[str, estimates.Figure]:
        """Return the private evaluation that is the job's newest measurement, by metric."""
        rows = self.metrics(1) if self._decides else []
        records = [self._done[row["version"]] for row in rows]
        return {
            name: each.estimates[name].mean for each in records for name in each.summary.figures
        }

    def costs(self, versions: Iterable[int]) -> dict[int, VersionPrivacy]:
        """Return what versions have cost, with the evaluations of them and of earlier ones."""
        found = privacy_of(self._history, versions)
        if self.subject is None:
            return found
        privacy = self.subject.privacy
        reserve = privacy.evaluation_mu
        asked = [
            (each, Terms.decode(each.terms).mu())
            for each in self.questions
            if each.plan is not None
        ]
        for version, cost in found.items():
            if cost.epsilon is not None and cost.epsilon_max is not None:
                mine = [(each, mu) for each, mu in asked if each.asked["version"] <= version]
                beyond = [mu for each, mu in mine if not each.is_reserved]
                found[version] = replace(
                    cost,
                    epsilon=_plus(cost.epsilon, [mu for _, mu in mine], cost.delta),
                    epsilon_max=_plus(cost.epsilon_max, [reserve, *beyond], cost.delta),
                )
        return found

    def awaited(self, key_holders: KeyHolders) -> str:
        """Say which evaluation a release without a version must wait for; empty: none."""
        if self.subject is None or self._history.metrics(1):
            return ""
        if found := next(
            (e for e in self._open if not self.ancestry.is_discarded(e.version)), None
        ):
            name, version = found.question, found.version
            return (
                f"the evaluation of version {version} is still open, with "
                f"{found.summary.answered:,} of {found.needed:,} answers: "
                f"wait for it, or use the answers so far with hetertrain query close {name}"
            )
        is_next = self.subject.is_due and self._job.state == "completed" and self.newest()
        return (
            "the last version is about to be evaluated"
            if is_next and not self._obstacle(key_holders)
            else ""
        )

    def warnings(self, key_holders: KeyHolders) -> list[str]:
        """Say why the job may end without a metric, or what qualifies its newest one."""
        subject, found = self.subject, []
        if subject is None:
            return []
        if subject.is_due and (obstacle := self._obstacle(key_holders)):
            found.append(f"the vehicles will not evaluate its last version, because {obstacle}")
        elif subject.is_due and not self.newest() and self._expects_swamped(subject):
            found.append(
                "noise will dominate the evaluation of its last version, which needs more "
                "vehicles, or a higher epsilon or evaluation_share"
            )
        elif not (subject.is_due or self._whole or self._history.metrics(1)):
            found.append(
                "the vehicles will not evaluate it unless you ask: hetertrain version evaluate "
                f"{self._job.name}"
            )
        if self._whole and (last := self._whole[-1]).state in ("done", "failed"):
            about = f"evaluation {last.name} of version {last.asked['version']}"
            figures = MetricFigures.model_validate(last.result[0]) if last.result else None
            notes = evaluation_text.warnings(figures) if figures else [last.problem]
            found += [f"{about}: {note}" for note in notes]
        return found

    def _obstacle(self, key_holders: KeyHolders) -> str:
        """Say why the automatic evaluation cannot be asked; empty: nothing is known against it."""
        assert self.subject is not None, "the job is private"
        try:
            self.subject.metric()
            if version := self.subject.last_version():
                self.subject.draft(version, NewEvaluation(), key_holders)
        except ProblemError as error:
            change = f" to hetertrain job change {self._job.name}"
            return error.detail + change * (error.problem == "bounds_unknown")
        return ""

    @staticmethod
    def _expects_swamped(subject: EvaluatedJob) -> bool:
        privacy = subject.privacy
        if not privacy.evaluation_mu:
            return False
        answers = max(privacy.vehicles or 0, privacy.batch_min)
        deviation = CLIP / privacy.evaluation_mu
        return expected_metric(subject.metric(), answers, deviation).mean.is_swamped


def _plus(epsilon: float, mus: list[float], delta: float) -> float:
    """Return ε of a mechanism together with others."""
    if not any(mus):
        return epsilon
    return epsilon_of(compose([mu_of(epsilon, delta) if epsilon else 0.0, *mus]), delta)


def _record(question: QueryRow, before: PrivateRecord | None = None) -> PrivateRecord:
    is_done = question.state == "done"
    is_same = before is not None and before.digest == question.model_digest
    found = dict(before.estimates) if before is not None and is_same else {}
    for each in map(MetricFigures.model_validate, question.result or ()):
        found[each.name] = each
    figures = {
        name: Figure(each.mean.value, each.low, each.high, round(each.vehicles.value or 0), 0)
        for name, each in found.items()
        if each.mean.value is not None
    }
    return PrivateRecord(
        version=question.asked["version"],
        source="nodes",
        digest=question.model_digest or "",
        summary=Summary(figures, question.answered, True, 0, {}, 0, ()),
        is_complete=is_done,
        is_open=not is_done,
        needed=question.enough,
        num_absent=question.sampled - question.answered,
        question=question.name,
        estimates=found,
    )
