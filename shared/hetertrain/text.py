"""Text from and for people: encodings and misspelt names; counts, sizes and durations."""

from __future__ import annotations

import codecs
import difflib
import math
from collections.abc import Iterable, Sequence

_SIZES = ("bytes", "kB", "MB", "GB", "TB", "PB")


def encoding_of(content: bytes) -> str:
    """Return the Unicode codec that reads a file and drops its byte order mark."""
    if content.startswith((codecs.BOM_UTF32_LE, codecs.BOM_UTF32_BE)):
        return "utf-32"
    if content.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
        return "utf-16"
    # Without a mark, UTF-16 shows in the zero byte of each ASCII character.
    if content[1:4:2] == b"\0\0":
        return "utf-16-le"
    return "utf-16-be" if content[0:4:2] == b"\0\0" else "utf-8-sig"


def closest(name: str, known: Iterable[str], similarity_min: float = 0.6) -> str:
    """Return the known name most like ``name``, ignoring case; empty if none is similar."""
    folded = {each.casefold(): each for each in known}
    matches = difflib.get_close_matches(name.casefold(), folded, 1, similarity_min)
    return folded[matches[0]] if matches else ""


def suggestion(name: str, known: Iterable[str]) -> str:
    """Return the end of a message about an unknown name; empty if no known one is similar."""
    match = closest(name, known)
    return f": did you mean {printable(match)}?" if match else ""


def printable(text: str) -> str:
    """Escape the characters that a terminal would interpret or hide."""
    return "".join(each if each.isprintable() else repr(each)[1:-1] for each in text)


def many(count: int, noun: str, plural: str = "") -> str:
    """Write a count and its noun; ``plural`` is for one that does not just add an s."""
    return f"{count:,} {noun if count == 1 else plural or noun + 's'}"


def first_of(texts: Sequence[str], num_shown: int, separator: str = ", ") -> str:
    """Join at most ``num_shown`` texts, and count the others: "a, b and 3 more"."""
    more = len(texts) - num_shown
    return separator.join(texts[:num_shown]) + (f" and {more:,} more" if more > 0 else "")


def size(num_bytes: float | None) -> str:
    """Write a number of bytes, in powers of 1000."""
    if num_bytes is None:
        return "–"
    unit = 0
    # Three digits of 999.5 would be 1e+03.
    while abs(num_bytes) >= 999.5 and unit < len(_SIZES) - 1:
        num_bytes, unit = num_bytes / 1000, unit + 1
    return f"{num_bytes:.3g} {_SIZES[unit]}" if unit else f"{num_bytes:.0f} bytes"


def duration(seconds: float | None) -> str:
    """Write how long something takes."""
    if seconds is None:
        return "–"
    if seconds < 1:
        return f"{1000 * seconds:.0f} ms"
    if seconds < 120:
        return many(round(seconds), "second")
    if seconds < 7200:
        return f"{seconds / 60:.0f} minutes"
    if seconds < 172_800:
        return f"{seconds / 3600:.0f} hours"
    return f"{seconds / 86_400:.0f} days"


def epsilon_text(epsilon: float) -> str:
    """Write a privacy loss with two decimals, rounded up so that it is never understated."""
    # Rounded first: in binary, 100 times 1.1 is more than 110.
    return f"{math.ceil(round(100 * epsilon, 6)) / 100 if math.isfinite(epsilon) else epsilon:.2f}"


def delta_text(value: float) -> str:
    """Write a δ as "10⁻⁶" or "2.5×10⁻⁷": browsers break a line after the hyphen of "1e-06"."""
    factor, _, exponent = f"{value:g}".partition("e")
    if not exponent:
        return factor
    power = "10" + str(int(exponent)).translate(str.maketrans("-0123456789", "⁻⁰¹²³⁴⁵⁶⁷⁸⁹"))
    return power if factor == "1" else f"{factor}×{power}"


def without_middle(text: str, characters_max: int) -> str:
    """Shorten a text in its middle. A failure begins with its class, and ends with its place."""
    if len(text) <= characters_max:
        return text
    end = 2 * characters_max // 5
    return f"{text[: characters_max - end - 1]}…{text[-end:]}"
