"""The quickstart as it stands, and the pages that continue with its fleet.

An export costs more than anything else here, so only the quickstart's dry run has one. The
releases export both tasks. The recipes come last, and the very last one sells a car.
"""

import json
import re
import shutil
from contextlib import ExitStack
from unittest.mock import patch

import pytest
from safetensors.numpy import load_file

import hetertrain
from hetertrain_core.base.errors import ControlError, StoreError
from tests.support.machine.modes import open_files
from tests.support.paths import ROOT
from tests.support.processes.page import Command, Page
from tests.support.processes.quickstart import COMMANDS, PAGE
from tests.support.processes.terminal import PASSWORD, Terminal, ask_until
from tests.support.waiting import WAIT_SECONDS, wait_until

CARS = ("car-1", "car-2", "car-3")


class Fleet(Terminal):
    def follow_quickstart(self):
        new, cloud, login, create, claim, *enrolments, release, predict = COMMANDS
        self.check(new)
        self.start(cloud, "cloud", "console_ready")
        for command in (login, create, claim):
            self.check(command)
        self.agents = [
            self.start(line, car, "enrolled as") for line, car in zip(enrolments, CARS, strict=True)
        ]
        self.released, self.predicted = self.check(release), self.check(predict)
        wait_until(lambda: all(self.models()), "the model in all cars")

    def models(self, job="fuel"):
        return [hetertrain.release(job, config=self.settings(car)) for car in CARS]

    def settings(self, car):
        return self.folder / car / "hetertrain.toml"

    def restart(self, car, line, name):
        """Stop a car's agent, and start it with another command line."""
        self.stop(car)
        self.agents[CARS.index(car)] = self.start(line, name, "agent_started")

    def stop(self, car):
        (agent := self.agents[CARS.index(car)]).terminate()
        agent.wait(WAIT_SECONDS)

    def log(self, name):
        return (self.folder / f"{name}.log").read_text()

    def open(self, name):
        """Save a page's files, and return its commands."""
        (page := Page(name)).save_files(self.folder)
        return page.commands


@pytest.fixture(scope="module")
def fleet(tmp_path_factory):
    with ExitStack() as ends:
        fleet = Fleet(tmp_path_factory.mktemp("quickstart"), ends)
        fleet.follow_quickstart()
        yield fleet


def test_the_quickstart_has_at_most_ten_single_commands():
    assert 0 < len(COMMANDS) <= 10
    assert [line for line in COMMANDS if re.search(r"[&;|`\\]|\$\(", line)] == []


@pytest.mark.slow
@pytest.mark.broker
def test_the_quickstart_releases_a_new_task_to_three_secured_vehicles(fleet):
    folder, models = fleet.folder, fleet.models()
    assert not COMMANDS[1].missing(fleet.log("cloud"))
    start = fleet.log("cloud").partition(f"url=https://localhost:{fleet.port}\n")
    assert start[1]
    assert "access_reconciled" in start[0]
    assert not re.search(r"\[(warning|error)|OpenSSL", start[0])
    assert (folder / "vehicle-token").stat().st_mode & 0o777 == 0o600
    assert [line for line in fleet.log("cloud").splitlines() if line.startswith("{")] == []
    assert open_files(folder / "state") == []
    shared = open_files(folder / "car-1" / "state")
    assert {path.relative_to(folder).parts[3] for path in shared} <= {"releases"}
    assert "Production" not in fleet.released  # No vehicle can have reported yet.
    assert len({(model.path / "model.onnx").read_bytes() for model in models}) == 1
    current = re.search(r"`(car-1/\S+/current/)`", PAGE.text)[1]
    assert (folder / current).resolve() == models[0].path
    version, litres = re.search(r"version (\d+): ([\d.]+) litres", fleet.predicted).groups()
    assert int(version) == models[0].version > 0
    assert float(litres) == pytest.approx(8.4, abs=1)  # By the formula of the sample data.
    assert all("tls_certificate_file" in fleet.settings(car).read_text() for car in CARS)
    assert not [*(folder / "state").rglob("fleet.key"), *(folder / "state").rglob("admin.key")]
    for secret in (PASSWORD, (folder / "vehicle-token").read_text().split(".")[2]):
        assert [name for name in ("terminal", "cloud", *CARS) if secret in fleet.log(name)] == []


@pytest.mark.slow
@pytest.mark.broker
def test_a_table_becomes_a_prediction_with_only_the_files_on_the_page(fleet):
    make, head, simulate, create, release, estimate = fleet.open("tutorials/table.md")
    fleet.check(make)
    assert fleet.run(head).splitlines() == head.shown
    fleet.check(simulate, "--skip-export --steps 20")
    fleet.check(create, "--skip-export")
    fleet.check(release)
    wait_until(lambda: all(fleet.models("charging")), "the model in all cars")
    cold, warm = map(int, re.findall(r"(\d+) minutes", fleet.check(estimate)))
    assert (cold, warm) == pytest.approx((45, 30), abs=10)  # By the formula of the data.
    assert cold > warm + 5


@pytest.mark.slow
@pytest.mark.broker
def test_a_job_stalls_trains_is_changed_and_ends_as_the_guide_says(fleet):
    create, start, stalled, label, healthy, tune, recode, *ending = fleet.open("how-to/jobs.md")
    grow, pause, stop, stopped, download, delete = ending
    fleet.check(create, "--skip-export")
    fleet.check(start)
    fleet.repeat(stalled)
    fleet.check(label)
    fleet.repeat(healthy, varying=("Waiting for", "Activity", "Candidate"))
    fleet.check(tune)

    task = fleet.folder / "fuel" / "task.py"
    task.write_text(task.read_text().replace("smooth_l1_loss", "mse_loss"))
    fleet.check(recode, "--skip-export")
    ask_until(lambda: "code_changing" not in fleet.run(f"{healthy} --json"), "the new code")

    task.write_text(
        task.read_text().replace("32), nn.SiLU(), nn.Linear(32", "48), nn.SiLU(), nn.Linear(48")
    )
    fleet.check(grow, "--skip-export")

    fleet.check(pause)
    fleet.check(stop)
    best = re.search(r"Best +version (\d+)", fleet.repeat(stopped))[1]
    fleet.run(re.sub(r"\d+", best, download))
    assert load_file(fleet.folder / download.split()[-1])["layers.0.weight"].shape == (32, 3)
    fleet.check(delete)
    assert "tuning" not in fleet.run("hetertrain job list")


@pytest.mark.slow
@pytest.mark.broker
def test_a_bad_release_reaches_one_car_and_is_rolled_back_as_the_guide_says(fleet):
    report, release, show, vehicles, *_later = fleet.open("how-to/rollout.md")
    good = fleet.models()[0].version
    application = fleet.start(report, "report", "car-3 runs")
    first = "hetertrain release show fuel-1"
    ask_until(lambda: "fuel-1: complete" in fleet.run(first), "the end of the first rollout")
    fleet.check(release)
    said = fleet.repeat(show, varying=("Reason", "Metrics"))
    assert re.search(r"1 of 1 vehicle failed its rule; car-3: mae is .* <= 0.6", said)
    fleet.repeat(vehicles)

    def versions():
        return [*map(int, re.findall(r"runs version (\d+)", fleet.log("report")))]

    wait_until(lambda: len(versions()) >= 5, "the application's return to the good model")
    application.terminate()
    assert versions() == [good, good, good, 0, good]


@pytest.mark.slow
@pytest.mark.broker
def test_the_quickstarts_vehicles_answer_stats(fleet):
    block = Page("how-to/statistics.md").text.split("quickstart's vehicles")[1].split("```")[1]
    *restarts, ask = re.findall(r"^\$ (.+)$", block, re.MULTILINE)
    for line, car in zip(restarts, CARS, strict=True):
        fleet.restart(car, line, f"{car}-again")
    said = fleet.run(ask)
    assert "3 of 3 vehicles answered" in said
    assert 20 < float(re.search(r"│ mean +│ ([\d.]+)", said)[1]) < 120


@pytest.mark.slow
@pytest.mark.broker
def test_only_the_vans_get_the_vans_model(fleet):
    label, create, release = fleet.open("recipes/vehicle-types.md")
    before = [model.digest for model in fleet.models()]
    fleet.check(label)
    fleet.check(create, "--skip-export")
    assert re.search(r"Vehicles +1 ", fleet.check(release))
    wait_until(lambda: fleet.models()[1].digest != before[1], "the van's model")
    assert [model.digest for model in fleet.models()[::2]] == before[::2]


@pytest.mark.slow
@pytest.mark.broker
def test_a_calibration_takes_most_of_a_cars_bias_away(fleet):
    (adapt,) = fleet.open("recipes/each-car.md")
    released, adapted = map(float, re.findall(r"([\d.]+) a", fleet.check(adapt)))
    assert adapted < released / 2
    assert [model.calibration().correction.is_applied for model in fleet.models()[::2]] == [
        False,
        True,
    ]


@pytest.mark.slow
@pytest.mark.broker
def test_a_grown_model_reaches_each_car_once_its_application_is_ready(fleet):
    create, release, old, grow, *rollout = fleet.open("recipes/add-signal.md")
    release_grown, vehicles, new, show_mixed, late, show_all = rollout
    shutil.copytree(ROOT / "examples" / "growing", fleet.folder, dirs_exist_ok=True)

    def start(command, car):
        line, ready = (each.replace(command.split()[-1], car) for each in (command, *command.shown))
        return fleet.start(line, f"{car}-month-{command.split()[2]}", ready)

    def shown(name):
        return json.loads(fleet.run(f"hetertrain release show {name} --json"))

    def numbers():
        return [model.manifest["number"] for model in fleet.models("style")]

    def replace(car, command):
        applications[car].terminate()
        applications[car].wait(WAIT_SECONDS)
        applications[car] = start(command, car)

    fleet.check(create, "--skip-export")
    fleet.check(release)
    applications = {car: start(old, car) for car in CARS}
    ask_until(lambda: shown("style-1")["state"] == "complete", "the first rollout")

    fleet.check(grow, "--skip-export")
    fleet.check(release_grown)
    ask_until(lambda: shown("style-2")["unfit"] == 3, "all cars' wait for their application")
    fleet.repeat(vehicles)
    assert numbers() == [1, 1, 1]

    for car in CARS[:2]:
        replace(car, new)
    fleet.repeat(show_mixed)
    assert numbers() == [2, 2, 1]
    assert "release_unfit" in fleet.run("hetertrain alerts --json", codes=(0, 1))

    replace("car-3", late)
    ask_until(lambda: shown("style-2")["good"] == 3, "the late car's result")
    assert "unfit" not in fleet.check(show_all)
    assert (numbers(), shown("style-2")["worse"]) == ([2, 2, 2], 0)
    for application in applications.values():
        application.terminate()


@pytest.mark.slow
@pytest.mark.broker
def test_a_car_trains_only_once_it_charges(fleet):
    unplug, agent, create, blocked, plug, training, stop = fleet.open("recipes/charging.md")
    fleet.run(unplug)
    fleet.restart("car-1", agent, "car-1-plugged")
    fleet.check(create, "--skip-export")
    fleet.repeat(blocked)
    fleet.run(plug)
    assert "2 blocked by a rule" in fleet.repeat(training)
    fleet.check(stop)


@pytest.mark.slow
@pytest.mark.broker
def test_the_doctor_measures_what_a_model_needs(fleet):
    (doctor,) = fleet.open("recipes/hardware.md")
    # The table wraps its cells by the length of paths and figures, unless it is wide.
    with patch.dict(fleet.environment, COLUMNS="400"):
        said = fleet.run(doctor)
    shown = " ".join(line.split("│")[3].strip() for line in doctor.shown if "│" in line)
    assert not Command(f"{doctor}\n{shown}").missing(said)
    assert 100 < int(re.search(r"(\d+) MiB of memory", said)[1]) < 1000


@pytest.mark.slow
@pytest.mark.broker
def test_a_trial_forecasts_the_cost_that_the_recipe_shows(fleet):
    (trial,) = fleet.open("recipes/cost.md")
    said = fleet.run(f"{trial} --skip-export --steps 20")
    assert not trial.missing(said, ("│ days",))  # They need the whole run.
    first_month = r"per vehicle \(MB\), first month +│ +([\d.]+)"
    shown = float(re.search(first_month, "\n".join(trial.shown))[1])
    assert float(re.search(first_month, said)[1]) == pytest.approx(shown, rel=0.25)


@pytest.mark.slow
@pytest.mark.broker
def test_a_sold_car_keeps_no_file(fleet):
    (adapt,) = fleet.open("recipes/each-car.md")
    reset, decommission, forget = fleet.open("recipes/sold-car.md")
    fleet.run(adapt)

    def files(car):
        folders = (fleet.folder / car, fleet.folder / "fuel/data" / car)
        paths = (path for folder in folders for path in folder.rglob("*"))
        return {path.name for path in paths if path.is_symlink() or not path.is_dir()}

    assert "running process" in fleet.run(reset, codes=(StoreError.exit_code,))
    fleet.stop("car-3")
    owners = {"trips.csv", "hetertrain.toml", "node.key", "calibration", "reports", "state.db"}
    assert files("car-3") >= owners
    assert "Not deleted" not in fleet.check(reset)
    assert files("car-3") == set()
    assert files("car-1") >= {"trips.csv", "hetertrain.toml", "node.key"}
    fleet.check(decommission)
    ask_until(
        lambda: "erasure_pending" not in fleet.run(forget, (0, ControlError.exit_code)),
        "the erasure",
    )
    fleet.check(forget)
    assert "car-3" not in fleet.run("hetertrain node list")
