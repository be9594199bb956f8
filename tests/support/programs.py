"""Finds the programs that tests need, and skips a test whose program cannot be had.

``skips.py`` lists those tests at the end of a run, and fails them in CI.
"""

from __future__ import annotations

import os
import shutil
import subprocess
from functools import cache
from pathlib import Path
from typing import NoReturn

import pytest

from tests.support.paths import ROOT

MISSING = "Missing: "
"""Begins the reason of such a skip."""


def leave_out(what: str, remedy: str) -> NoReturn:
    """Skip the running test, because it needs ``what``."""
    pytest.skip(f"{MISSING}{what}. To get it, {remedy}.")


def as_root(command: str) -> str:
    """Return the remedy for a Debian package that ``command`` installs."""
    return f"use your package manager, or on Debian run SUDO=sudo {command}"


def need(program: str, installer: str) -> str:
    """Return the path of a program from a Debian package, which ``installer`` installs."""
    path = f"{os.environ['PATH']}:/usr/sbin"
    return shutil.which(program, path=path) or leave_out(program, as_root(installer))


def need_mosquitto() -> str:
    """Return the path of Mosquitto."""
    return need("mosquitto", "script/mosquitto")


def install(what: str, script: str, *arguments: str) -> str:
    """Run a script that downloads a program with micromamba; return what it prints."""
    remedy = f"run {' '.join((script, *arguments))}, which needs micromamba and a network"
    return _output_of(ROOT / script, *arguments) or leave_out(what, remedy)


def from_conda_forge(package: str) -> Path:
    """Return the folder of a package's commands."""
    return Path(install(package, "script/conda-forge", package))


@cache  # Without a network, each further attempt would wait for its timeouts.
def _output_of(*command: str | Path) -> str:
    done = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=False)
    return "" if done.returncode else done.stdout.strip()
