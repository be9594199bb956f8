"""The best version is chosen again from stored results, which may be of different samples."""

import pytest

from hetertrain_cloud.store.best_again import _follows
from hetertrain_core.evaluation.evaluation import Headline, Result


def sample(first, error):
    nodes = [f"car-{index}" for index in range(first, first + 64)]
    return {node: Result(node=node, metrics={"mae": error}, examples=100) for node in nodes}


@pytest.mark.parametrize(
    ("first", "error", "follows"), [(64, 1.05, True), (64, 2.0, False), (32, 1.05, False)]
)
def test_of_two_samples_the_later_version_is_taken_unless_it_is_clearly_worse(
    first, error, follows
):
    assert _follows(Headline("mae", "min"), sample(first, error), sample(0, 1.0)) == follows
