"""A job's aggregator with its stores, and no broker."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import numpy as np

from hetertrain_cloud.aggregator.driver import JobDriver
from hetertrain_cloud.evaluation.job import EvaluationSetup
from hetertrain_core.base.logging import Logger, silent_logger
from hetertrain_core.identity.signing import Check
from hetertrain_core.learning.layout import ParameterLayout
from hetertrain_core.learning.policy import SYNC_PRESETS, SyncPolicy, WeightPolicy
from hetertrain_core.learning.strategies import FEDAVG, StrategyConfig
from hetertrain_core.link.downlink.downlink import Downlink
from hetertrain_core.protocol.model import Checkpoint
from tests.support.builders import SIZE, SilentLink, make_update

TENSORS = {"weight": np.zeros(SIZE, np.float32)}
LAYOUT = ParameterLayout.of(TENSORS, {"weight"}, ())
NOW = 1.8e9


def start(
    directory: Path,
    *,
    keep_journal: bool = False,
    run_id: str = "run",
    new_run: bool = False,
    log: Logger | None = None,
    strategy: StrategyConfig = FEDAVG,
    policy: SyncPolicy = SYNC_PRESETS["fedasync"],
    check: Check | None = None,
    evaluation: EvaluationSetup | None = None,
) -> JobDriver:
    return JobDriver(
        downlink=Downlink("fleet", "cloud", check=check),
        evaluation=evaluation,
        layout=LAYOUT,
        initial=Checkpoint(0, *LAYOUT.flatten(TENSORS)),
        policy=policy,
        weights=WeightPolicy(),
        strategy=strategy,
        run_id=run_id,
        directory=directory,
        keep_journal=keep_journal,
        new_run=new_run,
        link=SilentLink(),
        on_version=lambda _new_version: None,
        wall_seconds=lambda: 1e9,
        log=log or silent_logger(),
    )


def make_versions(driver: JobDriver, num: int) -> None:
    """Let one node's updates each make a version."""
    first = driver.machine.checkpoint.version
    for version in range(first, first + num):
        update = make_update("n0", version, base_version=version)
        update = replace(update, layout=LAYOUT.digest, run_id=driver.machine.gate.run_id)
        driver._take_cell(update, float(version))
        driver.tick(float(version))
