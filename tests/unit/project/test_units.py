"""The systemd units that are shipped: they start a command that exists, under limits, in a cage."""

from __future__ import annotations

import re
import shutil
import subprocess
import sys
from ipaddress import ip_address
from pathlib import Path

import pytest
import yaml

from hetertrain import _cli
from hetertrain_core.base import child_process, config
from hetertrain_core.transport.mqtt import Connection
from hetertrain_edge.shard.settings import ShardSettings
from hetertrain_vehicle.agent import LAST_REPORT_SECONDS
from hetertrain_vehicle.trainer.process.trainer_process import END_SECONDS
from tests.support.paths import ROOT

UNITS = {
    part: ROOT / folder / "systemd" / f"hetertrain-{part}.service"
    for part, folder in (("vehicle", "vehicle"), ("edge", "edge"), ("depot", "edge"))
}
COMMANDS = {"vehicle": ["vehicle"], "edge": ["gateway"], "depot": ["shard", "--depot"]}
INSTALLED = "/opt/hetertrain/bin/hetertrain"
STOP_SECONDS = 5.0
"""What a connection takes to say goodbye, by its default."""
EXPOSURE_MAX = 20
"""Tenths, as systemd rates a unit: 0 is a cage, 100 is none. What is left, is needed."""


def read(part: str) -> dict[str, str]:
    """Return the directives of a unit; the last of a name counts."""
    lines = UNITS[part].read_text(encoding="utf-8").splitlines()
    pairs = (line.partition("=") for line in lines if line and line[0] not in "#[")
    return {name: value for name, _, value in pairs}


@pytest.mark.parametrize("part", UNITS)
def test_a_unit_starts_its_part_again_for_ever_and_lets_it_end_in_peace(part: str) -> None:
    unit = read(part)
    assert COMMANDS[part][0] in _cli.installed_commands()
    home = f"/var/lib/{unit['StateDirectory']}"
    flags = ["--config", f"{home}/hetertrain.toml", "--log-json"]
    assert unit["ExecStart"].split() == [INSTALLED, *COMMANDS[part], *flags]
    assert unit["WorkingDirectory"] == home
    assert (unit["Restart"], unit["StartLimitIntervalSec"]) == ("always", "0")
    assert 30 >= int(unit["RestartMaxDelaySec"]) > int(unit["RestartSec"]) > 0
    # A gateway has two connections; a vehicle one, and a trainer.
    longest = max(2 * STOP_SECONDS, LAST_REPORT_SECONDS + STOP_SECONDS + END_SECONDS)
    assert Connection.stop.__defaults__ == (STOP_SECONDS,)
    assert int(unit["TimeoutStopSec"]) > 2 * longest
    assert unit["KillMode"] == "mixed"


def test_a_depots_unit_starts_with_the_manuals_settings_and_outwaits_its_processes(
    tmp_path: Path,
) -> None:
    unit, page = read("depot"), (ROOT / "docs/how-to/edge.md").read_text(encoding="utf-8")
    (text,) = re.findall(r"```toml\n(\s*\[cell\].*?)```", page, re.DOTALL)
    (file := tmp_path / "hetertrain.toml").write_text(text)
    settings = config.load(ShardSettings, {"depot": True}, file).settings
    assert settings.claim_file is not None
    for path in (settings.state_directory, settings.claim_file):  # It can write nowhere else.
        home = unit["WorkingDirectory"]
        assert Path(home, path).is_relative_to(home)
    assert not ip_address(settings.listen_host).is_loopback
    # Its gateways end together, then its link, and then its broker.
    assert int(unit["TimeoutStopSec"]) > 2 * child_process.STOP_SECONDS + STOP_SECONDS


@pytest.mark.parametrize("part", UNITS)
def test_a_unit_limits_its_part_and_gives_it_no_rights(part: str) -> None:
    unit = read(part)
    assert {"MemoryMax", "CPUQuota", "CPUWeight", "Nice", "TasksMax"} <= unit.keys()
    assert (unit["User"], unit["CapabilityBoundingSet"], unit["UMask"]) == (
        "hetertrain",
        "",
        "0077",
    )
    assert unit["ProtectSystem"] == "strict"
    for right in ("NoNewPrivileges", "PrivateTmp", "PrivateDevices", "RestrictNamespaces"):
        assert unit[right] == "yes"
    assert "AF_PACKET" not in unit["RestrictAddressFamilies"]
    lines = UNITS[part].read_text(encoding="utf-8").splitlines()
    calls = [line.split("=", 1)[1] for line in lines if line.startswith("SystemCallFilter=")]
    assert (calls[0], calls[-1]) == ("@system-service", "~@privileged")
    sandbox = ["landlock_create_ruleset landlock_add_rule landlock_restrict_self"]
    assert calls[1:-1] == (sandbox if part == "vehicle" else [])


@pytest.mark.parametrize("part", UNITS)
def test_systemd_takes_a_unit_as_it_is_and_rates_it_well(part: str, tmp_path: Path) -> None:
    analyse = shutil.which("systemd-analyze")
    if analyse is None:
        return  # The tests above read the units by themselves.
    unit = tmp_path / UNITS[part].name
    ours = str(Path(sys.executable).with_name("hetertrain"))
    unit.write_text(UNITS[part].read_text(encoding="utf-8").replace(INSTALLED, ours))

    verify = [analyse, "verify", "--man=no", str(unit)]
    done = subprocess.run(verify, capture_output=True, text=True, check=False)
    newer = ("RestartSteps", "RestartMaxDelaySec")  # Those of systemd 254.
    complaints = [
        line
        for line in done.stderr.splitlines()
        if unit.name in line and not any(name in line for name in newer)
    ]
    assert (done.returncode, complaints) == (0, [])

    rate = [analyse, "security", "--offline=true", f"--threshold={EXPOSURE_MAX}", str(unit)]
    rated = subprocess.run(rate, capture_output=True, text=True, check=False)
    assert rated.returncode == 0, rated.stdout


def test_every_container_of_compose_is_unprivileged_and_read_only() -> None:
    for name, service in yaml.safe_load((ROOT / "compose.yaml").read_text())["services"].items():
        assert service["read_only"], name
        assert int(service["user"].partition(":")[0]) > 0, name


@pytest.mark.parametrize("image", ["broker", "key-holder", "hetertrain"])
def test_an_image_runs_as_an_unprivileged_user(image: str) -> None:
    stage = (ROOT / "Dockerfile").read_text().split(f" AS {image}\n")[1].split("\nFROM ")[0]
    assert re.findall(r"^USER (.+)", stage, re.MULTILINE)[-1:] == ["10001:10001"]


@pytest.mark.parametrize("name", ["mosquitto", "edge-mosquitto", "mosquitto-dynamic-security"])
def test_a_shipped_broker_names_users_by_certificate_and_bounds_messages(name: str) -> None:
    text = (ROOT / "broker_cfg" / f"{name}.conf").read_text()
    options = dict(re.findall(r"^(\w+) (.+)", text, re.MULTILINE))
    assert options["require_certificate"] == options["use_identity_as_username"] == "true"
    assert int(options["max_packet_size"]) > 0
    assert int(options["max_queued_bytes"]) > 0


def test_the_services_of_compose_reach_each_other_without_dockers_proxy() -> None:
    for name, service in yaml.safe_load((ROOT / "compose.yaml").read_text())["services"].items():
        if service["image"] == "hetertrain:local":
            for variable in ("NO_PROXY", "no_proxy"):
                exempt = service["environment"][variable].split(",")
                assert {"cloud", "broker", "key-holder"} <= set(exempt), name
