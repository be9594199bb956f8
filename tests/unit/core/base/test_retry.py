"""The pauses between tries."""

from hetertrain_core.base.retry import SETTLED_SECONDS, RetryDelay, retry_seconds


def test_pauses_double_up_to_their_limit():
    delay = RetryDelay(5.0, seconds_max=30.0)
    assert [delay.failed() for _ in range(5)] == [5, 10, 20, 30, 30]


def test_pauses_begin_again_after_a_reset_or_a_long_success():
    delay = RetryDelay()
    assert [delay.failed(), delay.failed(), delay.failed(SETTLED_SECONDS + 1)] == [1, 2, 1]
    delay.reset()
    assert [delay.seconds, delay.failed()] == [0, 1]


def test_any_number_of_failures_gives_a_finite_pause():
    pauses = [retry_seconds(num_failed, 5.0, 7200.0, factor=4.0) for num_failed in (1, 3, 10**9)]
    assert pauses == [5, 80, 7200]
