"""The yardstick of the speed-up bench."""

import pytest

from hetertrain_bench.learning.limit import limit_seconds


def test_equal_nodes_all_help_and_a_far_slower_one_is_left_out() -> None:
    steps, gradients = 40.0, 400.0
    equal = limit_seconds([0.1] * 10, steps, gradients)
    assert equal == pytest.approx(0.1 * (steps + gradients / 10))
    assert limit_seconds([*[0.1] * 10, 100.0], steps, gradients) == pytest.approx(equal)
