"""The one console script, ``hetertrain``: runs the commands of the parts that are installed.

A command's name is one word, or two where it belongs to a group (``job list``). A word may be both
a command and a group (``vehicle``, ``vehicle enroll``).

It may import ``site``, ``tables`` and the layers below.
"""

import argparse
import errno
import io
import os
import select
import stat
import sys
import traceback
from collections.abc import Mapping, Sequence
from functools import cache

from hetertrain._cli.command import PARAMETERS, SECOND_NAMES, Command, KeyValues, api_name
from hetertrain._cli.enrol import enrol_command
from hetertrain._cli.overview import BUILT_IN, explain, members
from hetertrain._cli.parser import build_parser
from hetertrain._cli.parts import all_commands, installed_commands
from hetertrain._cli.portable import check_system
from hetertrain_core.base import config
from hetertrain_core.base.errors import HetertrainError
from hetertrain_core.base.startup import large_imports
from hetertrain_core.base.text import printable

__all__ = ["PARAMETERS", "Command", "KeyValues", "enrol_command", "installed_commands", "main"]

INTERRUPTED = 130
OUTPUT_CLOSED = 141
"""As a shell reports SIGPIPE."""
_STDOUT = 1
_HELP = (["-h"], ["--help"])


def main(argv: Sequence[str] | None = None) -> int:
    """Run a command and return its exit code; typed errors become one line and their exit code."""
    if sys.platform == "win32" and isinstance(sys.stdout, io.TextIOWrapper):
        # Pipes and files get a code page such as cp1252, which lacks characters such as ε.
        sys.stdout.reconfigure(errors="backslashreplace")
    elif isinstance(sys.stdout, io.TextIOWrapper) and sys.stdout.encoding == "ascii":
        # The locale C cannot print a unit such as °C. By default, Python replaces it in this way.
        sys.stdout.reconfigure(encoding="utf-8", errors=sys.stdout.errors)
    try:
        try:
            return _run(list(sys.argv[1:] if argv is None else argv))
        finally:
            if sys.stdout is not None:
                sys.stdout.flush()
    except OSError as error:
        if not _has_lost_reader(error):
            raise
        # Else the interpreter's last flush fails too.
        os.dup2(os.open(os.devnull, os.O_WRONLY), _STDOUT)
        return OUTPUT_CLOSED


def _has_lost_reader(error: OSError) -> bool:
    """Tell whether standard output is a pipe that nobody reads any more, as after ``head``."""
    if sys.platform == "win32":  # It cannot poll a pipe, and reports a closed one as EINVAL.
        is_of_write = error.errno in (errno.EINVAL, errno.EPIPE) and error.filename is None
        return is_of_write and stat.S_ISFIFO(os.fstat(_STDOUT).st_mode)
    if not isinstance(error, BrokenPipeError):
        return False
    poll = select.poll()
    poll.register(_STDOUT, select.POLLOUT)
    return any(events & ~select.POLLOUT for _, events in poll.poll(0))


def _run(words: list[str]) -> int:
    if words:
        words[0] = SECOND_NAMES.get(words[0], words[0])
    commands = _commands_for(words)
    namespace = argparse.Namespace(log_level="info")
    try:
        _check_system_early(words, commands)
        if _command_of(words, commands) is None:
            sys.stdout.write(explain(words, commands))
            return 0
        namespace = _parse(words, commands)
        check_system(namespace.command, words)
        _load_settings(namespace, commands)
        from hetertrain_core.base import logging  # Help and errors do not wait for its library.

        logging.configure(namespace.log_level, json=namespace.log_json)
        return int(namespace.run(namespace))
    except HetertrainError as error:
        if namespace.log_level == "debug":
            traceback.print_exc()
        # The message may quote a server, which must not control the terminal.
        text = "\n".join(map(printable, str(error).expandtabs().split("\n")))
        sys.stderr.write(f"error[{error.code}]: {text}\n")
        return error.exit_code
    except KeyboardInterrupt:
        return INTERRUPTED


def _check_system_early(words: list[str], installed: Mapping[str, Command]) -> None:
    """Refuse a command of another system before the user is asked for its extra or its arguments.
    The help of installed commands works everywhere.
    """
    if sys.platform == "linux" or not words:
        return
    name = _command_of(words, installed) or _command_of(words, all_commands())
    if name is None or name.startswith("-") or name in BUILT_IN:
        return
    has_help = name in installed or bool(members(name, installed))
    if not has_help or {"-h", "--help"}.isdisjoint(words):
        check_system(name, words)


def _commands_for(words: list[str]) -> dict[str, Command]:
    """Return all commands, or only those of the part that the first word runs, so that an agent
    or a gateway does not keep the cloud's modules in memory.
    """
    # The gateway's part is named after its extra, edge. Its group also has an operator's command.
    own = installed_commands(api_name(words[0])) if words else {}
    if words and words[0] in own and _command_of(words, own) and words[1:2] not in _HELP:
        return own
    _import_parts()
    return installed_commands()


@cache
def _import_parts() -> None:
    """Import all parts. It runs once, because ``large_imports`` keeps whatever exists for good."""
    with large_imports():
        installed_commands()


def _command_of(words: list[str], commands: Mapping[str, Command]) -> str | None:
    """Return the command or top-level flag that the words name; None for a group or a mistake."""
    first, second = (*words, "", "")[:2]
    if first.startswith("-") or first in BUILT_IN:
        return None if words == ["config"] else first
    is_pair = members(first, commands) and second and not second.startswith("-")
    name = f"{first} {second}" if is_pair else first
    return name if name in commands else None


def _parse(words: list[str], commands: Mapping[str, Command]) -> argparse.Namespace:
    used = None if words[0] == "completion" else _command_of(words, commands)
    return build_parser(commands, used).parse_args(words)


def _load_settings(namespace: argparse.Namespace, commands: Mapping[str, Command]) -> None:
    chosen = commands.get(namespace.command)
    if chosen is not None and chosen.settings is not None and not chosen.checks_settings:
        settings_class = chosen.settings()
        flags = config.flags_of(namespace, settings_class)
        namespace.settings = config.load(settings_class, flags, namespace.config).settings
