"""A virtual environment with Flower, whose pinned dependencies must not meet ours."""

from __future__ import annotations

import subprocess
import sys
import threading
from pathlib import Path

import numpy as np

from hetertrain.errors import HetertrainError

FLOWER_VERSION = "1.42.0"
INSTALL_SECONDS_MAX = 900.0
_INSTALLING = threading.Lock()
"""Races that run side by side share one environment."""


def flower_python(directory: Path) -> Path:
    """Return the interpreter of an environment in ``directory``, made now if there is none.

    Raises:
        HetertrainError: pip could not install Flower from its configured index.
    """
    with _INSTALLING:
        return _installed(directory)


def _installed(directory: Path) -> Path:
    home = directory.absolute() / f"flower-{FLOWER_VERSION}-numpy-{np.__version__}"
    python, done = home / "bin" / "python", home / "installed"
    if done.exists():
        return python
    home.mkdir(parents=True, exist_ok=True)
    packages = (f"flwr=={FLOWER_VERSION}", f"numpy=={np.__version__}")
    install = (str(python), "-m", "pip", "install", "--disable-pip-version-check", *packages)
    with (home / "install.log").open("ab") as log:
        try:
            for command in ((sys.executable, "-m", "venv", str(home)), install):
                subprocess.run(  # noqa: S603  # fixed arguments
                    command,
                    stdout=log,
                    stderr=log,
                    check=True,
                    timeout=INSTALL_SECONDS_MAX,
                )
        except (OSError, subprocess.SubprocessError) as error:
            raise HetertrainError(f"Flower could not be installed: see {log.name}") from error
    done.touch()
    return python
