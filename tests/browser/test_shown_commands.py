"""The commands that the console shows are run in a shell as they are shown."""

from __future__ import annotations

import os
import shutil
import signal
import socket
import subprocess
from contextlib import suppress

import pytest
from playwright.sync_api import expect

from hetertrain._sandbox.sandbox import weaknesses
from tests.browser.looking import Looker, go
from tests.support.cloud.control import PASSWORD
from tests.support.paths import ROOT
from tests.support.processes.commands import HETERTRAIN
from tests.support.processes.over_the_air import TASK, create, fleet_of, write_data
from tests.support.processes.production import Production
from tests.support.programs import leave_out
from tests.support.waiting import WAIT_SECONDS, wait_until

pytestmark = [pytest.mark.broker, pytest.mark.slow]
AS_ROOT = r"""
install() { [ "$1 $2 $3 $4 $5" = "-d -o hetertrain -g hetertrain" ] && shift 5 && command install -d "$@"; }
runuser() { [ "$1 $2 $3" = "-u hetertrain --" ] && shift 3 && "$@"; }
systemctl() {
  start=$(sed -n "s|^ExecStart=||p" "/etc/systemd/system/$2.service") || return
  [ "$1" = enable ] || exec $(echo "$start" | sed -E "s#/(opt|var)/#$MACHINE&#g")
}
"""  # noqa: E501
"""Stands in for what needs root and systemd. It starts a node by its unit's own command."""


class Machine:
    """A shell whose /opt, /var and /etc are in a folder, installed as vehicle.md says."""

    def __init__(self, folder, environment):
        self.folder, self._started = folder, []
        for each in ("opt/hetertrain/bin", "etc/systemd/system", "var/lib"):
            (folder / each).mkdir(parents=True)
        (folder / "opt/hetertrain/bin/hetertrain").symlink_to(HETERTRAIN)
        own = {name: each for name, each in environment.items() if "HETERTRAIN_" not in name}
        self._environment = own | {"MACHINE": str(folder), "XDG_CONFIG_HOME": str(folder)}

    def start(self, command, *, as_root=False):
        """Start a command, as root in the checkout, or as a user who has ``hetertrain``."""
        path = os.defpath if as_root else f"{HETERTRAIN.parent}{os.pathsep}{os.environ['PATH']}"
        if as_root:
            command = AS_ROOT + command
            for place in ("/opt/hetertrain", "/var/lib", "/etc/systemd"):
                command = command.replace(place, f"{self.folder}{place}")
        with (self.folder / "output").open("ab") as output:
            process = subprocess.Popen(
                ["/bin/sh", "-c", command],
                cwd=ROOT if as_root else self.folder,
                env=self._environment | {"PATH": path},
                stdout=output,
                stderr=output,
                process_group=0,
            )
        self._started.append(process)
        return process

    def run(self, command, *, as_root=False):
        assert self.start(command, as_root=as_root).wait(WAIT_SECONDS) == 0, self.output

    def wait_for(self, condition, what):
        def holds():
            assert self._started[-1].poll() is None, self.output
            return condition()

        wait_until(holds, what)

    @property
    def output(self):
        return (self.folder / "output").read_text()

    def stop(self):
        for process in self._started:
            if process.poll() is None:
                with suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)
                process.wait(WAIT_SECONDS)


@pytest.fixture(scope="module")
def cloud(tmp_path_factory):
    made = Production(tmp_path_factory.mktemp("commands"))
    try:
        made.start()
        made.run("publisher", "create", "anna")
        made.create_stepping_job(eligible_labels={"road": "a9"})
        yield made
    finally:
        made.stop()


@pytest.fixture(scope="module")
def looker(browser, cloud):
    made = Looker(browser, cloud.url, PASSWORD)
    yield made
    made.close()


@pytest.fixture
def machine(cloud, tmp_path):
    made = Machine(tmp_path, cloud.environment)
    yield made
    made.stop()


def shown(dialog):
    """Return the commands that a dialog shows."""
    expect(dialog).to_be_visible()
    return dialog.locator("pre:visible").all_inner_texts()


def is_online(cloud, node):
    nodes = cloud.json("node", "list")
    return any(each["name"] == node and (each["live"] or {}).get("is_online") for each in nodes)


@pytest.mark.skipif(bool(weaknesses()), reason="this kernel lacks sandbox support")
def test_the_consoles_first_vehicle_trains_an_uploaded_task(page, cloud, machine):
    write_data(cloud.directory / "sample")
    create(cloud, "slope", TASK, "--skip-export")
    go(page, "claims?role=vehicle")
    form = page.get_by_role("dialog", name="Add a node")
    form.get_by_label("Name").fill("car-7")
    expect(form).to_contain_text("hetertrain publisher fingerprint")
    fingerprint = form.get_by_label("Fleet key's fingerprint")
    expect(fingerprint).to_have_value("")
    form.get_by_role("button", name="Create the token").click()
    expect(form.get_by_role("alert")).to_contain_text("Paste all 64 digits")
    fingerprint.fill(cloud.run("publisher", "fingerprint").strip())
    form.get_by_role("button", name="Create the token").click()
    enrol, start = shown(page.get_by_role("dialog", name="Add car-7"))

    machine.run(enrol, as_root=True)
    write_data(machine.folder / "var/lib/hetertrain-vehicle/state/car-7/data")
    machine.start(start, as_root=True)

    machine.wait_for(lambda: "car-7" in fleet_of(cloud, "slope"), "the vehicle's update")


@pytest.mark.parametrize("way", ["As a service", "In a terminal"])
def test_the_steps_of_add_a_gateway_start_a_gateway(page, cloud, machine, way):
    name = "stop" if way == "As a service" else ""
    go(page, "claims?role=edge")
    form = page.get_by_role("dialog", name="Add a node")
    expect(form.get_by_label("Fleet key's fingerprint")).to_be_hidden()
    form.get_by_label("Name").fill(name)
    form.get_by_label("Job", exact=True).select_option("fleet")
    form.get_by_role("button", name="Create the token").click()
    dialog = page.get_by_role("dialog", name=f"Add {name or 'gateways'}")
    dialog.get_by_role("button", name=way).click()
    expect(dialog.locator("pre:visible")).to_have_count(2 if name else 1)
    *before, start = shown(dialog)

    for command in before:
        machine.run(command, as_root=True)
    machine.start(start, as_root=bool(name))

    machine.wait_for(lambda: is_online(cloud, name or socket.gethostname()), "the gateway")
    assert "access_denied" not in machine.output


def test_a_gateway_names_its_missing_job_and_serves_it_once_it_exists(cloud):
    token = cloud.run("enrolment-token", "create", "--role", "gateway").strip()
    settings = cloud.join("early", token, "gateway", "--job", "later")
    cloud.spawn("early", "gateway", "--config", str(settings))
    wait_until(lambda: "job exists" in cloud.logs("early"), "the cause of access_denied")

    model = str(cloud.directory / "initial.safetensors")
    cloud.run("job", "create", "later", "--initial-model", model, "--start")

    def has_model():
        return any(
            g["name"] == "early" and g["version"] == 0 for g in cloud.json("gateway", "list")
        )

    wait_until(has_model, "the job's model at the gateway")


def test_the_command_for_a_new_api_token_works(page, machine):
    shutil.which("curl") or leave_out("curl", "use your package manager")
    go(page, "me")
    page.get_by_role("button", name="New API token").click()
    form = page.get_by_role("dialog", name="New API token")
    form.get_by_label("Purpose").fill("report")
    form.get_by_label("jobs:read").check()
    form.get_by_role("button", name="Create the token").click()
    dialog = page.get_by_role("dialog", name="Your new API token")
    with page.expect_download() as download:
        dialog.get_by_role("link", name="Download").click()
    download.value.save_as(machine.folder / download.value.suggested_filename)

    machine.run(shown(dialog)[-1])

    assert '"name":"anna"' in machine.output
