"""What a part declares its commands with."""

import argparse
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from hetertrain_core.base import config

SECOND_NAMES = {"edge": "gateway"}
"""The commands that also run under the name of their role."""
_API_NAMES = {"enrolment-token": "claim", "gateway": "edge", "query": "question", "shard": "cell"}


def api_name(word: str) -> str:
    """Return what the API and the settings call the thing that a command's first word names."""
    return _API_NAMES.get(word, word)


@dataclass(frozen=True, slots=True, kw_only=True)
class Command:
    """One subcommand of a part."""

    name: str
    help: str
    run: Callable[[argparse.Namespace], int]
    add_arguments: Callable[[argparse.ArgumentParser], None] | None = None
    settings: Callable[[], type[config.Settings]] | None = None
    """Returns the settings class; it is imported only when the command is used."""
    checks_settings: bool = False
    """It loads its settings itself, and says what is wrong with them."""
    shown_settings: tuple[str, ...] = ("*",)
    """The settings that its help lists, as patterns with *. It accepts the others too, so that it
    can be given the same flags as the part that it concerns."""


class KeyValues(argparse.Action):
    """Gathers KEY=VALUE, given once or more."""

    def __call__(
        self,
        _parser: argparse.ArgumentParser,
        namespace: argparse.Namespace,
        value: Any,
        _option: str | None = None,
    ) -> None:
        """Take one."""
        key, sign, text = str(value).partition("=")
        if not sign:
            raise argparse.ArgumentError(self, f"write {self.metavar}, not {value}")
        setattr(namespace, self.dest, getattr(namespace, self.dest) | {key: text})


PARAMETERS: dict[str, Any] = {
    "dest": "parameters",
    "action": KeyValues,
    "default": {},
    "metavar": "NAME=VALUE",
    "help": "a parameter of the task",
}
"""How ``--set`` is declared."""
