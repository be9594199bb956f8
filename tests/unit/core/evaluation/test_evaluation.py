"""Results become figures, and figures pick a best version."""

from contextlib import nullcontext
from dataclasses import replace
from math import inf, nan

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from hetertrain_cloud.evaluation.rounds import FRESH_SECONDS, ROSTER_SECONDS, RoundEntry, Rounds
from hetertrain_cloud.store.history import LADDER, JobHistory, open_store
from hetertrain_cloud.store.records.headline_record import NotedHeadline
from hetertrain_core.base.errors import TaskError
from hetertrain_core.evaluation.comparison import is_better
from hetertrain_core.evaluation.evaluation import (
    Headline,
    Result,
    check_direction,
    choose_headline,
    summarise,
)
from hetertrain_core.evaluation.messages import Blob, Candidate, EvaluationReport
from hetertrain_core.link.downlink.downlink import Downlink
from hetertrain_core.protocol import topics
from hetertrain_core.protocol.frames import pack
from hetertrain_core.protocol.link_events import FrameRefused
from hetertrain_core.protocol.model import Checkpoint
from hetertrain_core.storage.store import FILE, Store
from tests.support.builders import note_row, note_version

MAE = Headline("mae", "min")


def result(node, examples=10, **metrics):
    return Result(node=node, metrics=metrics, examples=examples, is_held_out=True)


def errors(**by_node):
    return {node: result(node, mae=mae) for node, mae in by_node.items()}


def test_the_mean_is_weighted_by_examples():
    summary = summarise([result("a", 9990, accuracy=0.9), result("b", 10, accuracy=0.1)])
    assert summary.metrics == {"accuracy": pytest.approx(0.8992)}
    assert summary.basis("accuracy") == "2 nodes, 10,000 examples"


@pytest.mark.parametrize("lacking", [{}, {"auc": nan}, {"auc": inf}])
def test_a_node_without_a_value_is_named_and_takes_nothing_from_the_others(lacking):
    results = [result("a", **lacking, loss=3.0), result("b", auc=0.8, loss=1.0)]
    assert choose_headline(results) == Headline("auc", "max")
    summary = summarise(results, "auc")
    assert list(summary.metrics.items()) == [("auc", 0.8), ("loss", 2.0)]
    assert summary.basis("auc") == "1 of 2 nodes, 10 examples"
    assert list(summary.problems) == ["a"]
    for stored in (replace(summary, problems={}), replace(summary, non_finite=None)):
        assert (stored.is_non_finite("auc"), stored.is_non_finite("loss")) == (bool(lacking), False)


def test_a_node_with_other_frozen_tensors_is_left_out():
    other = Result(node="b", metrics={"mae": 9.0}, differing=("base",))
    summary = summarise([result("a", mae=1.0), other])
    assert (summary.metrics, summary.differing) == ({"mae": 1.0}, ())
    assert "base" in summary.problems["b"]
    assert summarise([other]).differing == ("base",)


@given(st.lists(st.tuples(st.floats(), st.integers(0, 1 << 61)), max_size=6))
def test_any_results_give_finite_figures_in_any_order(pairs):
    results = [result(f"n{i}", examples, m=value) for i, (value, examples) in enumerate(pairs)]
    assert summarise(results) == summarise(results[::-1])
    assert np.isfinite(list(summarise(results).metrics.values())).all()


@pytest.mark.parametrize(
    ("name", "value", "direction"),
    [
        *(
            (name, 1.0, "min")
            for name in ("mae", "val_loss", "RMSE", "error (kWh)", "valMse", "mae10", "l1", "huber")
        ),
        ("r2", -0.5, "max"),
        ("neg_mae", -0.5, "max"),
        ("loss", -1.0, None),
        *((name, 0.5, None) for name in ("neg_loss", "error_recall", "terrain", "deviation")),
    ],
)
def test_a_direction_is_known_or_must_be_declared(name, value, direction):
    results = [result("a", **{name: value}, accuracy=0.5)]
    assert choose_headline(results) == (direction and Headline(name, direction))
    assert choose_headline(results, None, "max") == Headline(name, "max")
    refused = pytest.raises(TaskError, match=r"headline_direction.*headline_metric to 'accuracy'")
    with nullcontext() if direction else refused:
        check_direction(results)


def test_versions_are_compared_on_the_nodes_that_evaluated_both():
    assert is_better(MAE, errors(easy=0.9, hard=8.0), errors(easy=1.0))
    assert not is_better(MAE, errors(easy=1.1), errors(easy=1.0, hard=9.0))


def test_results_from_other_nodes_replace_only_an_untrained_model():
    assert not is_better(MAE, errors(easy=0.1), errors(hard=9.0))
    assert is_better(MAE, errors(hard=9.0), errors(easy=1.0), is_untrained=True)


def test_a_model_never_wins_by_failing():
    assert not is_better(MAE, errors(a=0.9, b=nan, c=9.0), errors(a=1.0, b=5.0, c=9.0))
    assert not is_better(MAE, errors(a=nan), {})
    assert is_better(MAE, errors(a=5.0), errors(a=nan))


def play(rounds, version, now, **by_node):
    """Open and complete a round; each node has an error for the challenger and the incumbent."""
    rounds.begin(Candidate(request=0, version=version, blob="0" * 64), "", MAE, now)
    answer(rounds, **by_node)
    rounds.entries[version].is_complete = True


def answer(rounds, **by_node):
    for node, values in by_node.items():
        for entry, mae in zip(rounds.on_offer, values, strict=True):
            asked = entry.candidate
            rounds.take(
                Result(
                    node=node, metrics={"mae": mae}, version=asked.version, request=asked.request
                )
            )


def test_a_late_answer_can_change_the_winner():
    rounds = Rounds()
    play(rounds, 1, 0.0, a=[2.0])
    play(rounds, 2, 1.0, a=[1.0, 2.0])
    assert rounds.winner(MAE) == 2
    answer(rounds, b=[9.0, 2.0])
    assert rounds.winner(MAE) == 1


def test_the_best_version_does_not_live_on_the_easy_data_of_its_day():
    rounds = Rounds()
    play(rounds, 1, 0.0, a=[1.0])
    play(rounds, 2, 2 * FRESH_SECONDS, a=[3.0, 7.0])
    assert rounds.winner(MAE) == 2


def test_a_best_version_that_nobody_can_evaluate_again_keeps_its_figure():
    old = RoundEntry(
        Candidate(request=1, version=1, blob="0" * 64), "", 0.0, inherited={"mae": 1.0}
    )
    rounds = Rounds({1: old}, incumbent=1)
    play(rounds, 2, 1.0)
    rounds.take(Result(node="a", metrics={"mae": 2.0}, version=2, request=None))
    assert rounds.winner(MAE) == 1


def test_a_trainer_that_crashes_once_costs_the_best_version_nothing():
    rounds = Rounds()
    play(rounds, 1, 0.0, a=[1.0], b=[9.0])
    play(rounds, 2, 2 * FRESH_SECONDS, b=[9.5, 9.0])
    new, best = (entry.candidate.request for entry in rounds.on_offer)
    for node in ("a", "newcomer"):
        rounds.take(Result(node=node, metrics={"mae": 1.5}, version=2, request=new))
        rounds.take(Result(node=node, failure="killed", version=1, request=best))
    assert rounds.winner(MAE) == 1
    # The first round's value of node a may be of other data, so it does not fill the gap.
    assert summarise(rounds.entries[1].results.values()).metrics == {"mae": 9.0}


def test_cars_that_are_parked_for_long_are_no_longer_waited_for():
    rounds = Rounds(roster={"a": 0.0, "b": 0.0, "c": 0.0, "d": ROSTER_SECONDS})
    assert (rounds.needed(ROSTER_SECONDS), rounds.needed(ROSTER_SECONDS + 1)) == (3, 1)


@given(st.integers(1, 50))
def test_a_candidate_arrives_exactly_in_pieces_of_any_size(step):
    model = Checkpoint(1, np.linspace(-1, 1, 9, dtype=np.float32), np.array([-3, 1 << 40]))
    sent, got = Blob.of(model), Blob(np.zeros(9, np.float32))
    for start in range(0, sent.size_bytes, step):
        got.append(sent.read(start, step))
    assert (got.name(), got.integers) == (sent.name(), (-3, 1 << 40))
    np.testing.assert_array_equal(got.vector, model.vector)


@pytest.mark.parametrize(("of", "heard"), [("car", EvaluationReport), ("other", FrameRefused)])
def test_only_a_gateway_reports_for_other_nodes(of, heard):
    downlink = Downlink("job", "cloud", check=lambda _signer, role, *_: role is None)
    report = EvaluationReport(node="car", results=(result(of, mae=nan),))
    ready = downlink.received(topics.up("job", "cloud", "t2", "car"), pack(report), 0.0)
    assert [type(event) for event in ready.events] == [heard]


def test_a_history_without_evaluations_is_read_before_and_after_its_migration(tmp_path, capsys):
    Store(tmp_path / FILE, ladder=LADDER[:2]).close(0.0)
    note_version(tmp_path, 5)
    note_row(tmp_path, "metrics", version=5, metrics={"mae": 2.0})
    for _ in range(2):
        history = JobHistory(tmp_path)
        assert history.row(5)["metrics"] == {"mae": 2.0}
        assert history.evaluations([5]) == {}
        assert history.noted_headline() == NotedHeadline("mae", "max", may_be_guessed=True)
        open_store(tmp_path).close(0.0)
    assert "history_unreadable" not in "".join(capsys.readouterr())
