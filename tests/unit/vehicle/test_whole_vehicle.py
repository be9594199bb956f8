"""Signals and links as a real vehicle has them: a whole VSS tree, a phone's hotspot."""

import json

import pytest

from hetertrain._data.live.table import SIGNALS_MAX, SignalsHeard, SignalTable, read_signals
from hetertrain_core.base.errors import SettingsError
from hetertrain_vehicle.rules import network_type
from hetertrain_vehicle.rules.permission import Permissions
from hetertrain_vehicle.settings import VehicleSettings
from tests.support.nodes.ledgers import NOON, ledger

RULES = ("Vehicle.Speed < 1",)


def tree(count):
    return {f"Vehicle.Cabin.Seat{n}.Position": 1.0 for n in range(count)} | {"Vehicle.Speed": 0.0}


def test_a_whole_tree_serves_a_rule_that_arrives_later(tmp_path):
    permissions = Permissions((), (), SignalTable(None), ledger(tmp_path))
    permissions.hear(SignalsHeard(read_signals(json.dumps(tree(1400)).encode()), True), 0.0)
    permissions.take_job_rules(RULES, ())
    assert permissions.judge("wifi", 0.0, NOON).train == ""


def test_a_full_table_still_takes_the_signals_that_rules_need(tmp_path):
    table = SignalTable(None)
    permissions = Permissions(RULES, (), table, ledger(tmp_path))
    for name, value in tree(SIGNALS_MAX + 10).items():
        permissions.hear(SignalsHeard({name: value}, False, name), 0.0)
    assert permissions.judge("wifi", 0.0, NOON).train == ""
    assert len(table.known(0.0)) == SIGNALS_MAX + 1


def test_a_token_for_a_source_that_takes_none_is_refused():
    with pytest.raises(SettingsError, match="kuksa://"):
        VehicleSettings(
            node="car", job="job", signals="file:/a", signals_token_file="token"
        ).state()


def test_a_metered_link_is_cellular_until_the_manager_says_otherwise(tmp_path, monkeypatch):
    monkeypatch.setattr(network_type, "network_type", lambda _: "wifi")
    monkeypatch.setattr(network_type, "ASK_SECONDS", 60)
    monkeypatch.setenv("PATH", str(tmp_path))
    (tmp_path / "run/NetworkManager").mkdir(parents=True)
    link = network_type.LinkType(tmp_path, iter([0, 1, 20, 40, 60]).__next__)
    seen = []
    for script in ("echo u 3", "echo u 2", "exit 1", "echo u 4", "echo u 1"):
        (tmp_path / "busctl").write_text(f"#!/bin/sh\n{script}\n")
        (tmp_path / "busctl").chmod(0o700)
        seen.append(link())
    assert seen == ["cellular", "cellular", "cellular", "wifi", "cellular"]
