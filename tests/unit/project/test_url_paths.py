"""Only ``url_path`` puts a value into the path of a URL."""

import ast
import re

import pytest

from hetertrain_cloud.console import screens
from hetertrain_cloud.control.api.app import ROUTERS
from tests.support.paths import ROOT

PATHS = [route.path for router in ROUTERS for route in router.routes]
PATHS += [screen.path for screen in screens.ALL] + ["/v1/plans"]
COLLECTIONS = {word for path in PATHS for word in re.findall(r"([\w-]+)/\{", path)} | {"plans"}
AFTER_A_COLLECTION = re.compile(rf"^(\{{\}})?(/api)?(/v1)?/({'|'.join(COLLECTIONS)})/(\{{|%s)")
AFTER_A_SLASH = re.compile(r"^(\{\})?(/[^ /]*)*/\{\}")
"""This stricter pattern is for the clients' modules, in which a path is rarely a file's."""


def text_of(node):
    """Return the string that an expression builds, with ``{}`` for each value."""
    match node:
        case ast.Constant(str(text)):
            return text
        case ast.JoinedStr(parts):
            return "".join(map(text_of, parts))
        case ast.BinOp(left, ast.Add(), right):
            return text_of(left) + text_of(right)
        case ast.BinOp(left, ast.Mod()) | ast.Call(ast.Attribute(left, "format" | "format_map")):
            return text_of(left)
    return "{}"


def built_by_hand(source, *, is_client):
    patterns = [AFTER_A_COLLECTION, *[AFTER_A_SLASH] * is_client]
    builders = ast.JoinedStr, ast.BinOp, ast.Call
    built = (n for n in ast.walk(ast.parse(source)) if isinstance(n, builders))
    return {n.lineno for n in built if any(each.match(text_of(n)) for each in patterns)}


@pytest.mark.parametrize(
    "source",
    [
        'f"/jobs/{name}"',
        'f"{PREFIX}/files/{name}"',
        'f"/api/v1/nodes/{name}/log"',
        '"/jobs/" + name',
        '"/jobs/%s" % name',
        '"/jobs/{name}".format_map(values)',
        'f"{path}/{action}"',
        'f"/{kind}s/{name}"',
    ],
)
def test_each_way_to_build_a_path_by_hand_is_noticed(source):
    assert built_by_hand(source, is_client=True)


@pytest.mark.slow
def test_no_path_is_built_by_hand():
    found = []
    for path in ROOT.glob("*/hetertrain*/**/*.py"):
        parts = path.relative_to(ROOT).parts  # The checkout itself may have any name.
        is_client = "console" in parts or path.match("operator/*command*.py")
        source = path.read_text()
        if not (is_client or any(f"/{each}" in source for each in COLLECTIONS)):
            continue  # Parsing all modules would take seconds.
        lines = built_by_hand(source, is_client=is_client)
        found += [f"{path.relative_to(ROOT)}:{line}" for line in sorted(lines)]
    assert found == []
