"""Text from and for people: encodings and misspelt names; counts, sizes and durations."""

import difflib
import json
import math
from collections.abc import Iterable, Sequence


def encoding_of(content: bytes, *code_pages: str) -> str:
    """Return the codec that reads a file and drops its byte order mark.

    That is the form of Unicode that its first bytes show, or else the one of ``code_pages`` that
    decodes it. Without code pages nothing is left to choose, and the content is not checked.

    Raises:
        UnicodeError: none of them decodes the content.
    """
    unicode = json.detect_encoding(content)
    if not code_pages:
        return unicode
    from charset_normalizer import from_bytes  # It would add 1.4 MiB to every agent.

    # The library rates samples as prose, and then takes some tables in UTF-8 for Windows-1252 or
    # UTF-16. With empty samples it only asks which encodings decode the content, Unicode first.
    candidates = [unicode.removesuffix("-sig"), *code_pages]
    best = from_bytes(
        content, steps=1, chunk_size=0, cp_isolation=candidates, preemptive_behaviour=False
    ).best()
    if best is None:
        raise UnicodeError("its encoding is unknown")
    return best.encoding if best.encoding in code_pages else unicode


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
    from humanize import naturalsize  # An idle agent never needs it.

    if num_bytes is None or not math.isfinite(num_bytes):
        return "–"
    return naturalsize(round(num_bytes), format="%.3g").replace("Byte", "byte")


def duration(seconds: float | None) -> str:
    """Write how long something takes. Operators act on it, so 25 hours are not "a day"."""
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
