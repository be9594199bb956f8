"""A virtual environment for each peer, whose pinned dependencies must not meet ours."""

from __future__ import annotations

import subprocess
import sys
import sysconfig
import threading
from importlib.metadata import distribution
from pathlib import Path

import numpy as np

from hetertrain_core.base.errors import HetertrainError

FLOWER_VERSION, FLARE_VERSION = "1.42.0", "2.9.0"
BITSANDBYTES_VERSION = "0.51.0"
"""FLARE's quantisation filters import this package, even those that do not use it."""
INSTALL_SECONDS_MAX = 900.0
_INSTALLING = threading.Lock()
"""Races that run side by side share one environment."""


def flower_python(directory: Path) -> Path:
    """Return the interpreter of Flower's environment in ``directory``, made now if there is none.

    Raises:
        HetertrainError: pip could not install Flower from its configured index.
    """
    with _INSTALLING:
        return _installed(directory, "Flower", FLOWER_VERSION, (f"flwr=={FLOWER_VERSION}",))


def flare_python(directory: Path) -> Path:
    """Return the interpreter of FLARE's environment in ``directory``, made now if there is none.

    FLARE's recipes need PyTorch. The environment borrows ours, which saves gigabytes.

    Raises:
        HetertrainError: pip could not install FLARE from its configured index.
    """
    packages = (f"nvflare=={FLARE_VERSION}", f"bitsandbytes=={BITSANDBYTES_VERSION}")
    borrowed = str(distribution("torch").locate_file(""))
    with _INSTALLING:
        return _installed(directory, "FLARE", FLARE_VERSION, packages, borrowed)


def _installed(
    directory: Path, name: str, version: str, packages: tuple[str, ...], borrowed: str = ""
) -> Path:
    """Install ``packages`` once. The folder ``borrowed`` is searched after all others."""
    home = directory.absolute() / f"{name.lower()}-{version}-numpy-{np.__version__}"
    python, done = home / "bin" / "python", home / "installed"
    if borrowed:
        own = Path(sysconfig.get_path("purelib", "venv", {"base": str(home)}))
        own.mkdir(parents=True, exist_ok=True)
        (own / "borrowed.pth").write_text(borrowed, encoding="utf-8")
    if done.exists():
        return python
    home.mkdir(parents=True, exist_ok=True)
    packages = (*packages, f"numpy=={np.__version__}")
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
            raise HetertrainError(f"{name} could not be installed: see {log.name}") from error
    done.touch()
    return python
