"""How the API shows an evaluation, wherever it shows one."""

from __future__ import annotations

from datetime import UTC, datetime

from hetertrain_cloud.control.findings.divergence import Diverging
from hetertrain_cloud.control.findings.drift import Standings
from hetertrain_cloud.control.findings.outliers import Outlier
from hetertrain_cloud.control.questions.job_results import PrivateRecord
from hetertrain_cloud.schemas.evaluations import (
    CauseShown,
    ComparedShown,
    ComparisonShown,
    DivergenceShown,
    DriftShown,
    EvaluationShown,
    FigureShown,
    OutlierShown,
)
from hetertrain_cloud.store.evaluation_record import Record
from hetertrain_cloud.text import evaluation_text


def outlier_shown(found: Outlier) -> OutlierShown:
    """Describe a node that differs."""
    same = ("node", "is_suspended", "sound_version", "text", "advice")
    return OutlierShown.of(found.evidence, **{name: getattr(found, name) for name in same})


def divergence_shown(found: Diverging | None) -> DivergenceShown | None:
    """Describe a job's divergence; None: there is none."""
    if found is None:
        return None
    causes = [CauseShown.of(cause) for cause in found.causes]
    return DivergenceShown.of(
        found.evidence,
        metric=found.metric,
        text=found.text,
        causes=causes,
        recovery=found.recovery,
        rollback_version=found.rollback_version,
    )


def comparison_shown(found: Standings | None) -> ComparisonShown | None:
    """Describe a job's newest comparison; None: it has none."""
    if found is None:
        return None
    models = [
        ComparedShown(
            version=each.version,
            release=found.releases.get(each.version),
            value=each.figure,
            gain=each.gain.share if each.gain else None,
            nodes=each.gain.nodes if each.gain else 0,
            is_of_one_node=each.gain is not None and each.gain.is_of_one_node,
        )
        for each in found.comparison.models
    ]
    at = datetime.fromtimestamp(found.comparison.at, UTC)
    return ComparisonShown(
        at=at,
        metric=found.metric,
        best=found.comparison.best,
        models=models,
        successor_command=found.successor_command,
    )


def drift_shown(found: Standings | None) -> DriftShown | None:
    """Describe the drift of a job's data; None: there is none."""
    return None if found is None or found.drift is None else DriftShown.of(found.drift)


def evaluation_shown(record: Record | None) -> EvaluationShown | None:
    """Describe an evaluation of the history; None: there is none."""
    if record is None:
        return None
    summary, figures = record.summary, {}
    for name, figure in summary.figures.items():
        counted = f", {figure.examples:,} examples" if figure.examples else ""
        basis = summary.basis(name) if record.source == "nodes" else f"the cloud's data{counted}"
        private = record.estimates[name] if isinstance(record, PrivateRecord) else None
        if private is not None:
            basis = evaluation_text.basis(private.model_dump())
        figures[name] = FigureShown.of(
            figure, basis=basis, private=private, is_pooled=bool(figure.pooled)
        )
    same = ("is_held_out", "answered", "num_problems", "problems", "approximate")
    more = {name: getattr(summary, name) for name in same}
    more["question"] = record.question if isinstance(record, PrivateRecord) else None
    return EvaluationShown.of(record, figures=figures, absent=list(record.absent), **more)
