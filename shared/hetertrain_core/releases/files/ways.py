"""Which of the packed files that a release offers a vehicle fetches, given the files that it has.

A *way* is an entry of ``Release.packed``: a file, its base or None, and what is fetched. A
difference with spans (``files.difference``) names its base by ``span_name``.
"""

import hashlib
from collections.abc import Collection, Sequence

BASE_BYTES_MIN = 1 << 16
"""A smaller file of a package is no base."""
Way = tuple[str, str | None, str]


def span_name(file: str) -> str:
    """Return the name of a file, given by its SHA-256, as the base of a difference with spans."""
    return hashlib.sha256(f"spans {file}".encode()).hexdigest()


def choose_ways(
    ways: Sequence[Way], wanted: Collection[str], bases: Collection[str] | None
) -> dict[str, tuple[str | None, str]]:
    """Return the base and the packed file for each ``wanted`` file: its last way that fits, which
    is the smallest. ``bases`` are at hand, and so are the wanted files that depend on no other one.
    None: use no differences.
    """
    fetched = {span_name(file) for file in wanted}
    dependent = {span_name(file) for file, base, _ in ways if base in fetched}
    usable = set() if bases is None else {*bases, *(fetched - dependent)}
    found: dict[str, tuple[str | None, str]] = {}
    for file, base, packed in ways:
        if file in wanted and (base in usable or (base is None and file not in found)):
            found[file] = base, packed
    return found
