"""The quickstart with a fourth car, which logs its load in grams."""

import csv
import json
from contextlib import ExitStack

import pytest

from hetertrain_cloud.store.history import JobHistory
from tests.support.processes.quickstart import COMMANDS
from tests.support.processes.terminal import Terminal
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.broker]
SOUND = {"car-1", "car-2", "car-3"}


def log_grams(source, target):
    rows = list(csv.DictReader(source.read_text().splitlines()))
    target.parent.mkdir()
    with target.open("w", newline="") as file:
        writer = csv.DictWriter(file, rows[0].keys())
        writer.writeheader()
        writer.writerows(row | {"load_kg": 1000 * float(row["load_kg"])} for row in rows)


@pytest.mark.soak
def test_a_car_that_logs_grams_keeps_no_trained_model_from_release_and_can_be_excluded(tmp_path):
    new, cloud, login, create, claim, enrol, *_ = COMMANDS
    history = JobHistory(tmp_path / "state" / "jobs" / "fuel")
    with ExitStack() as ends:
        terminal = Terminal(tmp_path, ends)
        terminal.environment["HETERTRAIN_VEHICLE_STEP_SECONDS_MIN"] = "0.01"
        terminal.run(new)
        data = tmp_path / "fuel" / "data"
        log_grams(data / "car-1" / "trips.csv", data / "car-4" / "trips.csv")
        # Until somebody excludes it, the faulty car can hold the others just above the usual 0.4.
        options = tmp_path / "fuel" / "job.toml"
        options.write_text(options.read_text().replace("mae <= 0.4", "mae <= 0.5"))
        terminal.start(cloud, "cloud", "console_ready")
        for line in (login, create.removesuffix(" --start"), claim.replace("3", "4")):
            terminal.run(line)
        for car in ("car-4", *sorted(SOUND)):
            cold = "env " if car == "car-1" else ""  # This agent and its trainer are not forked.
            terminal.start(cold + enrol.replace("car-1", car), car, "enrolled as")
        terminal.run("hetertrain job start fuel")

        said = terminal.run("hetertrain release create fuel --wait-seconds 900")

        release = json.loads(terminal.run("hetertrain release show fuel-1 --json"))
        errors = {each.node: each.metrics["mae"] for each in history.results(release["version"])}
        assert release["version"] > 0
        assert max(errors[car] for car in SOUND) < 0.6
        assert "warning: car-4 dominates the mean mae" in said

        def status():
            return " ".join(terminal.run("hetertrain job status fuel").split())

        wait_until(lambda: "car-4 differs from the fleet" in status(), "the car's name")
        assert "agreement with its data is" in status()

        said = terminal.run("hetertrain job exclude fuel car-4")
        assert "hetertrain version rollback fuel" in said
        before = history.newest()
        (tmp_path / "on.toml").write_text('stop_when = "mae <= 0"')
        terminal.run("hetertrain job change fuel on.toml")
        terminal.run("hetertrain job start fuel")

        def evaluated():
            found = history.newest_evaluations("nodes", 2)
            return [each for each in found if each.is_complete and each.version > before]

        def workers(since):
            return {item[0] for row in history.after(since) for item in row["contributions"]}

        wait_until(evaluated, "an evaluation after the exclusion")
        assert evaluated()[0].summary.figures["mae"].most < 5
        assert workers(before + 1) <= SOUND  # The first version may have had its update by then.

        terminal.run("hetertrain job include fuel car-4")
        wait_until(lambda: "car-4" in workers(before + 1), "the work of the included car")
