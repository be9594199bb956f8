"""How the API shows evaluations and measurements, whether they are plain or private."""

from typing import Any

from hetertrain_cloud.control.queries.job_results import PrivateRecord
from hetertrain_cloud.schemas.evaluations import (
    EvaluationShown,
    FigureShown,
)
from hetertrain_cloud.schemas.jobs import Measurement
from hetertrain_cloud.store.history import LOSS_KEY, JobHistory, time_of
from hetertrain_cloud.store.records.evaluation_record import EvaluationRecord
from hetertrain_cloud.text import evaluation_text


def evaluation_shown(record: EvaluationRecord | None) -> EvaluationShown | None:
    """Describe an evaluation of the history; None: there is none."""
    if record is None:
        return None
    summary, figures = record.summary, {}
    for name, figure in summary.figures.items():
        counted = f", {figure.examples:,} examples" if figure.examples else ""
        basis = summary.basis(name) if record.source == "nodes" else f"the cloud's data{counted}"
        private = record.estimates[name] if isinstance(record, PrivateRecord) else None
        if private is not None:
            basis = evaluation_text.basis(private)
        figures[name] = FigureShown.of(
            figure, basis=basis, private=private, is_pooled=bool(figure.pooled)
        )
    same = ("is_held_out", "answered", "num_problems", "problems", "approximate")
    more = {name: getattr(summary, name) for name in same}
    more["question"] = record.question if isinstance(record, PrivateRecord) else None
    return EvaluationShown.of(record, figures=figures, absent=list(record.absent), **more)


def measurements(history: JobHistory, rows: list[dict[str, Any]]) -> list[Measurement]:
    """Describe measurements by their rows in the history."""
    records = history.evaluations(row["version"] for row in rows) if rows else {}
    return [_measurement(row, records.get(row["version"])) for row in rows]


def _measurement(row: dict[str, Any], record: EvaluationRecord | None) -> Measurement:
    first = None if record is None else next(iter(record.summary.figures.values()), None)
    noisy = record.estimates.items() if isinstance(record, PrivateRecord) else ()
    return Measurement(
        version=row["version"],
        at=time_of(row["at"]),
        elapsed_seconds=row["elapsed_seconds"],
        uplink_bytes=row["traffic"]["uplink_bytes"],
        relative_training_loss=row["traffic"].get(LOSS_KEY),
        metrics=row["metrics"],
        nodes=None if first is None else first.nodes,
        examples=None if first is None else first.examples or None,
        is_open=record is not None and record.is_open,
        intervals={n: [each.mean.low, each.mean.high] for n, each in noisy if n in row["metrics"]},
    )
