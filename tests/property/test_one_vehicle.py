"""One of 100 cars sends anything, at any rate, and each clear decision stays the same.

docs/explanation/security.md lists the exceptions. A new decision from vehicles' reports gets a
function in tests/support/decisions, which is told what the honest cars report.
"""

import pytest

from tests.support.decisions import evaluation, releases, training
from tests.support.decisions.liar import Liar

DECISIONS = (
    training.settles,
    training.lowers_best_loss,
    training.wakes_on_harder_data,
    training.wakes_only_on_new_data,
    training.wakes_on_renewed_data,
    training.rests_by_votes,
    training.rests_while_the_others_are_in_cells,
    training.trains_continuously,
    training.admits_waiting_cars,
    training.holds_a_car_to_its_budget,
    training.lengthens_the_period,
    training.moves_the_model_up,
    training.moves_the_model_up_in_turns,
    training.raises_the_limits_of_updates,
    training.raises_the_second_moment,
    training.fixes_batch_norm,
    training.shortens_turns,
    training.finds_a_class_common,
    training.finds_main_classes,
    training.warns_of_a_collapsed_rate,
    evaluation.replaces_the_best_version,
    evaluation.releases_if_better,
    evaluation.rolls_back_after_a_suspension,
    evaluation.meets_stop_when,
    evaluation.pools_a_metric,
    evaluation.minimises_the_guessed_headline,
    evaluation.names_another_car_as_an_outlier,
    evaluation.finds_drift,
    evaluation.finds_divergence,
    releases.completes_by_pairs,
    releases.completes_by_earlier_drives,
    releases.rolls_back_early,
    releases.completes_by_mean_scores,
    releases.completes_by_counts,
    releases.completes_by_verdicts,
    releases.completes_unchecked,
    releases.prefers_a_shadow,
    releases.retrains_after_decay,
    releases.finds_a_shortfall,
)


@pytest.mark.parametrize(
    "seeds",
    [
        pytest.param(range(2), id="quick"),
        pytest.param(range(2, 100), id="search", marks=pytest.mark.soak),
    ],
)
@pytest.mark.parametrize("truth", [True, False])
@pytest.mark.parametrize("decide", DECISIONS)
def test_one_of_100_cars_changes_no_clear_decision(decide, truth, seeds):
    assert [seed for seed in seeds if decide(Liar(seed), truth) != truth] == []
