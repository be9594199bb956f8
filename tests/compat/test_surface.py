"""Nothing that a release offered is gone, and nothing new is demanded of its users."""

from __future__ import annotations

import argparse
import json
from pathlib import Path

import pytest
from pydantic import create_model

from tests.compat.surface import Tree, arguments, breaks, parameters, shape, surface

SNAPSHOTS = Path(__file__).with_name("surfaces")
ACCEPTED = {
    "9092b99": [
        # Without it, a stolen token is enough to take an account over.
        "required: PATCH /api/v1/users/* request own_password",
        "required: POST /api/v1/users request own_password",
        # Users define this method, and either form is called: see test_old_programs.py.
        "required: hetertrain.Task .model node",
        # These exposed that release's payload format, in which all levels had one width.
        *(
            f"removed: hetertrain.codec.Decoded {name}"
            for name in (".indices", ".levels", ".values", ".where")
        ),
        *(
            f"removed: hetertrain.codec.Decoded {argument}"
            for argument in ("_norm at 3", "indices", "levels", "size at 2")
        ),
        "removed: hetertrain.codec.encode bits",
    ],
    "9600e20": [],
    "2f97f46": [],
    "6a62d9e": [],
    "4dcaa275": [],
    "c47eadba": [],
    "33e40674": [],
    "4e4f76e8": [],
    "d8b51e9a": [],
}


@pytest.fixture(scope="module")
def today() -> Tree:
    return surface()


@pytest.mark.parametrize("release", sorted({*ACCEPTED, *(p.stem for p in SNAPSHOTS.iterdir())}))
def test_the_surface_of_every_release_is_still_there(release: str, today: Tree) -> None:
    snapshot = json.loads((SNAPSHOTS / f"{release}.json").read_text())

    assert {"hetertrain.join", "hetertrain vehicle", "GET /api/v1/me"} <= snapshot.keys()
    assert "hetertrain.codec.encode" in snapshot
    assert list(breaks(snapshot, today)) == ACCEPTED.get(release, [])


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
