"""What enrolling writes on a node, and what it leaves as it was."""

from __future__ import annotations

import tomllib
from pathlib import Path

import pytest

from hetertrain_core.base.config import load
from hetertrain_core.base.errors import SettingsError
from hetertrain_core.identity.enrolment import write_enrolment
from hetertrain_vehicle.settings import VehicleSettings
from tests.support.nodes.enrolment import URL, verified

OWNERS = """
# Only in the depot.
train_when = [
  "Vehicle.Speed < 1",  # parked
]
send_when = ["network == wifi"]
megabytes_per_month = { cellular = 500 }
"""


def test_to_enrol_again_leaves_the_owners_rules_budgets_and_comments(tmp_path: Path) -> None:
    file = write_enrolment(tmp_path, URL, verified("fleet"), None).settings
    first = load(VehicleSettings, {}, file).settings
    assert (first.node, first.job, first.broker_host) == ("car-1", "", "broker")
    assert first.state_directory == tmp_path / "state"
    moved = file.read_text().replace(str(tmp_path / "state"), str(tmp_path / "moved"))
    file.write_text(moved + OWNERS)

    again = verified("fleet", "another", host="elsewhere", websocket_path="/mqtt")
    assert write_enrolment(tmp_path, URL, again, None).settings == file

    settings = load(VehicleSettings, {}, file).settings
    assert file.read_text().endswith(OWNERS)
    assert settings.train_when == ("Vehicle.Speed < 1",)
    assert settings.megabytes_per_month == {"cellular": 500}
    assert (settings.broker_host, settings.broker_websocket_path) == ("elsewhere", "/mqtt")
    assert (settings.job, settings.state_directory) == ("", tmp_path / "moved")


def test_what_a_fleet_no_longer_says_is_taken_out_of_the_settings(tmp_path: Path) -> None:
    write_enrolment(tmp_path, URL, verified("fleet", websocket_path="/mqtt"), None)
    file = write_enrolment(tmp_path, URL, verified("fleet", is_tls=False), None).settings
    assert tomllib.loads(file.read_text())["common"].keys() == {
        "control_url",
        "broker_host",
        "broker_port",
        "state_directory",
    }


def test_settings_that_cannot_be_read_are_left_as_they_are(tmp_path: Path) -> None:
    (tmp_path / "hetertrain.toml").write_text("train_when = [")
    with pytest.raises(SettingsError, match="cannot read the settings"):
        write_enrolment(tmp_path, URL, verified("fleet"), None)
    assert (tmp_path / "hetertrain.toml").read_text() == "train_when = ["


def test_a_node_of_a_secured_fleet_is_set_to_demand_signatures(tmp_path: Path) -> None:
    file = write_enrolment(tmp_path, URL, verified(), None).settings
    settings = load(VehicleSettings, {}, file).settings
    assert settings.authority_file == str(tmp_path / "authority.crt")
