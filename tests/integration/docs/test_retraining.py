"""The retraining tutorial as it stands: drift, retraining, a disturbed canary, and a shadow."""

import json
import re
import shutil
from contextlib import ExitStack, suppress
from functools import partial

import pytest

from hetertrain._inference.released import MANIFEST
from tests.support.paths import ROOT
from tests.support.processes.page import Page
from tests.support.processes.terminal import Terminal, ask_until
from tests.support.waiting import wait_until

EXAMPLE = ROOT / "examples" / "battery"
COMMANDS = Page("tutorials/retraining.md").commands
CARS = ("car-1", "car-2")
WINTER_ERROR = 10.0
"""That of the summer model, in volts."""


def printed(log):
    """Return the version and the error of each line of an application."""
    lines = re.findall(r"version (\d+): off by ([\d.]+) V", log.read_text())
    return [(int(version), float(error)) for version, error in lines]


@pytest.mark.slow
@pytest.mark.broker
@pytest.mark.timeout(1500)
def test_a_fleet_notices_winter_retrains_and_keeps_the_summer(tmp_path):
    cloud, login, create, claim, drive, enrol, agent, app, *later = COMMANDS
    status, release, field, winter, alerts, _, release_better, frost, show, summer, *last = later
    shutil.copytree(EXAMPLE, tmp_path, dirs_exist_ok=True)
    logs = [tmp_path / f"app-{car}.log" for car in CARS]
    with ExitStack() as ends:
        terminal = Terminal(tmp_path, ends)
        # The model needs few steps. Most of the time, the cars wait for trips and canary periods.
        terminal.environment["HETERTRAIN_VEHICLE_STEP_SECONDS_MIN"] = "0.125"
        create += " --skip-export"  # The releases check the export.
        terminal.start(cloud, "cloud", "console_ready")
        for line in (login, create, claim, *(enrol.replace("car-1", car) for car in CARS)):
            terminal.run(line)
        terminal.start(drive, "drive", "")
        agents = [terminal.start(agent.replace("car-1", car), car, "") for car in CARS]

        def has_learnt(drift_min=0.0):
            said = terminal.run(status)
            best = re.search(r"Best +version \d+: mae ([\d.]+)", said)
            drift = re.search(r"Drift .* is ([\d.]+) on the current data", said)
            return best and float(best[1]) < 0.5 and float(drift[1] if drift else 0) >= drift_min

        def cut_power():
            victims = (agents, agent, "car-1"), (apps, app, "app-car-1")
            for processes, *_ in victims:
                processes[0].kill()
            for processes, line, log_name in victims:
                processes[0].wait()
                processes[0] = terminal.start(line, log_name, "")

        def wait_for_errors(is_expected, what):
            """Wait for such a new line of each application; return their versions."""
            starts = {log: len(printed(log)) for log in logs}

            def versions(log):
                return [each for each, error in printed(log)[starts[log] :] if is_expected(error)]

            wait_until(lambda: all(map(versions, logs)), what)
            return {versions(log)[-1] for log in logs}

        ask_until(has_learnt, "the summer model")
        terminal.repeat(status)
        apps = [terminal.start(app.replace("car-1", car), f"app-{car}", "") for car in CARS]
        assert "there is no earlier release" in terminal.run(release)
        (first,) = wait_for_errors(lambda error: error < 1, "the first release")
        ask_until(
            lambda: "2 vehicles" in (said := terminal.run(field)) and not field.missing(said), field
        )

        terminal.run(winter)
        assert wait_for_errors(lambda error: error > 5, "the winter's error") == {first}
        ask_until(lambda: "release_decayed" in terminal.run(alerts), "the alert")

        ask_until(
            lambda: has_learnt(1.0) and "Released" in terminal.run(release_better, codes=(0, 14)),
            "a better release",
        )
        for car in CARS:
            wait_until(partial(has_reported_a_pair, tmp_path, car), f"a pair of {car}")
        terminal.run(frost)
        cut_power()
        check_that_pairs_keep_the_release(terminal, show)
        ask_until(lambda: "battery-1 has degraded" not in terminal.run(alerts), "the alert's end")

        terminal.run(summer)
        wait_until(lambda: '": 20,' in (tmp_path / "car-1.json").read_text(), "the summer")
        for _ in range(2):  # The first lines may still have errors of the winter.
            assert min(wait_for_errors(lambda error: error < 1, "the summer's error")) > first
        assert [each.poll() for each in apps] == [None, None]

        replace_through_a_shadow(terminal, last, logs, cut_power)
        assert apps[1].poll() is None


def number_behind(link):
    """Return the number of the release that a link leads to, or None if there is none."""
    with suppress(FileNotFoundError):
        return json.loads((link / MANIFEST).read_text())["number"]


def has_reported_a_pair(folder, car):
    """Read the application's reports, because a heartbeat would use up the canary period."""
    reports = folder / car / "state" / car / "releases" / "battery" / "reports"
    return reports.exists() and '"shadow"' in reports.read_text()


def check_that_pairs_keep_the_release(terminal, show):
    def release():
        return json.loads(terminal.run(f"{show} --json"))

    ask_until(lambda: release()["state"] != "rolling_out", "the canary period's end")
    shown = release()
    assert (shown["state"], shown["good"], shown["unchecked"]) == ("complete", 2, 0), shown
    assert (shown["canary"]["vehicles"], shown["canary"]["num_unpaired"]) == (2, 0)
    assert shown["canary"]["value"] > 1.5 * WINTER_ERROR, "earlier drives would have failed it"
    terminal.repeat(show)


def replace_through_a_shadow(terminal, commands, logs, cut_power):
    stop, create, shadow, show, promote, card = commands

    def releases():
        return json.loads(terminal.run("hetertrain release list --json"))

    terminal.run(stop)
    assert "--as battery" in terminal.run(f"{create} --skip-export")
    ask_until(lambda: "Best" in terminal.run("hetertrain job status small"), "a best version")
    assert not shadow.missing(terminal.run(shadow))
    made = json.loads(terminal.run(f"hetertrain release show {releases()[0]['name']} --json"))
    name, before = made["name"], {printed(log)[-1][0] for log in logs}
    show, promote, card = (each.replace("battery-3", name) for each in (show, promote, card))
    links = [terminal.folder / f"{car}/state/{car}/releases/battery/shadow" for car in CARS]
    # The link leads to an earlier release for as long as the last canary period compares with it.
    wait_until(lambda: set(map(number_behind, links)) == {made["number"]}, "the shadow")
    files = [(link / "model.onnx").stat().st_ino for link in links]
    cut_power()

    ask_until(lambda: re.search(r"As a shadow +mae .*\n.* 2 vehicles", terminal.run(show)), "pairs")
    wait_until(lambda: all(map(printed, logs)), "the restarted application")
    assert {printed(log)[-1][0] for log in logs} == before
    terminal.run(f"{promote} --accept shadow_worse")  # Eight bits may cost a few per cent.
    ask_until(lambda: "complete" in terminal.run(show).partition("\n")[0], "the rollout")
    assert [(link.with_name("current") / "model.onnx").stat().st_ino for link in links] == files
    wait_until(
        lambda: {printed(log)[-1][0] for log in logs} == {made["version"]}, "the applications"
    )

    terminal.run(card)
    signed = json.loads((terminal.folder / f"{name}.json").read_text())["signed"]
    assert signed["about"]["parent"] == made["origin"]["current"]["release"]
    assert (list(signed["manifest"]["files"]), signed["about"]["data"]["vehicles"]) == (
        ["model.onnx"],
        2,
    )
    assert signed["manifest"]["runtime"] == ""
    assert signed["manifest"]["metrics"] == {}
