"""Strategies: their formulas, their options, and their state through a job's life."""

from __future__ import annotations

import itertools
import json
import math
from dataclasses import asdict
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from pydantic import ValidationError
from safetensors.numpy import load_file

from hetertrain_cloud.aggregator.journal import read_record
from hetertrain_cloud.aggregator.replay import replay
from hetertrain_cloud.aggregator.run_id import run_id_at
from hetertrain_cloud.console.widgets import specification as form
from hetertrain_cloud.control.jobs.jobs import JobSpecification
from hetertrain_cloud.control.jobs.models import model_file, order_rollback
from hetertrain_cloud.schemas.options.job_options import JobOptions
from hetertrain_cloud.store.checkpoints import OLDER, STRATEGY, checkpoint_path, kept_versions
from hetertrain_core.aggregation.server_step import ServerOptimizer, server_step, try_strategy
from hetertrain_core.base.errors import StrategyError
from hetertrain_core.learning.layout import VARIANCE
from hetertrain_core.learning.policy import SYNC_PRESETS, SyncPolicy, WeightPolicy
from hetertrain_core.learning.strategies import FEDAVG, StrategyConfig
from hetertrain_core.protocol.events import ConfigRecord
from hetertrain_core.storage.notes import seal
from tests.support.cloud.jobs.job_driver import LAYOUT, NOW, make_versions, start

ADAM = StrategyConfig.of("fedadam", {})
DELTAS = (0.5, -0.2, 0.01, 0.0, 0.9)
FAULTS = (
    lambda weights, _: weights * np.nan,
    lambda weights, _: weights.astype(np.float64) + 1e300,
    lambda weights, _: weights[1:],
    lambda _weights, _: None,
    lambda _, state: state["missing"],
    lambda weights, state: state.update(m=weights / 0) or weights,
    lambda weights, state: state.update(m="text") or weights,
)


class Decaying:
    """Counts its steps; the fourth may have one of ``FAULTS``."""

    rate = 1.0

    def __init__(self, fault: float = -1) -> None:
        self.fault = int(fault)

    def step(self, weights, delta, state):
        state["count"] = state.get("count", 0) + 1
        weights += self.rate * delta / state["count"]
        is_faulty = self.fault >= 0 and state["count"] == 4
        return FAULTS[self.fault](weights, state) if is_faulty else weights


class Unrepeatable:
    calls = itertools.count()

    def step(self, weights, _delta, _state):
        return weights + next(self.calls)


OWN = StrategyConfig(f"{__name__}:Decaying")


def stepped(config: StrategyConfig, buffers: Any = None) -> np.ndarray:
    optimizer, vector = ServerOptimizer(config, buffers), np.ones(3, np.float32)
    for delta in DELTAS:
        vector = server_step(vector, [(slice(0, 3), np.full(3, delta))], 1.0, optimizer=optimizer)
    return vector


def live(directory: Path, strategy: StrategyConfig, num_versions: int) -> str:
    """Start the job, make versions, and be killed; return the model's digest."""
    driver = start(directory, strategy=strategy, run_id=run_id_at(NOW, 0))
    try:
        make_versions(driver, num_versions)
        driver.tick(1000.0)
    finally:
        driver.store.abandon()
    return driver.machine.checkpoint.digest()


def test_fedavgm_is_the_formula_of_hsu() -> None:
    w, v = 1.0, 0.0
    for gradient in (-delta for delta in DELTAS):
        v = 0.7 * v + gradient
        w = w - 0.5 * v
    options = {"server_momentum": 0.7, "server_learning_rate": 0.5}
    assert stepped(StrategyConfig.of("fedavgm", options)) == pytest.approx(w, rel=1e-6)


@pytest.mark.parametrize("name", ["fedadam", "fedyogi"])
def test_fedadam_and_fedyogi_are_algorithm_2_of_reddi(name: str) -> None:
    eta, beta_1, beta_2, tau = 0.3, 0.8, 0.6, 0.1
    x, m, v = 1.0, 0.0, tau**2
    for delta in DELTAS:
        m = beta_1 * m + (1 - beta_1) * delta
        v = {
            "fedadam": beta_2 * v + (1 - beta_2) * delta**2,
            "fedyogi": v - (1 - beta_2) * delta**2 * np.sign(v - delta**2),
        }[name]
        x += eta * m / (math.sqrt(v) + tau)
    options = {"eta": eta, "beta_1": beta_1, "beta_2": beta_2, "tau": tau}
    assert stepped(StrategyConfig.of(name, options)) == pytest.approx(x, rel=1e-6)


def test_buffers_take_the_mean_whatever_the_strategy() -> None:
    vector = stepped(ADAM, np.array([1, 0, VARIANCE], np.uint8))
    assert vector.tolist() == [stepped(FEDAVG)[0], stepped(ADAM)[0], stepped(FEDAVG)[0]]


@pytest.mark.slow
@pytest.mark.parametrize("strategy", [ADAM, OWN])
def test_crashes_and_a_replay_give_the_same_bits(strategy: StrategyConfig, tmp_path: Path) -> None:
    *_, digest = (live(tmp_path / "killed", strategy, num) for num in (3, 14, 18))
    found = replay(tmp_path / "killed", LAYOUT)

    assert digest == live(tmp_path / "whole", strategy, 35) != live(tmp_path / "mean", FEDAVG, 35)
    assert (found.is_clean, found.last_version) == (True, 35)


def test_damaged_state_is_rebuilt_from_the_checkpoint_before(tmp_path: Path) -> None:
    digest = live(tmp_path, ADAM, 23)
    path = checkpoint_path(tmp_path / "checkpoints" / STRATEGY, 20)
    path.write_bytes(path.read_bytes()[:-4] + bytes(4))
    assert live(tmp_path, ADAM, 0) == digest


def test_state_is_kept_as_long_as_its_checkpoint_and_is_in_no_download(tmp_path: Path) -> None:
    live(tmp_path, ADAM, 90)
    store = tmp_path / "checkpoints"
    kept = {*kept_versions(store), *kept_versions(store / OLDER)}

    assert set(kept_versions(store / STRATEGY)) == kept - {0}
    assert load_file(model_file(tmp_path, 90)).keys() == {"weight"}


def test_a_rollback_restores_the_state_of_its_version(tmp_path: Path) -> None:
    expected = live(tmp_path, ADAM, 13)
    live(tmp_path, ADAM, 12)
    order_rollback(tmp_path, 10)
    live(tmp_path, ADAM, 0)

    assert live(tmp_path, ADAM, 3) == expected
    found = replay(tmp_path, LAYOUT)
    assert (found.is_clean, found.last_version) == (True, 29)


def test_a_rollback_takes_no_state_of_another_strategy(tmp_path: Path) -> None:
    live(tmp_path, ADAM, 13)
    order_rollback(tmp_path, 10)
    assert start(tmp_path, strategy=OWN).machine.optimizer.state == {}


def test_changes_of_strategy_are_journalled(tmp_path: Path) -> None:
    for strategy in (FEDAVG, ADAM, OWN, StrategyConfig(OWN.name, {"fault": -2})):
        live(tmp_path, strategy, 2)

    assert replay(tmp_path, LAYOUT).is_clean
    assert start(tmp_path, strategy=OWN).machine.optimizer.state == {"count": 4}


def test_a_journal_without_strategies_means_fedavg() -> None:
    plain = {"policy": asdict(SyncPolicy()), "weights": asdict(WeightPolicy()), "run_id": "run"}
    record = read_record(b"config " + seal(json.dumps(plain)).encode(), 0)
    assert record == ConfigRecord(SyncPolicy(), WeightPolicy(), "run", FEDAVG, "0.5")


@pytest.mark.variations
@pytest.mark.parametrize("fault", range(len(FAULTS)))
def test_a_failing_step_changes_nothing(fault: int, tmp_path: Path) -> None:
    driver = start(tmp_path / "failed", strategy=StrategyConfig(OWN.name, {"fault": fault}))
    with pytest.raises(StrategyError, match="Decaying failed"):
        make_versions(driver, 4)
    driver.close(9.0)

    assert driver.machine.optimizer.state == {"count": 3}
    assert driver.machine.checkpoint.digest() == live(tmp_path / "whole", OWN, 3)
    assert live(tmp_path / "failed", OWN, 2) == live(tmp_path / "whole", OWN, 2)


def test_changed_code_that_gives_other_versions_begins_another_run(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    live(tmp_path, OWN, 3)
    monkeypatch.setattr(Decaying, "rate", 0.5)
    run_id = run_id_at(NOW, 0)
    assert start(tmp_path, strategy=OWN, run_id=run_id).machine.gate.run_id > run_id


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("absent:Own", "install it"),
        ("fractions:Fraction", "method step"),
        (f"{__name__}:Unrepeatable", "not deterministic"),
    ],
)
def test_a_trial_says_what_is_wrong_with_a_custom_strategy(name: str, text: str) -> None:
    with pytest.raises(StrategyError, match=text):
        try_strategy(StrategyConfig(name))


@pytest.mark.parametrize(
    ("options", "text"),
    [
        ({"strategy": "adam"}, "use one of"),
        ({"strategy_options": {"eta": 1}}, "auto has no option eta"),
        ({"strategy": "fedavg", "strategy_options": {"eta": 1}}, "fedavg has no option eta"),
        ({"strategy": "fedyogi", "strategy_options": {"beta1": 0.5}}, "did you mean beta_1"),
        ({"strategy": "fedyogi", "strategy_options": {"tau": 0}}, "tau must be"),
        ({"strategy": "fedavgm", "strategy_options": {"server_momentum": 1}}, "less than 1"),
        ({"strategy_options": {"proximal_mu": -1}}, "at least 0"),
        ({"strategy_options": {"proximal_mu": "nan"}}, "finite"),
        ({"strategy": "fedadam", "server_rate": 0.1}, "set eta"),
    ],
)
def test_an_option_that_cannot_take_effect_is_refused(options: dict[str, Any], text: str) -> None:
    with pytest.raises(ValidationError, match=text):
        JobOptions(**options)


@pytest.mark.parametrize("policy", SYNC_PRESETS)
def test_compression_and_pace_can_be_chosen_for_every_policy(policy: Any) -> None:
    chosen = JobOptions(policy=policy, compression="on", pace_seconds=30).sync_policy()

    assert (chosen.is_dense, chosen.pace_seconds, chosen.pace_steps) == (False, 30, None)
    assert JobOptions(policy=policy, compression="off").sync_policy().is_dense
    assert JobOptions(policy=policy).sync_policy() == SYNC_PRESETS[policy]


def test_the_options_pass_through_the_form_of_the_console() -> None:
    options = form.options_of(JobSpecification.model_json_schema())
    wanted = {
        "task": "a:B",
        "strategy": "fedadam",
        "strategy_options": {"tau": 1e-9},
        "compression": "off",
        "pace_seconds": 2.5,
    }

    read, errors = form.read_entries(form.entries_of(wanted, options), options)

    assert (JobSpecification(**read), errors) == (JobSpecification(**wanted), {})
