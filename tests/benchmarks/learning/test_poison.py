"""``bench poison`` really switches norm clipping off, and only for the run that asks."""

import pytest

from hetertrain_bench.learning.poison import run_one


@pytest.mark.slow
def test_oversized_updates_do_more_harm_without_clipping():
    free, clipped = (run_one("30 times as much", 0.2, each, 41, 600)[1] for each in (False, True))
    assert free < clipped - 0.1
