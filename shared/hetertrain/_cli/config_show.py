"""``hetertrain config show``: each setting's value, and where it comes from."""

import argparse
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path

from hetertrain._cli.command import SECOND_NAMES, Command, api_name
from hetertrain._cli.table import build_table, print_json, stdout_console
from hetertrain_core.base import config

Parts = Mapping[str, Callable[[], type[config.Settings]]]


def add_arguments(parser: argparse.ArgumentParser, commands: Mapping[str, Command]) -> None:
    """Declare the arguments, for the settings of these commands."""
    parts = {
        name: c.settings
        for name, c in commands.items()
        if c.settings is not None and not _is_of_part(name, c, commands)
    }
    parser.add_argument(
        "part",
        nargs="?",
        choices=sorted(
            [*parts, *(second for second, name in SECOND_NAMES.items() if name in parts)]
        ),
        metavar="PART",
        help=f"show only this part: {', '.join(sorted(parts))}",
    )
    parser.add_argument("--config", type=Path, metavar="FILE", help="settings file (TOML)")
    parser.add_argument("--json", action="store_true", help="print JSON")
    parser.set_defaults(run=partial(_run, parts))


def _run(installed: Parts, namespace: argparse.Namespace) -> int:
    wanted = SECOND_NAMES.get(namespace.part, namespace.part)
    parts = {n: c() for n, c in installed.items() if wanted in (None, n)}
    found = {name: config.given(part, {}, namespace.config) for name, part in parts.items()}
    if wanted in parts:
        config.report_unknown(parts[wanted], found[wanted])
    else:  # This machine may run no vehicle, so an unknown name need not be an error.
        config.warn(message for each in found.values() for message in each.unknown)
    rows = {name: _origins(part, found[name]) for name, part in parts.items()}
    if namespace.json:
        print_json({api_name(name): settings for name, settings in rows.items()})
    else:
        _print_origins(rows)
    return 0


def _is_of_part(name: str, command: Command, commands: Mapping[str, Command]) -> bool:
    """Tell whether a command of two words has its part's settings: those are shown once."""
    part = commands.get(name.rpartition(" ")[0])
    return part is not None and part.settings is command.settings


def _origins(settings_class: type[config.Settings], found: config.Given) -> list[dict[str, str]]:
    rows = []
    for name, info in settings_class.model_fields.items():
        value = found.values.get(name, info.default)
        text = "" if value is None else str(value)
        origin = found.origins.get(name, "default")
        if name not in found.values and info.is_required():
            text, origin = "", "missing"
        if config.is_secret(info) and text:
            text = "**********"
        flag = "" if config.is_secret(info) else config.flag_name(name)
        variable = config.variable_name(settings_class, name)
        rows.append(
            {"setting": name, "value": text, "origin": origin, "flag": flag, "variable": variable}
        )
    return rows


def _print_origins(rows: dict[str, list[dict[str, str]]]) -> None:
    # A flag is the setting's name with dashes, so it needs no column of its own.
    columns = ("setting", "value", "origin", "variable")
    for name, settings in rows.items():
        cells = ([row[column] for column in columns] for row in settings)
        stdout_console().print(build_table(columns, cells, title=name))
