"""Checks a job's custom strategy before an aggregator depends on it."""

from hetertrain._sandbox.strategy_process import strategy_failure
from hetertrain_cloud.control.db.problems import ProblemError
from hetertrain_core.base.text import without_middle
from hetertrain_core.learning.strategies import StrategyConfig

FAILURE_CHARACTERS_MAX = 800


def check_strategy(config: StrategyConfig) -> None:
    """Refuse a custom strategy that is not installed here or does not work.

    Raises:
        ProblemError: 422, with what is wrong.
    """
    if config.is_custom and (failure := strategy_failure(config)):
        text = failure if config.name in failure else f"strategy {config.name} failed: {failure}"
        raise ProblemError(422, "strategy_invalid", without_middle(text, FAILURE_CHARACTERS_MAX))
