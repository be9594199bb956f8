"""Where a task keeps the libraries that it bundles for one architecture."""

import platform
import sys
from pathlib import Path

BUNDLE_PREFIX = "bundle-"


def own_bundle() -> str:
    """Return the name of the folder that this machine uses, such as ``bundle-linux-aarch64``."""
    return f"{BUNDLE_PREFIX}{sys.platform}-{platform.machine()}"


def import_path(code: Path) -> list[str]:
    """Return the folders to import from, given an unpacked package. A task that is a Python
    package lies one level down, and so does its bundle.
    """
    return [str(each) for each in (code, *code.glob(own_bundle()), *code.glob(f"*/{own_bundle()}"))]
