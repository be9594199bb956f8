"""Decides which signal a name selects.

A signal has a name of its own and an origin, such as bus, message and sender. Any parts of the
origin may precede the name, in their order: ``can0.EEC1.SA0.Speed``, ``SA0.Speed`` or ``Speed``.
"""

from collections.abc import Callable, Iterable, Sequence
from functools import lru_cache
from itertools import combinations

from hetertrain_core.base.errors import SignalError
from hetertrain_core.base.text import first_of, printable, suggestion

SIGNALS_MAX = 1_000
"""The most signals that are read together."""
Origin = tuple[str, ...]


@lru_cache(maxsize=4096)
def spellings(name: str, origin: Origin) -> frozenset[str]:
    """Return all names that select a signal: its own, after any parts of its origin."""
    parts = (each for size in range(len(origin) + 1) for each in combinations(origin, size))
    return frozenset(".".join((*each, name)) for each in parts)


def choose(name: str, full_names: Sequence[str], has_value: Callable[[int], bool]) -> int:
    """Return the index of the signal that a name means, among one or more that it fits.

    A signal without any valid value does not compete: on J1939, several control units send the
    same message, and mark the signals that they do not measure as not available.

    Args:
        name: the name that was asked for.
        full_names: the signals that it fits, each with its whole origin.
        has_value: tells by index whether a signal has had a valid value.

    Raises:
        SignalError: the name is ambiguous.
    """
    indices = range(len(full_names))
    found = [index for index in indices if full_names[index] == name] or list(indices)
    if len(found) > 1:
        found = list(filter(has_value, found)) or found
    if len(found) > 1:
        choice = printable(first_of([full_names[index] for index in found], 8))
        raise SignalError(f"{len(found)} signals are named {name!r}: choose from {choice}")
    return found[0]


def unknown_signal(name: str, known: Iterable[str]) -> str:
    """Say that there is no such signal, with the closest name or else some that there are."""
    names = sorted(set(known))
    some = printable(first_of(names, 12))
    hint = suggestion(name, names) or (f", only {some}" if names else "")
    return f"there is no signal {name!r}{hint}"
