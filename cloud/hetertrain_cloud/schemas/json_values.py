"""Values that Python's JSON accepts but that cannot be stored or returned: half a surrogate pair,
NaN and infinity. Requests with one are refused; 0.3.0 and earlier may have stored some.
"""

import json
import math
import re
from typing import Any

DEPTH_MAX = 32
TOO_DEEP = f"it is nested more than {DEPTH_MAX} deep"
_SURROGATE = re.compile("[\ud800-\udfff]")


def first_unfit(value: Any, path: tuple[str, ...] = ()) -> tuple[tuple[str, ...], str] | None:
    """Return the path to the first key or value that cannot be stored, and the reason."""
    if isinstance(value, str) and _SURROGATE.search(value):
        return (
            path,
            "it has half a character (a lone surrogate): was the text truncated, or not UTF-8?",
        )
    # PostgreSQL's text columns take none. A task's parameters are stored as JSON, escaped.
    if isinstance(value, str) and "\0" in value and "parameters" not in path:
        return path, "it has a NUL character"
    if isinstance(value, float) and not math.isfinite(value):
        return path, "it is not a finite number"
    if not isinstance(value, dict | list):
        return None
    if len(path) >= DEPTH_MAX:
        return path[:1], TOO_DEEP
    for key, item in value.items() if isinstance(value, dict) else enumerate(value):
        place = (*path, mended(str(key)))
        if found := first_unfit(key, place) or first_unfit(item, place):
            return found
    return None


def mended(value: Any) -> Any:
    """Return a value with U+FFFD for each lone surrogate, and NaN or an infinity as text, which a
    task's parameters read as that number.
    """
    match value:
        case str():
            return _SURROGATE.sub("\ufffd", value)
        case float() if not math.isfinite(value):
            return json.dumps(value)
        case dict():
            return {mended(key): mended(item) for key, item in value.items()}
        case list():
            return [mended(item) for item in value]
    return value
