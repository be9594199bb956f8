"""Shell patterns for the files of a data folder: the owner's, and those of queries."""

import re
from collections.abc import Sequence
from contextlib import suppress
from fnmatch import fnmatchcase
from pathlib import Path

from hetertrain_core.privacy.statistics import has_wildcards

_TOKEN = re.compile(r"\[[!^]?+\]?+[^\]]*\]|.", re.DOTALL)
"""A set in brackets, or one character."""


def is_listed(name: str, patterns: Sequence[str]) -> bool:
    """Tell whether the owner lets a file be asked about. The disk is not looked at."""
    parts = name.split("/")
    return any(
        len(parts) == len(wanted) and all(map(_matches, parts, wanted, strict=True))
        for wanted in (pattern.split("/") for pattern in patterns)
    )


def _matches(part: str, pattern: str) -> bool:
    """Match as a shell does: no wildcard stands for a leading dot."""
    return part.startswith(".") == pattern.startswith(".") and _fits(part, pattern)


def _fits(text: str, pattern: str) -> bool:
    return fnmatchcase(text, pattern.replace("[^", "[!"))


def expand(directory: Path, pattern: str) -> list[str]:
    """Return the names below a folder that a pattern stands for, sorted.

    A name without wildcards stands for itself, even if it is missing. So does a file that is named
    exactly as the pattern, such as ``trip[1].csv``.
    """
    if not has_wildcards(pattern):
        return [pattern]
    paths = [directory]
    for part in pattern.split("/"):
        folders, paths = paths, []
        for folder in folders:
            with suppress(OSError):  # It is no folder, or not ours to read.
                paths += [p for p in folder.iterdir() if p.name == part or _matches(p.name, part)]
    return sorted(path.relative_to(directory).as_posix() for path in paths)


def overlaps(one: str, other: str) -> bool:
    """Tell whether any name can match both patterns. The disk is not looked at."""
    ours, theirs = one.split("/"), other.split("/")
    return len(ours) == len(theirs) and all(map(_parts_overlap, ours, theirs, strict=True))


def _parts_overlap(one: str, other: str) -> bool:
    """Search the pairs of positions in both patterns that a common beginning of a name reaches."""
    if one.startswith(".") != other.startswith("."):
        return False
    ours, theirs = [*_TOKEN.findall(one), ""], [*_TOKEN.findall(other), ""]
    pending, seen = [(0, 0, one.startswith("."))], set()
    while pending:
        if (state := pending.pop()) in seen:
            continue
        seen.add(state)
        i, j, allows_dot = state
        a, b = ours[i], theirs[j]
        if not a and not b:
            return True
        if a == "*":
            pending.append((i + 1, j, allows_dot))
        if b == "*":
            pending.append((i, j + 1, allows_dot))
        # Sets are ranges: if two share a character, they share one at or beside an end.
        near = {chr(ord(end) + step) for end in a + b for step in (-1, 0, 1) if end.isprintable()}
        if any(_fits(c, a) and _fits(c, b) for c in near if allows_dot or c != "."):
            pending.append((i + (a != "*"), j + (b != "*"), True))
    return False
