"""Parses TOML within limits. A parser's cost grows with the square of a key's dotted parts."""

import re
import tomllib
from typing import Any

KEY_CHARACTERS_MAX, DEPTH_MAX = 256, 32
_STRING = r"""(?:"(?>[^"\\\n]|\\.)*+"?|'[^'\n]*+'?)"""
_PART = rf"(?:[\w-]++|{_STRING})"
_TOKEN = re.compile(
    r'#.*|"""(?>[^"\\]|\\[\s\S]|"(?!""))*+"{0,5}'
    r"|'''(?>[^']|'(?!''))*+'{0,5}"
    rf"|(?P<header>^\[\[?[ \t]*+)?(?P<key>{_PART}(?>(?P<dots>[ \t]*+\.[ \t]*+{_PART}))*+)"
    r"(?P<equals>[ \t]*+=)?",
    re.MULTILINE,
)
"""A comment, a string of several lines, or what may be a key."""


def parse_toml(text: str) -> dict[str, Any]:
    """Return the content of a TOML text.

    Raises:
        ValueError: it is not TOML, a key is too long, or it is nested too deeply.
    """
    for token in _TOKEN.finditer(text):
        is_key = token["header"] or token["dots"] or token["equals"]
        if is_key and len(token["key"]) > KEY_CHARACTERS_MAX:
            line = text.count("\n", 0, token.start()) + 1
            raise ValueError(
                f"the key in line {line} is longer than the limit of {KEY_CHARACTERS_MAX} "
                "characters"
            )
    too_deep = ValueError(f"it is nested too deeply: the limit is {DEPTH_MAX} levels")
    try:
        content = tomllib.loads(text)
    except RecursionError:
        raise too_deep from None
    level: list[Any] = [content]
    for _ in range(DEPTH_MAX):
        values = (each.values() if isinstance(each, dict) else each for each in level)
        level = [each for part in values for each in part if isinstance(each, dict | list)]
    if level:
        raise too_deep
    return content
