"""Tells operating systems apart, and refuses features on those that they were not written for.

Everything runs on Linux, which includes WSL 2. ``_cli/portable.py`` lists the commands that also
run elsewhere.
"""

import sys

from hetertrain_core.base.errors import PlatformError

LINUX, MACOS, WINDOWS = "linux", "darwin", "win32"
"""The values of ``sys.platform``."""
_NAMES = {MACOS: "macOS", WINDOWS: "Windows"}


def system_name() -> str:
    """Return the name of this operating system, for messages."""
    return _NAMES.get(sys.platform, sys.platform)


def require_linux(feature: str, *others: str) -> None:
    """Refuse a feature unless this system is Linux or one of ``others``.

    Raises:
        PlatformError: it is another system. The message begins with ``feature``.
    """
    if sys.platform not in (LINUX, *others):
        systems = ", ".join([*(_NAMES[each] for each in others), "Linux or WSL 2"])
        raise PlatformError(f"{feature} needs {systems}, and does not run on {system_name()}")
