"""What may be claimed of a model that is released: only figures of exactly that model."""

from collections.abc import Iterable
from dataclasses import dataclass, field

from hetertrain._arrays import load_initial
from hetertrain_cloud.control.db.problems import conflict
from hetertrain_cloud.control.db.tables import Job
from hetertrain_cloud.control.jobs.groups import Groups, read_groups
from hetertrain_cloud.control.jobs.models import best
from hetertrain_cloud.control.queries.job_results import JobResults, PrivateRecord
from hetertrain_cloud.control.stores import Stores
from hetertrain_cloud.store.records.evaluation_record import EvaluationRecord
from hetertrain_cloud.text import evaluation_text
from hetertrain_core.base.text import first_of
from hetertrain_core.learning.layout import Role


@dataclass(frozen=True, slots=True)
class ReleaseEvidence:
    """The figures that go with a release."""

    metrics: dict[str, float] = field(default_factory=dict)
    groups: Groups = field(default_factory=dict)
    record: EvaluationRecord | None = None
    caveat: str = ""


def evidence_for(
    stores: Stores, job: Job, version: int, digest: str, *, is_waived: bool
) -> ReleaseEvidence:
    """Return the figures of the model with this digest, or why there are none.

    Raises:
        ProblemError: 409, no node has the frozen tensors that the release would have.
    """
    if is_waived:
        return ReleaseEvidence(caveat="released without metrics, as asked")
    history = JobResults(stores, job)
    groups = read_groups(stores.database, history, job.name, version)
    record = history.evaluations([version]).get(version)
    if record is None:
        # An earlier release kept the evaluated model only of the best version, in the cloud.
        is_best = version == best(stores.models(job.name))
        if is_best and history.measured(version) and not job.specification.get("initial_model"):
            return ReleaseEvidence(history.measured(version), groups)
        return ReleaseEvidence(
            groups=groups, caveat=f"no metrics: this model of version {version} was not evaluated"
        )
    summary = record.summary
    if summary.differing:
        raise conflict(
            "frozen_tensors_differ",
            "the nodes evaluated frozen tensors that differ from the release's: "
            f"{', '.join(summary.differing)}. Let the task build them identically on every node",
        )
    if record.digest != digest:
        return ReleaseEvidence(
            caveat=f"no metrics: those of version {version} were measured on an averaged model"
        )
    if not record.is_complete:
        return ReleaseEvidence(caveat=f"no metrics: nodes are still evaluating version {version}")
    if names := _local_arrays(stores, job):
        text = f"no metrics: the file lacks the nodes' own {first_of(names, 4)}"
        return ReleaseEvidence(groups=groups, caveat=text)
    return ReleaseEvidence(summary.metrics, groups, record, _weakness(record))


def check_carried(evidence: ReleaseEvidence, version: int, wanted: Iterable[str]) -> None:
    """Insist on the metrics that the vehicles' programs read from a release.

    Raises:
        ProblemError: 409, one is missing.
    """
    if lacking := [name for name in wanted if name not in evidence.metrics]:
        why = f"it has {', '.join(evidence.metrics)}" if evidence.metrics else evidence.caveat
        raise conflict(
            "figure_missing",
            f"version {version} lacks {', '.join(lacking)}, which the job's release_metrics names "
            f"({why or 'no node has a value'}). Release a version that has it",
        )


def _weakness(record: EvaluationRecord) -> str:
    summary = record.summary
    if isinstance(record, PrivateRecord):
        figures = record.estimates.values()
        return "; ".join(note for each in figures for note in evaluation_text.warnings(each))
    if summary.approximate:
        return f"approximate metrics: {summary.approximate} older agents evaluated their own copies"
    first = next(iter(summary.figures.values()), None)
    if first is not None and first.dominant:
        what = "pooled metric" if first.pooled else "mean"
        return f"one node dominates the {what} of the headline metric"
    nodes = 0 if first is None else first.nodes
    fleet = summary.answered + record.num_absent
    return f"the metrics are based on only {nodes} of {fleet} nodes" if 2 * nodes <= fleet else ""


def _local_arrays(stores: Stores, job: Job) -> list[str]:
    """Name what the loops of a job without a task keep to themselves."""
    if job.specification["task"] is not None:
        return []
    name = job.specification["initial_model"]
    _, layout = load_initial(stores.file(name))
    return [place.name for place in layout.places if place.role is Role.LOCAL]
