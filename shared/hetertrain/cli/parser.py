"""Builds the ``argparse`` parser, with one subparser for each command's whole name."""

from __future__ import annotations

import argparse
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from hetertrain import __version__, config
from hetertrain.cli.command import Command
from hetertrain.cli.overview import BUILT_IN, listed, members, top_help
from hetertrain.cli.renamed import current_words, old_name


class _TopParser(argparse.ArgumentParser):
    commands: Mapping[str, Command]

    def format_help(self) -> str:
        return top_help(self.commands)


def build_parser(
    commands: Mapping[str, Command], used: str | None = None
) -> argparse.ArgumentParser:
    """Return the parser of all commands, or only of the ``used`` one: declaring a command's flags
    imports its settings.
    """
    parser = _TopParser(
        prog="hetertrain",
        description="Federated training over vehicles, gateways and a cloud, over MQTT.",
    )
    parser.commands = commands
    parser.add_argument("--version", action="version", version=f"hetertrain {__version__}")
    subparsers = parser.add_subparsers(
        dest="command", metavar="COMMAND", required=True, parser_class=argparse.ArgumentParser
    )
    for name, command in commands.items():
        if used in (None, name):
            _add_command(subparsers, command, commands)
    if used in (None, "config"):
        _add_config(subparsers, commands)
    if used in (None, "completion"):
        _add_completion(subparsers)
    return parser


def current_parsers(subparsers: Any) -> dict[str, argparse.ArgumentParser]:
    """Return the parser of each command, without the earlier names."""
    named = subparsers.choices.items()
    return {name: each for name, each in named if current_words(name.split()) == name.split()}


def _add_command(subparsers: Any, command: Command, commands: Mapping[str, Command]) -> None:
    name, description = command.name, command.help
    if below := members(name, commands):
        description += f"\n\ncommands (hetertrain {name} COMMAND):\n{listed(below)}"
    parser = subparsers.add_parser(
        name,
        aliases=sorted({old_name(name)} - {name}),
        help=command.help,
        description=description,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    if command.add_arguments is not None:
        command.add_arguments(parser)
    if command.settings is not None:
        parser.add_argument("--config", type=Path, metavar="FILE", help="settings file (TOML)")
        # Dozens of settings would push the list of commands off the screen.
        parser.usage = parser.format_usage().removeprefix("usage: ").rstrip() + " [SETTINGS]"
        note = "Each is also an environment variable and a key of the settings file."
        if "*" not in command.shown_settings:
            note += "\nThe part's other settings are accepted too."
        settings = parser.add_argument_group("settings", note)
        config.add_flags(settings, command.settings(), command.shown_settings)
    _add_common(parser)
    parser.set_defaults(run=command.run)


def _add_common(parser: argparse.ArgumentParser) -> None:
    levels = ("debug", "info", "warning", "error")
    parser.add_argument("--log-level", choices=levels, default="info", help="minimum log level")
    parser.add_argument("--log-json", action="store_true", help="log one JSON object per line")


def _add_config(subparsers: Any, commands: Mapping[str, Command]) -> None:
    from hetertrain.cli import config_show

    text = BUILT_IN["config"]
    parser = subparsers.add_parser("config", help=text, description=text)
    actions = parser.add_subparsers(dest="action", metavar="show", required=True)
    show = actions.add_parser("show", help=text, description=text)
    config_show.add_arguments(show, commands)
    _add_common(show)


def _add_completion(subparsers: Any) -> None:
    text = BUILT_IN["completion"]
    parser = subparsers.add_parser("completion", help=text, description=text)
    parser.add_argument("shell", choices=("bash", "zsh"), help="eval its output in your profile")
    _add_common(parser)

    def run(namespace: argparse.Namespace) -> int:
        from hetertrain.cli.completion import bash_completion

        if namespace.shell == "zsh":
            sys.stdout.write("autoload -U +X bashcompinit && bashcompinit\n")
        sys.stdout.write(bash_completion(current_parsers(subparsers)))
        return 0

    parser.set_defaults(run=run)
