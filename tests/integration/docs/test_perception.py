"""docs/how-to/perception.md as it stands, and examples/detector."""

import json
import re
import runpy
import shutil
from contextlib import ExitStack

import numpy as np
import onnxruntime
import pytest

from hetertrain import metrics, release
from tests.support.paths import ROOT
from tests.support.processes import quickstart
from tests.support.processes.page import Page
from tests.support.processes.terminal import Terminal, ask_until
from tests.support.waiting import wait_until

EXAMPLE = ROOT / "examples" / "detector"
CARS = ("day", "dusk")
CAR, MOVED = ([0, 0, 10, 10], 0.8, 0), ([6, 0, 16, 10], 0.8, 0)
FLAT = [0, 96, 10, 96], 0.8, 0


def detections(*rows):
    boxes, scores, labels = (np.array([row[index] for row in rows]) for index in range(3))
    return {"boxes": boxes.reshape(-1, 4), "scores": scores, "labels": labels}


def test_the_task_has_at_most_50_lines():
    assert len((EXAMPLE / "task.py").read_text().splitlines()) <= 50


@pytest.mark.parametrize(
    ("one", "other", "expected"),
    [
        ([], [], 0),
        ([CAR, MOVED], [MOVED, CAR], 0),
        ([CAR, FLAT], [CAR, FLAT], 0),
        ([CAR], [], 1),
        ([CAR], [MOVED], 1),
        ([CAR], [(CAR[0], 0.8, 1)], 1),
        ([CAR], [CAR, MOVED], 1 / 3),
        ([(CAR[0], 0.31, 0)], [(CAR[0], 0.29, 0)], 2 / 31),
    ],
)
def test_the_disagreement_of_boxes_is_symmetric_and_ignores_their_order(one, other, expected):
    disagreement = runpy.run_path(str(EXAMPLE / "app.py"))["disagreement"]
    one, other = detections(*one), detections(*other)
    assert disagreement(one, other) == disagreement(other, one) == pytest.approx(expected)


def map_of_file(folder, model, cars=CARS):
    """Return the mAP at 0.5 of an installed file on some cars' held-out scenes."""
    session, found, true = onnxruntime.InferenceSession(model.path / "model.onnx"), [], []
    names = [each.name for each in session.get_outputs()]
    for car in cars:
        with np.load(folder / "data" / car / "held_out.npz") as file:
            outputs = session.run(None, {"image": file["images"]})
            rows = [each[each[:, 4] >= 0] for each in file["objects"]]
        found += [dict(zip(names, each, strict=True)) for each in zip(*outputs, strict=True)]
        true += [{"boxes": each[:, :4], "labels": each[:, 4].astype(int)} for each in rows]
    return float(metrics.mean_average_precision(found, true, threshold=0.5))


@pytest.mark.slow
@pytest.mark.broker
@pytest.mark.timeout(1500)
def test_a_canary_without_labels_keeps_a_sound_file_and_rolls_back_a_bad_one(tmp_path):
    _, cloud, login, _, claim, *_ = quickstart.COMMANDS
    make, trial, create, *later = Page("how-to/perception.md").commands
    enrolments, first, apps, sound, bad = later[:2], later[2], later[3:5], later[5:8], later[8:]
    shutil.copytree(EXAMPLE, tmp_path, dirs_exist_ok=True)

    def wait_for_release(number):
        def is_in_use(car):
            return re.findall(r"release (\d+):", (tmp_path / f"app-{car}.log").read_text())[-1:]

        wait_until(lambda: all(is_in_use(car) == [str(number)] for car in CARS), "the release")

    def outcome(name):
        def state():
            return json.loads(terminal.run(f"hetertrain release show {name} --json"))["state"]

        ask_until(lambda: state() != "rolling_out", f"the end of {name}'s rollout")
        return state()

    with ExitStack() as ends:
        terminal = Terminal(tmp_path, ends)
        terminal.run(make)
        assert "warning" not in terminal.check(trial)
        terminal.start(cloud, "cloud", "console_ready")
        terminal.run(login)
        terminal.run(claim)
        terminal.check(create, "--skip-export")  # The trial has checked the export.
        for line, car in zip(enrolments, CARS, strict=True):
            terminal.start(line, car, "enrolled as")
        terminal.check(first)
        for line, car in zip(apps, CARS, strict=True):
            terminal.start(line, f"app-{car}", "release 1:")
        model = release("detector", config=tmp_path / "day" / "hetertrain.toml")
        assert model.manifest["caveat"] == ""
        assert map_of_file(tmp_path, model) == pytest.approx(model.figure("map_50"), abs=0.01)
        assert outcome("detector-1") == "complete"

        change, offer, show = sound
        assert "may not have the stated metrics" not in terminal.check(change)
        terminal.check(offer)
        assert outcome("detector-2") == "complete"
        terminal.repeat(show)
        wait_for_release(2)
        model = release("detector", config=tmp_path / "day" / "hetertrain.toml")
        of_file = map_of_file(tmp_path, model, ["day"])
        assert of_file == pytest.approx(model.figure("map_50"), rel=0.01)

        change, refused, offer, show = bad
        terminal.check(change, "--skip-export")
        assert not refused.missing(terminal.run(refused, codes=(11,)))
        terminal.check(offer)
        assert outcome("detector-4") == "taken_back"
        terminal.repeat(show)
        wait_for_release(2)
