"""What the wheel leaves out."""

import tomllib

import grimp

from tests.support.paths import ROOT

TOOLS = ("hetertrain_lab.reference", "hetertrain_lab.demo.screenshots")


def test_the_wheel_leaves_out_the_developers_tools():
    project = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))
    excluded = project["tool"]["hatch"]["build"]["targets"]["wheel"]["exclude"]
    paths = [ROOT / each.removeprefix("/") for each in excluded]

    assert all(path.exists() for path in paths)
    assert tuple(".".join(p.relative_to(ROOT).with_suffix("").parts[1:]) for p in paths) == TOOLS


def test_nothing_in_the_wheel_imports_the_developers_tools():
    graph = grimp.build_graph("hetertrain_lab", cache_dir=None)  # No other part imports the lab.
    users = [graph.find_downstream_modules(tool, as_package=True) for tool in TOOLS]

    assert users == [set(), set()]
