"""The units for systemd, installed as docs/how-to/vehicle.md says, under a real systemd."""

from __future__ import annotations

import shutil
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from tests.deploy.machine import Machine
from tests.support.processes.production import TASK, Production
from tests.support.servers.ports import reserve_port
from tests.support.waiting import wait_until

pytestmark = pytest.mark.broker
REPOSITORY = Path(__file__).resolve().parents[2]
PROGRAM = "/opt/hetertrain/bin/hetertrain"


@pytest.fixture(scope="module")
def machine() -> Iterator[Machine]:
    """A machine with the software in /opt/hetertrain."""
    made = Machine()
    try:
        made.start()
        # The machine has a /tmp of its own, so it may not see the checkout where that is.
        ignored = shutil.ignore_patterns(".*", "build", "__pycache__")
        shutil.copytree(REPOSITORY, made.root / "opt" / "checkout", ignore=ignored)
        installer = "/opt/checkout/script/install-vehicle"
        made.run("env", f"PYTHON={Path(sys.executable).resolve()}", installer, "--extras", "edge")
        made.run("useradd", "--system", "--shell", "/usr/sbin/nologin", "hetertrain")
        yield made
    finally:
        made.stop()


@pytest.fixture(scope="module")
def fleet(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Production]:
    made = Production(tmp_path_factory.mktemp("cloud"))
    try:
        made.start()
        made.run("publisher", "create", "anna")
        made.create_job(sync_seconds=10.0, cut_seconds=3.0, pacing="fixed")
        yield made
    finally:
        made.stop()


def install(machine: Machine, fleet: Production, role: str, node: str, **settings: str) -> str:
    """Enrol a node as its unit's user, and start its unit; return the unit's name."""
    unit, home = f"hetertrain-{role}", f"/var/lib/hetertrain-{role}"
    machine.run("install", "-d", "-o", "hetertrain", "-g", "hetertrain", "-m", "0700", home)
    part = "gateway" if role == "edge" else role
    claim = fleet.run("enrolment-token", "create", "--role", part).strip()
    machine.run(
        *("runuser", "-u", "hetertrain", "--", PROGRAM, part, "enroll", "--url", fleet.url),
        *("--token", claim, "--node", node, "--directory", home),
    )
    environment = machine.root / "etc" / "hetertrain" / f"{role}.env"
    environment.parent.mkdir(exist_ok=True)
    environment.write_text("".join(f"{key}={value}\n" for key, value in settings.items()))
    shutil.copy(
        REPOSITORY / role / "systemd" / f"{unit}.service", machine.root / "etc/systemd/system"
    )
    machine.run("systemctl", "daemon-reload")
    machine.run("systemctl", "enable", "--now", unit)
    return unit


def num_contributions(fleet: Production) -> int:
    return sum(item[0] == "car-1" for row in fleet.versions() for item in row["contributions"])


def trains_on(fleet: Production) -> None:
    """Wait for more of the vehicle's updates in the model."""
    before = num_contributions(fleet)
    wait_until(lambda: num_contributions(fleet) > before + 2, "updates of car-1")


def test_the_units_train_go_on_after_kills_and_end_in_good_order(
    machine: Machine, fleet: Production
) -> None:
    edge = install(machine, fleet, "edge", "edge-1")
    vehicle = install(
        *(machine, fleet, "vehicle", "car-1"),
        HETERTRAIN_VEHICLE_TASK=TASK,
        HETERTRAIN_VEHICLE_CELL="edge-1",
        HETERTRAIN_VEHICLE_LABELS="index=0,of=1",
    )
    trains_on(fleet)

    for unit in (edge, vehicle):
        machine.run("systemctl", "kill", "--kill-whom=main", "--signal=KILL", unit)
    for unit in (edge, vehicle):
        wait_until(lambda unit=unit: machine.property(unit, "NRestarts") == "1", f"{unit} again")
    trains_on(fleet)

    agent = machine.property(vehicle, "MainPID")
    # As the system does where memory runs out: the limit itself is not enforced in a container.
    machine.run("pkill", "--signal", "KILL", "--parent", agent)
    wait_until(lambda: "train_failed" in journal(machine, vehicle), "the agent's report")
    trains_on(fleet)
    assert machine.property(vehicle, "MainPID") == agent

    for unit in (vehicle, edge):
        machine.run("systemctl", "stop", unit)
        assert machine.property(unit, "Result") == "success"
        machine.run("systemd-analyze", "security", "--threshold=15", "--no-pager", unit)


def test_the_depots_unit_serves_after_a_kill_and_ends_in_good_order(
    machine: Machine, fleet: Production
) -> None:
    unit, home, host = "hetertrain-depot", "/var/lib/hetertrain-depot", "127.0.0.2"
    (folder := machine.root / home.lstrip("/")).mkdir(mode=0o700)
    token = fleet.run("enrolment-token", "create", "--role", "gateway", "--shard-host", host)
    (folder / "token").write_text(token)
    (folder / "hetertrain.toml").write_text(
        f'[cell]\nnode = "depot-1"\ncontrol_url = "{fleet.url}"\nclaim_file = "token"\n'
        f'advertised_host = "{host}"\nlisten_host = "{host}"\nlisten_port = {reserve_port()}\n'
    )
    machine.run("chown", "-R", "hetertrain:hetertrain", home)
    shutil.copy(REPOSITORY / f"edge/systemd/{unit}.service", machine.root / "etc/systemd/system")
    machine.run("systemctl", "daemon-reload")
    machine.run("systemctl", "enable", "--now", unit)
    wait_until(lambda: "cell_serving" in journal(machine, unit), "the depot")

    machine.run("systemctl", "kill", "--kill-whom=main", "--signal=KILL", unit)
    wait_until(lambda: journal(machine, unit).count("cell_serving") == 2, "the depot's restart")
    machine.run("systemctl", "stop", unit)
    assert machine.property(unit, "Result") == "success"
    machine.run("systemd-analyze", "security", "--threshold=15", "--no-pager", unit)


def journal(machine: Machine, unit: str) -> str:
    return machine.run("journalctl", "--no-pager", "--output=cat", "--unit", unit)


def test_the_drop_in_opens_the_tpm_to_the_unit(machine: Machine) -> None:
    # The container has a /dev of its own, so this copy of /dev/null hides no real TPM.
    machine.run("groupadd", "--force", "--system", "tss")
    machine.run("mknod", "--mode=0660", "/dev/tpmrm0", "c", "1", "3")
    machine.run("chgrp", "tss", "/dev/tpmrm0")
    shipped, units = REPOSITORY / "vehicle" / "systemd", machine.root / "etc/systemd/system"
    shutil.copy(shipped / "hetertrain-vehicle.service", units / "probe.service")
    (drop_ins := units / "probe.service.d").mkdir()
    (drop_ins / "probe.conf").write_text(
        "[Service]\nType=oneshot\nRestart=no\nExecStart=\nExecStart=/bin/sh -c ': <> /dev/tpmrm0'"
    )

    def opens() -> bool:
        machine.run("systemctl", "daemon-reload")
        return machine.run("sh", "-c", "systemctl start probe; echo $?").strip() == "0"

    assert not opens()
    shutil.copy(shipped / "10-tpm.conf", drop_ins)
    assert opens()
    shutil.copy(shipped / "gpu.conf", drop_ins)
    assert opens()
    assert machine.property("probe", "DeviceAllow") == "", "a list of devices would hide the GPU"
