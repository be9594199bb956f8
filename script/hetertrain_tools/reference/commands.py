"""The page of commands, from the actions of the parser: its formatted help varies by terminal."""

from __future__ import annotations

import argparse
from collections import Counter
from collections.abc import Iterator
from itertools import groupby
from pathlib import PurePath

from hetertrain._cli import Command, KeyValues, installed_commands
from hetertrain._cli.command import SECOND_NAMES
from hetertrain._cli.parser import build_parser, command_parsers
from hetertrain_core.base import config
from hetertrain_tools.reference.markdown import code, codes, link, sentence, table
from hetertrain_tools.reference.repeats import Repeats

INTRODUCTION = """# Command line

`hetertrain --help` lists the commands of the installed extras, and `hetertrain --version` prints
the version. A command that fails has one of the [exit codes](errors.md). A value in parentheses at
the end of a description is the default. `[OPTIONS]` stands for the optional flags that are listed
below a synopsis."""
COLUMNS = 80
SHARED_MIN = 5
"""An optional flag that is the same in so many commands is described once."""
SPELT_OUT_MAX = 3
"""A synopsis repeats at most so many optional flags of the table below it."""


def page() -> Iterator[str]:
    """Yield the page's blocks."""
    commands = installed_commands()
    found = command_parsers(build_parser(commands))
    parsers = {name: found[name] for name in sorted(found, key=str.split)}
    actions = {name: _own(parser, commands.get(name)) for name, parser in parsers.items()}
    counts = Counter(_row(a) for own in actions.values() for a in own if _is_optional_flag(a))
    everywhere = [row for row, count in counts.items() if count == len(actions)]
    frequent = [row for row, count in counts.most_common() if SHARED_MIN <= count < len(actions)]
    shared = sorted(dict(reversed(frequent)).items())  # of each flag, its most frequent meaning
    groups = {word: list(names) for word, names in groupby(parsers, lambda n: n.split()[0])}
    yield INTRODUCTION
    yield " · ".join(f"[{word}](#{word})" for word in groups)
    yield "## Common flags"
    yield "Every command takes these:"
    yield table(("Flag", "Description"), everywhere)
    yield "Where a synopsis shows one of these without describing it, it means:"
    yield table(("Flag", "Description"), shared)
    repeats = Repeats()
    for word, names in groups.items():
        yield f"## {word}"
        for name in names:
            if name != word:
                yield f"### {name}"
            command = commands.get(name)
            own = [each for each in actions[name] if _row(each) not in everywhere]
            summary = (parsers[name].description or "").partition("\n\n")[0]
            yield sentence(summary) + _settings(command)
            described = [e for e in own if _row(e) not in shared and not _is_obvious(e, word)]
            yield _synopsis(name, _words(parsers[name], own, described), command)
            rows, earlier, repeated = repeats.split(name, [_row(each) for each in described])
            if rows:
                yield table(("Argument", "Description"), rows)
            if repeated:
                yield f"See {link(earlier)} for {', '.join(repeated)}."


def _own(parser: argparse.ArgumentParser, command: Command | None) -> list[argparse.Action]:
    """Return the visible arguments that are not settings, positional ones first."""
    settings = command.settings().model_fields if command and command.settings else {}
    flags = set(map(config.flag_name, settings))
    own = [
        each
        for each in parser._actions
        if each.help != argparse.SUPPRESS
        and flags.isdisjoint(each.option_strings)
        and each.nargs != argparse.PARSER
    ]
    return sorted(own, key=lambda each: bool(each.option_strings))


def _settings(command: Command | None) -> str:
    if command is None or command.settings is None:
        return ""
    section = command.settings().section
    heading = "common-settings" if section == "common" else section
    return f" Takes the [{section} settings](settings.md#{heading})."


def _is_obvious(action: argparse.Action, noun: str) -> bool:
    """Tell whether a positional argument's help only repeats its name and that of its command."""
    name = _usage(action).lower()
    obvious = {f"the {name}", f"the {name}'s name", f"the {noun}'s {name}"}
    return not action.option_strings and _row(action)[1].lower().removesuffix(".") in obvious


def _words(
    parser: argparse.ArgumentParser,
    actions: list[argparse.Action],
    described: list[argparse.Action],
) -> list[str]:
    words = {each: f"[{_usage(each)}]" if _is_optional(each) else _usage(each) for each in actions}
    listed = set(filter(_is_optional_flag, described))
    for group in parser._mutually_exclusive_groups:
        listed.difference_update(group._group_actions)
        first, *others = shown = [each for each in group._group_actions if each in actions]
        either = " | ".join(map(_usage, shown))
        words[first] = f"({either})" if group.required else f"[{either}]"
        words = {each: word for each, word in words.items() if each not in others}
    if len(listed) <= SPELT_OUT_MAX:
        return list(words.values())
    return [*(word for each, word in words.items() if each not in listed), "[OPTIONS]"]


def _synopsis(name: str, words: list[str], command: Command | None) -> str:
    lines = [f"hetertrain {name}"]
    for word in words + (["[SETTINGS]"] if command and command.settings else []):
        if len(lines[-1]) + len(word) >= COLUMNS:
            lines.append("   ")
        lines[-1] += f" {word}"
    return "\n".join(["```text", *lines, "```"])


def _is_optional(action: argparse.Action) -> bool:
    return not action.required if action.option_strings else action.nargs in ("?", "*")


def _is_optional_flag(action: argparse.Action) -> bool:
    return bool(action.option_strings) and not action.required


def _usage(action: argparse.Action) -> str:
    metavar = action.metavar or action.dest.upper()
    value = " ".join(metavar) if isinstance(metavar, tuple) else metavar
    value += " ..." if action.nargs in ("*", "+") else ""
    return f"{' | '.join(action.option_strings)} {'' if action.nargs == 0 else value}".strip()


def _row(action: argparse.Action) -> tuple[str, str]:
    # Some versions of Python append the default to the help of a --x/--no-x flag.
    text = (action.help or "").removesuffix(" (default: %(default)s)") % vars(action)
    facts = [sentence(text)]
    # Choices that include a second name are listed by the argument's own help or metavar.
    if action.choices and SECOND_NAMES.keys().isdisjoint(action.choices):
        facts.append(f"One of {codes(action.choices)}.")
    default = action.default
    is_shown = isinstance(default, str | int | float | PurePath) and not isinstance(default, bool)
    if is_shown and default not in ("", argparse.SUPPRESS) and not text.endswith(")"):
        facts.append(f"Default: {code(default)}.")
    if isinstance(action, argparse._AppendAction | KeyValues) and "repeated" not in text:
        facts.append("Repeatable.")
    return code(_usage(action)), " ".join(facts).strip()
