"""What is printed when no command is named: the top-level help, a group's help, or an error."""

import textwrap
from collections.abc import Mapping

from hetertrain._cli.command import Command
from hetertrain._cli.parts import parts
from hetertrain_core.base.errors import SettingsError, install_advice
from hetertrain_core.base.text import printable, suggestion

COLUMNS = 80
BUILT_IN = {
    "config": "show the settings and where each comes from",
    "completion": "print a script for the shell's completion",
}
"""The commands that belong to no part."""
SECTIONS = {
    "Develop a model": (
        {"demo": "watch a fleet train on this machine"},
        {"new": "write a working task with sample data"},
        {"try": "train your task on a small simulated fleet"},
        {"data": "show the signals of logs", "simulate": "simulate a scenario"},
    ),
    "Operate a fleet": (
        {"login": "log in at a control plane"},
        {"job": "train", "version": "manage model versions", "track": "export metrics"},
        {"stats": "query private statistics", "query": "list or show queries"},
        {"release": "send models to vehicles", "publisher": "manage who may sign them"},
        {"node": "manage nodes", "enrolment-token": "let new nodes enrol"},
        {"alerts": "list the fleet's problems", "health": "check the cloud"},
        {"user": "manage users", "token": "manage tokens", "audit": "read the audit trail"},
    ),
    "Set up and run": (
        {"cloud": "run the cloud", "broker": "set up or check an MQTT broker"},
        {"vehicle": "run or check a vehicle", "gateway": "run or manage a gateway"},
        {"shard": "run or manage a depot, or a shard of a large fleet"},
        {"backup": "save the cloud", "restore": "restore it", "migrate": "move it to PostgreSQL"},
        {"authority": "create or extend the fleet's CA", "key-holder": "run a key holder"},
        {"config": "show the settings", "completion": "complete commands in a shell"},
    ),
    "Rarely needed": (
        {"aggregator": "aggregate one job alone", "replay": "replay its journal"},
        {"multi-machine": "plan a node of several machines"},
        {"supervisor": "list supervisors", "refusal": "list refused messages"},
        {"bench": "run a benchmark"},
    ),
}
"""The first words of commands by who uses them. Related ones share a line, but each has its own
text, because an installation may lack the others."""
SYNONYMS = {
    "cell": "shard",
    "claim": "enrolment-token",
    "depot": "shard",
    "question": "query",
    "release field": "monitor",
    "release take-back": "rollback",
    "site": "multi-machine",
    "version promote": "keep",
    "--cell-host": "--shard-host",
    "--edges": "--gateways",
    "--vehicle-tier": "--vehicle-bandwidth-class",
}
"""The word that an error suggests where the manual or the API calls a thing by another one."""


def top_help(commands: Mapping[str, Command]) -> str:
    """Return one screen about all installed commands."""
    left = {name.partition(" ")[0]: c.help for name, c in commands.items()} | BUILT_IN
    sections: dict[str, dict[str, str]] = {}
    for title, known in SECTIONS.items():
        for row in known:
            if here := [word for word in row if left.pop(word, None) is not None]:
                sections.setdefault(title, {})[", ".join(here)] = "; ".join(row[w] for w in here)
    if left:
        sections["Other"] = left
    width = max(len(words) for rows in sections.values() for words in rows)
    blocks = ["usage: hetertrain [--version] COMMAND ...   (more: hetertrain COMMAND --help)\n"]
    for title, rows in sections.items():
        blocks.append(f"{title}:\n" + listed({w.ljust(width): text for w, text in rows.items()}))
    if absent := dict.fromkeys(name for name, missing, _ in parts() if missing):
        note = f"More commands come with the extras {', '.join(absent)}. To add one,"
        blocks.append(f"{textwrap.fill(note, COLUMNS)}\n{install_advice('EXTRA')}\n")
    return "\n".join(blocks)


def explain(words: list[str], commands: Mapping[str, Command]) -> str:
    """Return the help that words ask for which name no installed command.

    Raises:
        SettingsError: they name a command of a part that is not installed, or nothing known.
    """
    if not words:
        return top_help(commands)
    group, rest = words[0], words[1:]
    below = {"show": BUILT_IN["config"]} if group == "config" else members(group, commands)
    asks = rest[:1] in (["-h"], ["--help"])
    if not (below and asks):
        _check_installed(words, is_group_here=bool(below))
    if below and (asks or not rest):
        return (
            f"usage: hetertrain {group} COMMAND ...\n\ncommands:\n{listed(below)}\n"
            f"More: hetertrain {group} COMMAND --help\n"
        )
    if below:
        hint = suggestion(SYNONYMS.get(f"{group} {rest[0]}", rest[0]), below) or "."
        raise SettingsError(
            f"unknown command {group} {printable(rest[0])}{hint} "
            f"The commands of {group} are {', '.join(below)}"
        )
    firsts = {name.partition(" ")[0] for name in (*commands, *BUILT_IN)}
    hint = suggestion(SYNONYMS.get(group, group), firsts) or "."
    raise SettingsError(f"unknown command {printable(group)}{hint} See hetertrain --help")


def _check_installed(words: list[str], *, is_group_here: bool) -> None:
    """Raise a ``SettingsError`` that names the remedy, if the command's part is not installed."""
    owners = {c.name: (name, missing) for name, missing, commands in parts() for c in commands}
    if words[0] == "bench" and "bench" not in owners:
        raise SettingsError(
            "the benchmarks are only in a checkout of Heter-Train: run script/setup there, and "
            "then .venv/bin/hetertrain bench"
        )
    command = " ".join(words[:2])
    if command not in owners:
        command = words[0]
        if not is_group_here:
            owners = {name.partition(" ")[0]: owner for name, owner in owners.items()} | owners
        elif words[1:] and not words[1].startswith("-"):
            return  # A misspelt command of a group that is installed.
    extra, missing = owners.get(command, ("", []))
    if missing:
        raise SettingsError(
            f"{command} needs the extra {extra} (missing: {', '.join(missing)}): "
            f"{install_advice(extra)}"
        )


def members(group: str, commands: Mapping[str, Command]) -> dict[str, str]:
    """Return the help of a group's commands, by their second word."""
    prefix = f"{group} "
    return {n.removeprefix(prefix): c.help for n, c in commands.items() if n.startswith(prefix)}


def listed(helps: Mapping[str, str]) -> str:
    """Return a line for each command."""
    width = max(map(len, helps))
    return "".join(f"  {name:<{width}}  {text}\n" for name, text in helps.items())
