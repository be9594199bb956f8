"""Each package says what belongs in it and what it may import, and the map names the layers."""

import ast
import tomllib

import pytest

from tests.support.paths import ROOT

PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))
LAYERS = {
    each.get("containers", [""])[0]: [row.split(" | ") for row in each["layers"]]
    for each in PROJECT["tool"]["importlinter"]["contracts"]
    if each["type"] == "layers"
}
"""The rows of each package that has layers, from the top. The empty name is the repository."""
PACKAGES = {
    ".".join(file.parent.relative_to(ROOT).parts[1:]): file
    for file in sorted(ROOT.glob("*/hetertrain*/**/__init__.py"))
    if not file.is_relative_to(ROOT / "script")
}
ENTRIES_MAX = 24


def import_rule(package):
    """Return the sentence that says what the contracts in pyproject.toml let a package import."""
    parent, _, name = package.rpartition(".")
    if (rows := LAYERS.get(parent)) is None:
        return f"It may import what ``{parent.rpartition('.')[2]}`` may."
    below = rows[next(i for i, row in enumerate(rows) if name in row) + 1 :]
    if not below:
        return f"It may import nothing else of {f'``{parent}``' if parent else 'the project'}."
    *others, last = (f"``{each}``" for each in below[0])
    if len(below) > 1:
        return f"It may import {', '.join([*others, last])} and the layers below."
    return f"It may import {' and '.join(filter(None, (', '.join(others), last)))}."


@pytest.mark.parametrize("package", PACKAGES)
def test_a_package_says_what_it_holds_and_what_it_may_import(package):
    source = PACKAGES[package].read_text(encoding="utf-8")
    rule = import_rule(package)

    assert rule in " ".join(source.split())
    assert not ast.get_docstring(ast.parse(source)).startswith("It may import")


def test_no_package_has_too_many_entries_to_scan():
    sizes = {
        name: sum(each.name != "__pycache__" for each in file.parent.iterdir())
        for name, file in PACKAGES.items()
    }
    assert {name: size for name, size in sizes.items() if size > ENTRIES_MAX} == {}


def test_the_map_names_each_package_that_is_a_layer():
    page = (ROOT / "docs/explanation/architecture.md").read_text(encoding="utf-8")
    layers = [name for name in PACKAGES if name.rpartition(".")[0] in LAYERS]

    assert len(layers) > 60
    assert [name for name in layers if f"`{name.rpartition('.')[2]}`" not in page] == []
