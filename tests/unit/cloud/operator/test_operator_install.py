"""The base install, without extras, has the operator's commands."""

from __future__ import annotations

import ast
import importlib.util
import json
import re
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

from tests.support.paths import ROOT
from tests.support.processes.base_install import BLOCKED

PROGRAM = """
import importlib, json, sys
blocked, modules = json.loads(sys.argv[1])
sys.modules.update(dict.fromkeys(blocked))
from hetertrain import _cli as cli
from hetertrain_cloud.operator import calls, commands
cli.installed_commands()
assert "hetertrain_core.releases.packages.packages" not in sys.modules
assert "hetertrain_cloud.schemas.fields" not in sys.modules
for module in modules:
    importlib.import_module(module)
# Only the server would resolve a model that is used above its definition.
from hetertrain_cloud.schemas.fields import Body
assert all(each.__pydantic_complete__ for each in Body.__subclasses__())
assert {each.name for each in commands.COMMANDS} <= cli.installed_commands().keys()
assert cli.main(["new", "fuel"]) == cli.main(["publisher", "create", "admin"]) == 0
calls.connect = lambda _: __import__("contextlib").nullcontext()
sys.exit(cli.main("job create fuel fuel/job.toml --task fuel/task.py".split()))
"""


def our_imports() -> set[str]:
    """Return our modules that the operator's code imports, in functions too."""
    found = (ROOT / "cloud" / "hetertrain_cloud" / "operator").rglob("*.py")
    files = [file for file in found if "template" not in file.parts]
    nodes = [node for file in files for node in ast.walk(ast.parse(file.read_text()))]
    names = {node.module for node in nodes if isinstance(node, ast.ImportFrom)}
    names |= {a.name for node in nodes if isinstance(node, ast.Import) for a in node.names}
    assert not {name.partition(".")[0] for name in names} & set(BLOCKED)
    return {name for name in names if name.startswith("hetertrain")}


@pytest.mark.slow
def test_only_a_task_needs_torch_and_nothing_the_servers_libraries(tmp_path: Path) -> None:
    assert all(map(importlib.util.find_spec, BLOCKED))  # No name is misspelt.
    done = subprocess.run(
        [sys.executable, "-c", PROGRAM, json.dumps([BLOCKED, sorted(our_imports())])],
        cwd=tmp_path,
        env={"XDG_CONFIG_HOME": str(tmp_path)},
        capture_output=True,
        text=True,
        timeout=300,
        check=False,
    )
    assert done.returncode == 2, done.stderr
    assert "needs torch: run pip install -c constraints.txt '.[vehicle]'" in done.stderr


@pytest.mark.parametrize("extra", ["mlflow", "tensorboard"])
def test_a_tracker_does_not_bring_the_cloud(extra: str) -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    needed = [*project["dependencies"], *project["optional-dependencies"][extra]]
    assert not {re.match(r"\w+", each)[0] for each in needed} & {*BLOCKED, "hetertrain"}


def test_nothing_installs_the_project_by_name_from_an_index() -> None:
    folders = ("shared", "cloud", "edge", "vehicle", "lab", "docs", "examples")
    kinds = ("*.py", "*.md")
    files = [file for name in folders for kind in kinds for file in (ROOT / name).rglob(kind)]
    by_name = re.compile(r"""pip install (?:\S+ )*?['"]?hetertrain(?:\[[^]]*\])?(?![\w/\[-]| @)""")
    assert by_name.search("pip install -q 'hetertrain[lab]'")
    assert [f for f in (*files, *ROOT.glob("*.md")) if by_name.search(f.read_text("utf-8"))] == []


def test_the_quickstarts_extra_has_what_statistics_and_private_jobs_need() -> None:
    extras = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"][
        "optional-dependencies"
    ]
    (own,) = (each for each in extras["lab"] if each.startswith("hetertrain["))
    assert "key-holder" in re.split(r"[][,]", own)
