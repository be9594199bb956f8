"""When aggregator and gateway say what they do."""

from __future__ import annotations

from pathlib import Path

import numpy as np
from safetensors.numpy import save_file

from hetertrain_cloud.aggregator.service import AggregatorService, AggregatorSettings
from hetertrain_core.learning.policy import SYNC_PRESETS, JobConfig, Statistics, WeightPolicy
from hetertrain_core.protocol.model import Checkpoint, Model
from hetertrain_core.transport import mqtt
from hetertrain_edge.service import GatewayService, GatewaySettings
from tests.support.nodes.signatures import check

HOUR = 3600


def test_an_aggregator_whose_broker_is_away_leaves_no_statuses_to_be_sent(tmp_path: Path) -> None:
    save_file({"weight": np.zeros(4, np.float32)}, tmp_path / "model.safetensors")
    settings = AggregatorSettings(
        job="fleet", state_directory=tmp_path, initial_model=tmp_path / "model.safetensors"
    )
    service = AggregatorService(settings)
    waiting = service._connection._queue
    service._driver.take(mqtt.Disconnected("the broker is away"), 0.0)
    for second in range(HOUR):
        service._publish_status(float(second))
    assert len(waiting) == 0
    service._driver.take(mqtt.Connected(), HOUR)
    service._publish_status(HOUR)
    assert len(waiting) == 1


def test_a_gateway_whose_cloud_is_away_leaves_no_statuses_to_be_sent(tmp_path: Path) -> None:
    service = GatewayService(GatewaySettings(job="fleet", node="edge-1", state_directory=tmp_path))
    driver, waiting = service._driver, service._north._queue
    driver.recover(0.0)
    config = JobConfig(
        layout="l",
        policy=SYNC_PRESETS["sap"],
        weights=WeightPolicy(),
        statistics={1: Statistics()},
        run_id="run",
    )
    model = Model(Checkpoint(1, np.zeros(4, np.float32), np.empty(0, np.int64)), config)
    driver._take_model(model, 0.0)
    for second in range(HOUR):
        driver.tick(float(second))
        service._relays.tick(float(second))
    assert len(waiting) == 0
    driver.take("north", mqtt.Connected(), HOUR)
    before = len(waiting)
    driver.tick(HOUR)
    assert len(waiting) == before + 1


def test_an_aggregator_checks_signatures_as_its_settings_say(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(AggregatorSettings, "verifier", lambda _: check)
    save_file({"weight": np.zeros(4, np.float32)}, tmp_path / "model.safetensors")
    settings = AggregatorSettings(
        job="fleet", state_directory=tmp_path, initial_model=tmp_path / "model.safetensors"
    )
    assert AggregatorService(settings)._driver.cell.downlink.check is check


def test_a_gateway_checks_signatures_on_both_of_its_links(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(GatewaySettings, "verifier", lambda _: check)
    driver = GatewayService(
        GatewaySettings(job="fleet", node="edge-1", state_directory=tmp_path)
    )._driver
    assert driver.uplink.check is driver.cell.downlink.check is check
