"""Finds the parts that are installed.

Parts announce their commands by entry points (group ``hetertrain.commands``): modules that are
cheap to import, with the modules they need in ``NEEDS`` and their commands in ``COMMANDS``. A part
is named after the extra that installs its needs; without them, its commands do not show.
"""

import importlib.util
from collections.abc import Iterator
from functools import cache
from importlib.metadata import EntryPoint, entry_points

from hetertrain._cli.broker_check.command import BROKER_CHECK
from hetertrain._cli.command import Command
from hetertrain._cli.data_show import DATA_SHOW
from hetertrain._cli.multi_machine_plan import SITE_PLAN

GROUP = "hetertrain.commands"
BENCHMARKS = "hetertrain_bench"
"""The package of ``hetertrain bench``. A checkout has it and a wheel does not, so the project's
metadata cannot announce it."""


def installed_commands(only: str | None = None) -> dict[str, Command]:
    """Return the commands of the parts, or ``only`` that part, whose needs are installed."""
    found = {c.name: c for _, missing, commands in parts(only) if not missing for c in commands}
    return found if only else found | {c.name: c for c in (BROKER_CHECK, DATA_SHOW, SITE_PLAN)}


def all_commands() -> dict[str, Command]:
    """Return the commands of all parts, including those whose needs are not installed."""
    return {c.name: c for _, _, commands in parts() for c in commands} | installed_commands()


def parts(only: str | None = None) -> Iterator[tuple[str, list[str], tuple[Command, ...]]]:
    """Yield each part's name, the modules that it lacks, and its commands."""
    for entry_point in _entry_points():
        if only in (None, entry_point.name):
            part = entry_point.load()
            missing = [module for module in part.NEEDS if not importlib.util.find_spec(module)]
            yield entry_point.name, missing, part.COMMANDS


@cache
def _entry_points() -> tuple[EntryPoint, ...]:
    """Return the parts by name. Finding them reads a file of every installed package."""
    points = [*entry_points(group=GROUP)]
    if importlib.util.find_spec(BENCHMARKS):
        points.append(EntryPoint("lab", f"{BENCHMARKS}.cli", GROUP))
    return tuple(sorted(points, key=lambda point: point.name))
