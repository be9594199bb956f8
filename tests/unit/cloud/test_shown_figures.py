"""What people read of an evaluation has no figure that misleads."""

from types import SimpleNamespace

from matplotlib.figure import Figure

from hetertrain_cloud.control.queries.evaluation_view import evaluation_shown
from hetertrain_cloud.store.records.evaluation_record import EvaluationRecord
from hetertrain_cloud.text import figure_text
from hetertrain_core.evaluation.evaluation import Result, summarise
from hetertrain_lab.reports.report import Run, RunReport, _draw_bytes, _outcome


def summary_of(counts, *, is_held_out=True):
    """Summarise a task without a headline, whose count of examples is among its metrics too."""
    return summarise(
        Result(
            node=f"car-{n}", metrics={"mae": 2, "examples": n}, examples=n, is_held_out=is_held_out
        )
        for n in counts
    )


def text_of(summary):
    record = EvaluationRecord(version=1, source="nodes", digest="0" * 32, summary=summary)
    return figure_text.figures(summary.metrics, evaluation_shown(record))


def test_the_mean_count_of_examples_is_not_shown_beside_their_sum():
    summary = summary_of((10, 30))
    assert text_of(summary) == "mae 2 (2 nodes, 40 examples)"
    run = Run(label="the fleet", final=summary.metrics, summary=summary)
    _, _, rows = _outcome(RunReport(title="", settings={}, runs=(run,), dense_bytes_per_update=4))
    assert [row[0] for row in rows] == ["mae", "basis"]
    assert summary.metrics["examples"] == 20, "programs still read it"


def test_a_metric_of_that_name_that_counts_nothing_is_shown():
    assert "examples 20" in text_of(summary_of((10, 30), is_held_out=False))


def test_a_narrow_axis_of_bytes_has_one_notation():
    car = SimpleNamespace(tier="t1", updates=1, bytes_up=15_000, bytes_down=30_000)
    run, figure = Run(label="the fleet", vehicles=(car,)), Figure()
    axes = figure.add_subplot()
    _draw_bytes(axes, RunReport(title="", settings={}, runs=(run,), dense_bytes_per_update=20_000))
    figure.draw_without_rendering()
    labels = [text for each in axes.get_yticklabels(which="both") if (text := each.get_text())]
    assert "20 kB" in labels
    assert all(text.endswith("B") for text in labels)
