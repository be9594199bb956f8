"""The earlier names of commands and flags. They work, but help and completion omit them."""

from __future__ import annotations

import argparse
from typing import Any

OLD_COMMANDS = {
    "cell": "shard",
    "claim": "enrolment-token",
    "edge": "gateway",
    "question": "query",
    "release field": "release monitor",
    "release take-back": "release rollback",
    "site": "multi-machine",
    "version promote": "version keep",
}
"""Today's name by the earlier one. A single word also renames the commands of its group."""
OLD_FLAGS = {
    "--cell-host": "--shard-host",
    "--claim": "--token",
    "--claim-file": "--token-file",
    "--edges": "--gateways",
    "--vehicle-tier": "--vehicle-bandwidth-class",
}
"""Today's flag by the earlier one, wherever ``add_argument`` declares it."""


def current_words(words: list[str]) -> list[str]:
    """Return a command line with its command under today's name."""
    for length in (2, 1):
        if name := OLD_COMMANDS.get(" ".join(words[:length])):
            return [*name.split(), *words[length:]]
    return words


def old_name(name: str) -> str:
    """Return a command's earlier name, which is ``name`` itself unless it was renamed."""
    for old, new in OLD_COMMANDS.items():
        if f"{name} ".startswith(f"{new} "):
            return old + name.removeprefix(new)
    return name


def add_argument(parser: argparse._ActionsContainer, *names: str, **options: Any) -> None:
    """Declare an argument, and its earlier flag if it has one."""
    action = parser.add_argument(*names, **options)
    for old, new in OLD_FLAGS.items():
        if new in names:
            parser.add_argument(old, **options | {"dest": action.dest, "help": argparse.SUPPRESS})
