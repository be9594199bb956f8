"""What can be checked of the tutorials and the first guides without a fleet."""

import re
import runpy
import shlex
from contextlib import ExitStack

import pytest

from hetertrain import _cli
from hetertrain_cloud.control.releases.create.defaults import LATER_SHARES
from hetertrain_cloud.control.releases.rollout.rollout import fill_stage, step
from hetertrain_cloud.control.releases.rollout.rollout_state import Rollout
from hetertrain_cloud.operator.new.new_task import TEMPLATE
from hetertrain_core.releases.record import ReleaseRecord
from tests.support.paths import ROOT
from tests.support.processes.page import Command, Page
from tests.support.processes.terminal import Terminal

LISTED = {
    "tutorials/pretrained.md": (ROOT / "examples/pretrained", "perception.py", "job.toml"),
    "tutorials/signals.md": (TEMPLATE / "signals", "task.py", "job.toml", "detect.py"),
    "tutorials/retraining.md": (ROOT / "examples/battery", "task.py", "job.toml"),
}
FLEET = {f"car-{number}": {} for number in range(100)}


@pytest.mark.parametrize("page", LISTED)
def test_a_tutorial_lists_the_real_files(page):
    folder, *names = LISTED[page]
    for name in names:
        text = (folder / name).read_text("utf-8").replace("{name}", "wheels")
        assert f"\n{text}```" in Page(page).text, name


@pytest.mark.parametrize(
    "page",
    [
        *LISTED,
        "tutorials/quickstart.md",
        "tutorials/table.md",
        "how-to/jobs.md",
        "how-to/rollout.md",
    ],
)
def test_each_command_exists_with_its_flags(page):
    commands = _cli.installed_commands()
    lines = (shlex.split(line.partition(" > ")[0]) for line in Page(page).commands)
    ours = [words[1:] for words in lines if words[0] == "hetertrain"]
    parsed = {_cli._parse(words, commands).command for words in ours}
    assert parsed & {"job create", "release create"}


@pytest.mark.slow
def test_the_complete_task_of_the_guide_learns_the_sample_data(tmp_path, monkeypatch):
    from hetertrain import Node
    from hetertrain_vehicle.trainer.trainer import Trainer

    monkeypatch.chdir(tmp_path)
    assert _cli.main(["new", "fuel"]) == 0
    Page("how-to/task.md").save_files(tmp_path)
    task = runpy.run_path("task.py")["Fuel"]()
    node = Node(id="car-1", data_directory=tmp_path / "fuel/data/car-1")
    trainer = Trainer(task, node)
    before = task.evaluate(trainer.model, node)["mae"]
    for _ in range(200):
        trainer.step()
    assert task.evaluate(trainer.model, node)["mae"] < before / 2
    assert trainer.model(task.inputs()).shape == (2, 1)


@pytest.mark.slow
def test_the_fleet_beats_a_vehicle_alone_as_the_readme_shows(tmp_path):
    _install, _activate, new, simulate = Page("../README.md").commands
    with ExitStack() as ends:
        terminal = Terminal(tmp_path, ends)
        terminal.check(new)
        said = terminal.check(simulate, "--skip-export")
    fleet, _pooled, _own, alone = re.findall(r"[\d.]+", re.search(r"│ mae .*", said)[0])
    assert float(fleet) < float(alone) / 2


def test_the_readme_installs_as_the_manual_does_with_the_extra_of_its_example():
    install = Page("../README.md").commands[0]
    assert install.replace("[lab]", "[vehicle]") in Page("how-to/production.md").commands


def test_the_readme_quotes_the_generated_task():
    (quoted,) = re.findall(r"```python\n(.*?)```", Page("../README.md").text, re.DOTALL)
    lines = iter((TEMPLATE / "task.py").read_text("utf-8").splitlines())
    assert [line for line in quoted.splitlines() if line not in lines] == []


def test_shown_output_may_differ_in_numbers_and_layout_but_not_in_words():
    command = Command("status\n…\n│ mae │ 1.5 │ … good\n")
    assert command.missing("first\n│ mae    │ 2e-05 │ is good") == []
    assert command.missing("│ mae │ nan │ bad") == ["│ mae │ 1.5 │ ", " good"]


def roll_out(verdicts):
    """Give the guide's release to 100 vehicles; return its state, and how many it has reached."""
    names = {"name": "fuel-3", "job": "fuel", "digest": "", "frame": b"", "labels": {}}
    rollout = fill_stage(Rollout(**names, shares=(0.05, *LATER_SHARES), vehicles_min=1), FLEET)
    usual = {"why": "", "reports": 20, "metrics": {}, "heard_at": 0, "progress_at": 0}
    records = {}
    for is_good in verdicts:
        car = next(car for car in FLEET if rollout.reaches(car) and car not in records)
        records[car] = ReleaseRecord(
            state="in_use" if is_good else "taken_back", is_good=is_good, **usual
        )
        rollout = step(rollout, FLEET, records, 0).rollout
    return rollout.state, rollout.num_vehicles


@pytest.mark.parametrize(
    ("stage", "reached", "before", "passes", "failures"),
    [("5 %", 5, 0, 3, 2), ("25 %", 25, 3, 13, 6), ("100 %", 100, 13, 50, 15)],
)
def test_the_guide_says_what_happens_to_100_vehicles(stage, reached, before, passes, failures):
    assert f"| {stage} | {reached} | {passes} | {failures} |" in Page("how-to/rollout.md").text
    assert roll_out([True] * (passes - 1)) == ("rolling_out", reached) != roll_out([True] * passes)
    assert roll_out([True] * before + [False] * (failures - 1)) == ("rolling_out", reached)
    assert roll_out([True] * before + [False] * failures) == ("taken_back", reached)
