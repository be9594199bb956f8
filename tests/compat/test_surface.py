"""Nothing that the last release documents is gone, and nothing new is demanded of its users."""

from __future__ import annotations

import argparse
import json
from pathlib import Path

import pytest
from pydantic import create_model

import hetertrain
from hetertrain_core.releases.packages.task_imports import needed_versions
from tests.compat.surface import Tree, arguments, breaks, parameters, shape, surface

SNAPSHOT = Path(__file__).with_name("surface.json")
MOVED = [
    "camera.frames.Frames",
    "inference.prediction.Outcome",
    "inference.prediction.Status",
    "logs.log.Log",
    "logs.log.Signal",
    "logs.signal_task.TargetWindows",
    "logs.trips.Trip",
    "logs.trips.Trips",
    "logs.trips.Windows",
    "ota.calibration.Correction",
    "ota.released.Released",
    "ota.released.Shadow",
    "skipped.Skipped",
]
"""The classes that are now imported from ``hetertrain`` itself."""
ACCEPTED: list[str] = [
    *(
        f"removed: [vehicle] of vehicle{command} {name} :null"
        for command in ("", " doctor", " erase", " inspect", " reset")
        for name in ("allow_without_noise", "job_rule_signals", "trusted_tasks")
    ),
    "removed: hetertrain bench argument 0 =parts",
    "removed: hetertrain config show argument 0 =cell",
    "removed: hetertrain restore --revoke-credentials",
    *(f"removed: hetertrain.{name}" for name in MOVED),
]
"""The intended breaks. Each has an upgrade step in the changelog."""


@pytest.mark.slow
def test_the_documented_surface_of_the_last_release_is_still_there() -> None:
    snapshot = json.loads(SNAPSHOT.read_text())

    assert {"hetertrain.join", "hetertrain vehicle", "GET /api/v1/me"} <= snapshot.keys()
    assert {"hetertrain.errors.TaskError", "hetertrain.metrics.auc"} <= snapshot.keys()
    assert ".number" in snapshot["hetertrain.tables.Row"]
    now = surface()
    assert list(breaks(snapshot, now)) == ACCEPTED
    for name in MOVED:
        new = now[f"hetertrain.{name.rpartition('.')[2]}"]
        assert [*breaks(snapshot[f"hetertrain.{name}"], new)] == []


@pytest.mark.variations
@pytest.mark.parametrize("name", hetertrain.__all__)
def test_a_task_requires_a_newer_vehicle_if_the_last_release_lacks_its_import(name, tmp_path):
    (file := tmp_path / "task.py").write_text(f"from hetertrain import {name}\nclass Own: pass")
    is_new = f"hetertrain.{name}" not in json.loads(SNAPSHOT.read_text())

    assert bool(needed_versions({"task.py": file}, "task", "Own")) == is_new


def flag(name: str = "--tier", **options: object) -> Tree:
    parser = argparse.ArgumentParser()
    parser.add_argument(name, **options)
    return arguments(parser)


def request(**fields: tuple[object, object]) -> Tree:
    return shape(create_model("Request", **fields).model_json_schema(), {}, True)


@pytest.mark.parametrize(
    ("old", "new", "found"),
    [
        (parameters(lambda a: a), parameters(lambda a, b=1: a + b), []),
        (parameters(lambda a: a), parameters(lambda a, b: a + b), ["required: b"]),
        (parameters(lambda a: a), parameters(lambda *, a: a), ["removed: a at 0"]),
        (flag(), flag("--class"), ["removed: --tier"]),
        (flag(), flag(required=True), ["required: --tier"]),
        (flag(choices="ab"), flag(choices="ac"), ["removed: --tier =b"]),
        (request(a=(int, ...)), request(a=(int | None, None), b=(int, 0)), []),
        (request(a=(int, 0)), request(a=(str, "")), ["removed: a :integer"]),
        (request(a=(int, 0)), request(b=(int, ...)), ["removed: a", "required: b"]),
    ],
)
def test_the_comparison_tells_breaks_from_additions(old: Tree, new: Tree, found: list[str]) -> None:
    assert list(breaks(old, new)) == found
