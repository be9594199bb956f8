"""Tries a custom strategy in a process of its own, because the control plane runs no user code."""

import sys
from dataclasses import asdict

from hetertrain._sandbox.stages import Stages, installed_path, run, serve
from hetertrain_core.aggregation.server_step import try_strategy
from hetertrain_core.learning.strategies import StrategyConfig

SECONDS = 60.0


def strategy_failure(config: StrategyConfig) -> str:
    """Say why an installed strategy does not work; empty: it works."""
    question = {"strategy": asdict(config), "path": installed_path()}
    module = "hetertrain._sandbox.strategy_process"
    return run(None, module, question, seconds=SECONDS, needs_torch=False).failure


def _answer(stages: Stages) -> None:
    stages.begin("try")
    sys.path[:0] = stages.asked["path"]
    try_strategy(StrategyConfig(**stages.asked["strategy"]))


if __name__ == "__main__":
    serve(_answer)
