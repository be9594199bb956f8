"""Earlier releases, taken from git, to be run with the libraries that are installed today."""

from __future__ import annotations

import atexit
import os
import shutil
import subprocess
import sys
import tempfile
import tomllib
from collections.abc import Mapping
from dataclasses import dataclass
from functools import cache
from pathlib import Path

import pytest

from tests.support.paths import PARTS, ROOT
from tests.support.plugins.costs import SITE
from tests.support.processes import commands
from tests.support.waiting import WAIT_SECONDS

_EARLIER_WORDS = {
    "enrolment-token": "claim",
    "gateway": "edge",
    "--token": "--claim",
}
"""The words that the tests need, as the releases without ``enrolment-token`` know them."""


@dataclass(frozen=True)
class Release:
    """The files of one release."""

    tree: Path

    @property
    def version(self) -> str:
        """The version that it reports. From 0.4.0 on, that ends with ``.dev0``."""
        return tomllib.loads((self.tree / "pyproject.toml").read_text())["project"]["version"]

    def environment(self, base: Mapping[str, str] = os.environ) -> dict[str, str]:
        """Return ``base``, changed so that Python and its children import this release."""
        path = os.pathsep.join(map(str, (*(self.tree / part for part in PARTS), SITE)))
        # Without cached bytecode, each of its processes would compile the source again.
        return {**base, "PYTHONPATH": path, "PYTHONDONTWRITEBYTECODE": ""}

    def words(self, *words: str) -> list[str]:
        """Return a command line of today under the names that this release knows."""
        page = self.tree / "docs" / "reference" / "cli.md"
        known = page.read_text() if page.exists() else ""
        kept = [word for word in words if word != "--no-fleet-key" or word in known]
        if "enrolment-token" in known:
            return kept
        return [_EARLIER_WORDS.get(word, word) for word in kept]

    def command(self, *arguments: str) -> list[str]:
        """Return ``hetertrain ARGUMENTS``, to be started in ``environment()``."""
        return [sys.executable, "-m", "hetertrain", *arguments]

    def forked(self, *arguments: str | Path, base: Mapping[str, str] = os.environ) -> str:
        """Do the same as ``python``, for tests that start many of the release's processes."""
        done = commands.run_program([sys.executable, *arguments], env=self.environment(base))
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    def python(self, *arguments: str | Path) -> str:
        """Run Python with this release to its end; return what it printed."""
        done = subprocess.run(
            [sys.executable, *arguments],
            env=self.environment(),
            capture_output=True,
            text=True,
            timeout=WAIT_SECONDS,
            check=False,
        )
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout


@cache
def extract(commit: str) -> Release:
    """Return the release ``commit``, extracted once; skip the test if git does not have it."""
    git = ("git", "-c", f"safe.directory={ROOT}", "-C", str(ROOT))
    if shutil.which("git") is None:
        pytest.skip(f"release {commit} is taken from git, which is not installed")
    archive = subprocess.run([*git, "archive", commit], capture_output=True, check=False)
    if archive.returncode != 0:
        pytest.skip(f"this checkout has no commit {commit}: clone with the whole git history")
    release = Release(Path(tempfile.mkdtemp(prefix=f"hetertrain-{commit}-")))
    atexit.register(shutil.rmtree, release.tree)
    subprocess.run(["tar", "-x", "-C", release.tree], input=archive.stdout, check=True)
    _write_metadata(release.tree)
    # If the installed package won, a test would compare today's code with itself, and pass.
    imported = release.python("-c", "import hetertrain; print(hetertrain.__file__)")
    assert Path(imported.strip()).is_relative_to(release.tree), imported
    return release


def _write_metadata(tree: Path) -> None:
    """Give a release its own entry points: the installed ones name today's modules."""
    project = tomllib.loads((tree / "pyproject.toml").read_text())["project"]
    name, version = project["name"], project["version"]
    folder = tree / PARTS[0] / f"{name}-{version}.dist-info"
    folder.mkdir(exist_ok=True)
    (folder / "METADATA").write_text(f"Metadata-Version: 2.1\nName: {name}\nVersion: {version}\n")
    lines = []
    for group, points in project["entry-points"].items():
        lines += [f"[{group}]", *(f"{point} = {module}" for point, module in points.items())]
    (folder / "entry_points.txt").write_text("\n".join(lines))
