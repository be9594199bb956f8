"""The dry run and ``vehicle inspect`` say whether class shares leave a vehicle, and which."""

import json

import pytest

from hetertrain import Node
from hetertrain._cli import main
from hetertrain._sandbox.dry_run import DryRun, run_dry_here
from hetertrain_vehicle.dry_run.inspection import steps
from hetertrain_vehicle.dry_run.stages import run_stages
from tests.support.tasks.offset_classifiers import COUNTS, HEAD, Skewed


class Regression(Skewed):
    def loss(self, model, batch):
        return model(batch[0]).square().mean()


@pytest.fixture
def dry_run(tmp_path, capsys, monkeypatch):
    """Rehearse a task of this file, and return the lines that speak of class shares."""
    monkeypatch.setattr(steps, "STEPS_MAX", 4)

    def run(name, **changes):
        options = {"code": None, "scratch": tmp_path, "node": Node(id="car"), "exports": False}
        found = run_dry_here(DryRun(task=f"{__name__}:{name}", **options | changes), run_stages)
        assert not found.failure
        return [line for line in capsys.readouterr().err.splitlines() if "class shares" in line]

    return run


@pytest.fixture
def inspect(tmp_path, capsys):
    def run(*options):
        task = ("--task", f"{__name__}:Skewed", "--state-directory", str(tmp_path), "--steps", "2")
        assert main(("vehicle", "inspect", "--node", "car", "--job", "job", *task, *options)) == 0
        return capsys.readouterr().out

    return run


def test_the_dry_run_names_the_head_that_it_has_found_and_the_way_to_turn_the_offset_off(dry_run):
    (line,) = dry_run("Skewed")

    assert f"{HEAD} (4 classes)" in line
    assert 'class_offset = "off"' in line


def test_the_dry_run_says_that_it_has_found_no_loss_to_offset(dry_run):
    (line,) = dry_run("Regression")

    assert ("cross-entropy" in line, "classes)" in line) == (True, False)


@pytest.mark.parametrize(
    "changes", [{"private_origin": "a" * 64}, {"node": None}], ids=["private", "without data"]
)
def test_a_dry_run_that_has_not_looked_for_a_loss_says_nothing_of_class_shares(dry_run, changes):
    assert dry_run("Skewed", **changes) == []


def test_inspect_shows_the_shares_that_leave_and_how_to_refuse_them(inspect):
    shown, text = json.loads(inspect("--json")), inspect()

    assert shown["classes"] == {HEAD: pytest.approx(COUNTS / COUNTS.sum(), abs=0.005)}
    assert "3 of 4 classes; class 0: 62" in text
    assert "share_classes = false" in text


def test_an_update_of_an_owner_who_refuses_has_no_shares(inspect, tmp_path):
    shown = json.loads(inspect("--json", "--no-share-classes", "--content", str(tmp_path / "sent")))

    assert shown["classes"] == {}
    assert HEAD.encode() not in (tmp_path / "sent").read_bytes()
    assert "only a classifier has them" in inspect("--no-share-classes")
