"""Nothing that the last release documents is gone, and nothing new is demanded of its users."""

from __future__ import annotations

import argparse
import json
from pathlib import Path

import pytest
from pydantic import create_model

from tests.compat.surface import Tree, arguments, breaks, parameters, shape, surface

SNAPSHOT = Path(__file__).with_name("surface.json")
ACCEPTED: list[str] = [
    f"removed: hetertrain {command} --accept =sample_sent"
    for command in ("job change", "job create", "job package", "try")
]
"""The intended breaks. Each has an upgrade step in the changelog."""


@pytest.mark.slow
def test_the_documented_surface_of_the_last_release_is_still_there() -> None:
    snapshot = json.loads(SNAPSHOT.read_text())

    assert {"hetertrain.join", "hetertrain vehicle", "GET /api/v1/me"} <= snapshot.keys()
    assert {"hetertrain.errors.TaskError", "hetertrain.metrics.auc"} <= snapshot.keys()
    assert ".number" in snapshot["hetertrain.tables.Row"]
    assert list(breaks(snapshot, surface())) == ACCEPTED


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
