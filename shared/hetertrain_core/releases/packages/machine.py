"""Describes a machine for ``libraries.unmet``. Idle agents do so repeatedly, so it reads little
more than the names of folders, and does not import ``packaging``.
"""

import os
import platform
import re
import sys
from contextlib import suppress
from pathlib import Path

from hetertrain_core.protocol.exchanges.inventory import Machine


def this_machine() -> Machine:
    """Describe this machine. Of two copies of a distribution, the one that is imported counts."""
    found = {}
    for folder in reversed(sys.path):
        with suppress(OSError):
            for entry in sorted(os.listdir(folder or ".")):  # noqa: PTH208  # Paths intern names.
                if entry.endswith((".dist-info", ".egg-info")) and entry[0].isalnum():
                    name, _, version = entry.rpartition(".")[0].partition("-")
                    if not re.fullmatch(r"[\d.]+", version):  # It is absent, or may be escaped.
                        version = _stated_version(Path(folder, entry))
                    found[re.sub(r"[_.]+", "-", name).lower()] = version
    return Machine(
        architecture=platform.machine(),
        python=platform.python_version().rstrip("+"),
        libc=" ".join(platform.libc_ver()).strip(),
        distributions=dict(sorted(found.items())),
    )


def _stated_version(info: Path) -> str:
    for path in (info / "METADATA", info / "PKG-INFO", info):
        with suppress(OSError), path.open(encoding="utf-8", errors="replace") as file:
            return next((line[8:].strip() for line in file if line.startswith("Version:")), "")
    return ""
