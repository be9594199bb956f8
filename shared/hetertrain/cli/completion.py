"""Completion of commands and flags in a shell.

The words are those of the parts that are installed, written into the script when it is printed, so
that the shell starts no Python at each key.
"""

from __future__ import annotations

import argparse
import shlex
from collections import defaultdict
from collections.abc import Mapping

_BASH = """\
_hetertrain() {{
  local words
  case "${{COMP_WORDS[*]:1}}" in
{cases}
  esac
  COMPREPLY=($(compgen -W "$words" -- "${{COMP_WORDS[COMP_CWORD]}}"))
}}
complete -o default -F _hetertrain hetertrain
"""


def bash_completion(parsers: Mapping[str, argparse.ArgumentParser]) -> str:
    """Return a script for bash, and for zsh with ``bashcompinit``; ``parsers`` are by command."""
    words: dict[str, list[str]] = defaultdict(list)
    """What may follow, by how a line begins."""
    for name, parser in parsers.items():
        first, _, second = name.partition(" ")
        words[""].append(first)
        words[f"{first} "] += [second] if second else []
        shown = (action for action in parser._actions if action.help != argparse.SUPPRESS)
        flags = (flag for action in shown for flag in action.option_strings)
        words[f"{name} "] += [flag for flag in flags if flag.startswith("--")]
    # The shell takes the first that fits, so the longest stand first.
    cases = (
        f"    {shlex.quote(begin)}*) words={shlex.quote(' '.join(words[begin]))};;"
        for begin in sorted(words, reverse=True)
    )
    return _BASH.format(cases="\n".join(cases))
