"""Lists the commands that run on macOS and Windows. A command that is not listed needs Linux."""

from collections.abc import Sequence

from hetertrain_core.base.systems import MACOS, WINDOWS, require_linux

_OPERATOR_GROUPS = {
    "audit": "list verify",
    "broker": "definitions",
    "enrolment-token": "create list revoke",
    "gateway": "list",
    "job": "change create delete exclude include list move package pause show start status stop",
    "node": "approve decommission forget label list log revoke show software",
    "publisher": "announce create fingerprint list revoke",
    "query": "cancel close delete list show",
    "refusal": "list",
    "release": "approve card create list monitor promote retry rollback show sign vehicles",
    "shard": "drain list remove resume show",
    "supervisor": "list",
    "token": "create list revoke",
    "user": "change create list",
    "version": "download evaluate groups keep list results rollback show",
}
_ON_WINDOWS = {"alerts", "health", "login", "new", "stats", "track"} | {
    f"{group} {name}" for group, names in _OPERATOR_GROUPS.items() for name in names.split()
}
PORTABLE = {
    WINDOWS: _ON_WINDOWS,
    MACOS: _ON_WINDOWS | {"completion", "config", "data show", "try", "vehicle enroll"},
}
"""The commands that each system runs, by their whole names."""


def check_system(command: str, arguments: Sequence[str]) -> None:
    """Raise a ``PlatformError`` if a command with these arguments does not run on this system."""
    others = [system for system, commands in PORTABLE.items() if command in commands]
    if command == "vehicle" and "--trainer-fd" in arguments:
        others.append(MACOS)  # This is the agent of hetertrain.join, which runs no task.
    require_linux(f"hetertrain {command}", *others)
