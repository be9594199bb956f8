"""Builds the ``argparse`` parser, with a level of subparsers for each word of a command."""

import argparse
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Any, NoReturn

from hetertrain import __version__
from hetertrain._cli.command import SECOND_NAMES, Command
from hetertrain._cli.overview import BUILT_IN, SYNONYMS, listed, members, top_help
from hetertrain_core.base import config


class _TopParser(argparse.ArgumentParser):
    commands: Mapping[str, Command]

    def format_help(self) -> str:
        return top_help(self.commands)

    def error(self, message: str) -> NoReturn:
        flags = (word.partition("=")[0] for word in message.split() if word.startswith("--"))
        meant = next(filter(None, map(SYNONYMS.get, flags)), None)
        super().error(f"{message}: did you mean {meant}?" if meant else message)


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
    groups = {"": _add_subparsers(parser)}
    # A command that is also a group, such as vehicle, sorts before its members.
    for name in sorted(commands.keys() if used is None else commands.keys() & {used}):
        group, _, word = name.rpartition(" ")
        if group not in groups:
            above = groups[""].choices.get(group) or _add_parser(
                groups[""], group, ", ".join(members(group, commands))
            )
            groups[group] = _add_subparsers(above)
        _declare(_add_parser(groups[group], word, commands[name].help), commands[name], commands)
    if used in (None, "config"):
        _add_config(groups[""], commands)
    if used in (None, "completion"):
        _add_completion(groups[""], parser)
    return parser


def command_parsers(parser: argparse.ArgumentParser) -> dict[str, argparse.ArgumentParser]:
    """Return the parser of each command that can be run, by the command's whole name."""
    found = {parser.prog.partition(" ")[2]: parser} if parser.get_default("run") else {}
    for action in parser._actions:
        if isinstance(action, argparse._SubParsersAction):
            for below in action.choices.values():
                found |= command_parsers(below)
    return found


def _add_subparsers(parser: argparse.ArgumentParser) -> Any:
    return parser.add_subparsers(
        prog=parser.prog,
        metavar="COMMAND",
        help="the command to run",
        required=parser.get_default("run") is None,
        parser_class=argparse.ArgumentParser,
    )


def _add_parser(subparsers: Any, word: str, text: str) -> argparse.ArgumentParser:
    parser: argparse.ArgumentParser = subparsers.add_parser(
        word,
        aliases=[second for second, first in SECOND_NAMES.items() if first == word],
        help=text,
        description=text,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    return parser


def _declare(
    parser: argparse.ArgumentParser, command: Command, commands: Mapping[str, Command]
) -> None:
    name = command.name
    if below := members(name, commands):
        heading = f"commands (hetertrain {name} COMMAND):"
        parser.description = f"{command.help}\n\n{heading}\n{listed(below)}"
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
    parser.set_defaults(command=name, run=command.run)


def _add_common(parser: argparse.ArgumentParser) -> None:
    levels = ("debug", "info", "warning", "error")
    parser.add_argument("--log-level", choices=levels, default="info", help="minimum log level")
    parser.add_argument("--log-json", action="store_true", help="log one JSON object per line")


def _add_config(subparsers: Any, commands: Mapping[str, Command]) -> None:
    from hetertrain._cli import config_show

    text = BUILT_IN["config"]
    show = _add_parser(_add_subparsers(_add_parser(subparsers, "config", text)), "show", text)
    show.set_defaults(command="config")
    config_show.add_arguments(show, commands)
    _add_common(show)


def _add_completion(subparsers: Any, top: argparse.ArgumentParser) -> None:
    parser = _add_parser(subparsers, "completion", BUILT_IN["completion"])
    parser.add_argument("shell", choices=("bash", "zsh"), help="eval its output in your profile")
    _add_common(parser)

    def run(namespace: argparse.Namespace) -> int:
        import shtab

        for each in command_parsers(top).values():
            for action in each._actions:
                # Many paths are declared as text, so any free value may be a file.
                if action.nargs != 0 and not action.choices:
                    vars(action)["complete"] = shtab.FILE
        sys.stdout.write(shtab.complete(top, namespace.shell) + "\n")
        if namespace.shell == "bash":  # Without -o default, --config=FILE is not completed.
            sys.stdout.write("complete -o default -F _shtab_hetertrain hetertrain\n")
        return 0

    parser.set_defaults(command="completion", run=run)
