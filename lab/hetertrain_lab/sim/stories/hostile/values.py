"""Hostile values for each field of each message, derived from the registry and the fields' types.

Messages are *plain* here, as MessagePack has them: dictionaries, lists and scalars.
"""

import math
import random
from collections.abc import Iterator, Mapping
from copy import deepcopy
from dataclasses import MISSING, dataclass, fields, is_dataclass
from enum import Enum
from functools import cache
from itertools import count
from pathlib import Path
from types import NoneType, UnionType
from typing import Annotated, Any, Union, get_args, get_origin, get_type_hints

from pydantic import TypeAdapter, ValidationError

from hetertrain_core.protocol.frames import KINDS, Message

Plain = Any
Place = tuple[str | int, ...]
"""The keys and indices that lead to a value."""
DIGEST = "d" * 64
OWNERS_FILE = "../data/secret.csv"
"""The owner's file, as seen from each of a node's own folders."""
CANARY = "hostile_canary"
"""An installed module that is no task."""
RISING = frozenset({"number", "version", "run_id", "seq", "local"})
"""After a great value in such a field, a node ignores all honest messages."""
_TEXTS = (
    *("", ".", "..", "a/b", "a\0b", "a\n", "+", "#", "é" * 64, "x" * 5000, "e" * 64, "other"),
    *("none", "cloud", "common", "private", "data", "privacy", "manifest.json"),
    *("../privacy/ledger", "../privacy.witness", "../../secret.txt", "data/secret.csv"),
    *("secret.csv", f"{CANARY}:Task", f"{CANARY}.below:Task", "this:Task", "venv.__main__:Task"),
    *("cores >=", "time == 5", "torch >= x", "a == 1 or " * 25, "{", "[" * 5000, '{"a": NaN}'),
)
_INTEGERS = (-1, 0, 1, 3, 255, 1 << 20, (1 << 31) - 1, 1 << 40, (1 << 62) - 1, (1 << 64) - 1)
_FLOATS = (math.nan, math.inf, -math.inf, -1.0, 0.0, 5e-324, 1e-9, 1e9, 1e308, -1e308)
_WRONG_TYPES: tuple[Plain, ...] = (None, "text", -(1 << 63), 0.5, [[]], {"a": {}})
_SCALARS: dict[type, tuple[Plain, ...]] = {
    str: ("x", DIGEST),
    int: (1, 256),
    float: (1.0,),
    bytes: (b"x",),
    bool: (False,),
}


class Mutation(Enum):
    """Hostile values that are made of the honest one."""

    CUT = "its first half"
    FLIPPED = "with a flipped bit"
    MANY = "32 items, with new names"
    THOUSANDS = "2000 items, with new names"
    RENAMED = "with a path for a key"


@dataclass(frozen=True, slots=True)
class HostileCase:
    """One hostile value, at one place of a message or another document."""

    subject: str
    place: Place
    value: Plain

    def __str__(self) -> str:
        shown = self.value.value if isinstance(self.value, Mutation) else repr(self.value)[:80]
        return f"{'.'.join(map(str, (self.subject, *self.place)))} = {shown}"

    @property
    def is_last(self) -> bool:
        """Whether a node may ignore all later messages of this kind."""
        return self.place[-1] in RISING and self.value != OWNERS_FILE

    def applied(self, honest: Plain, rng: random.Random) -> Plain:
        """Return a copy of a document with the value in its place, if it has that place."""
        changed = parent = deepcopy(honest)
        for depth, step in enumerate(self.place, 1):
            if not isinstance(parent, dict | list) or not parent:
                break
            keys = list(parent) if isinstance(parent, dict) else range(len(parent))
            key: Any = step if step in keys else keys[0]
            if depth == len(self.place):
                parent[key] = _made(self.value, parent[key], rng)
            parent = parent[key]
        return changed


def _made(value: Plain, honest: Plain, rng: random.Random) -> Plain:
    if not isinstance(value, Mutation):
        return value
    is_bytes = value in (Mutation.CUT, Mutation.FLIPPED)
    fits = isinstance(honest, bytes if is_bytes else list | dict)
    if not (fits and honest):
        return honest
    if value is Mutation.CUT:
        return honest[: len(honest) // 2]
    if value is Mutation.FLIPPED:
        flipped = bytearray(honest)
        flipped[rng.randrange(len(flipped))] ^= 1 << rng.randrange(8)
        return bytes(flipped)
    if value is Mutation.RENAMED:
        return {OWNERS_FILE: next(iter(honest.values()))}
    numbers = count(rng.getrandbits(30))
    copies = range(32 if value is Mutation.MANY else 2000)
    if isinstance(honest, list):
        return [_renamed(honest[0], next(numbers)) for _ in copies]
    key, item = next(iter(honest.items()))
    return {_renamed(key, next(numbers)): item for _ in copies}


def _renamed(item: Plain, number: int) -> Plain:
    match item:
        case str():
            return f"{number:064x}"
        case int():
            return number
        case list():
            return [_renamed(each, number) for each in item]
        case dict():
            return item | {key: _renamed("", number) for key in item.keys() & {"name", "job"}}
    return item


def message_kinds() -> dict[str, type[Message]]:
    """Return the messages that nodes know, by name. Their modules must have been imported."""
    parts = ("hetertrain_core", "hetertrain", "hetertrain_edge", "hetertrain_vehicle")
    known = (KINDS[number] for number in sorted(KINDS))
    return {kind.__name__: kind for kind in known if kind.__module__.partition(".")[0] in parts}


def example(kind: type, named: Mapping[str, Plain]) -> Plain:
    """Return a valid dataclass with an item in each collection, and ``named`` values by field."""
    return _filled(_example(kind), named)


def _filled(plain: Plain, named: Mapping[str, Plain], key: str = "") -> Plain:
    if isinstance(plain, dict):
        return {name: _filled(item, named, name) for name, item in plain.items()}
    if isinstance(plain, list):
        return [_filled(item, named) for item in plain]
    return named[key] if type(named.get(key)) is type(plain) else plain


@cache
def _example(kind: type) -> Plain:
    hints, plain = get_type_hints(kind, include_extras=True), {}
    for each in fields(kind):
        if each.init:
            is_usual = each.default is not MISSING and type(each.default) in (str, int, float, bool)
            plain[each.name] = each.default if is_usual else _of_type(hints[each.name])
    if "when" in plain:  # A rule over the example's signal.
        plain["when"] = [f"{_of_type(hints['signals'])[0]} > 0"]
    return plain


def _of_type(hint: Any) -> Plain:
    bare = get_args(hint)[0] if get_origin(hint) is Annotated else hint
    origin, parts = get_origin(bare), get_args(bare)
    if origin in (Union, UnionType):
        return _of_type(next(part for part in parts if part is not NoneType))
    if origin in (tuple, list):
        return [_of_type(part) for part in parts if part is not ...]
    if origin is dict:
        return {_of_type(parts[0]): _of_type(parts[1])}
    if isinstance(bare, type) and is_dataclass(bare):
        return deepcopy(_example(bare))
    if origin is not None or issubclass(bare, Enum):
        return parts[0] if parts else next(iter(bare)).value
    return next(value for value in _SCALARS[bare] if hint is bare or _is_valid(hint, value))


@cache
def _is_valid(hint: Any, value: Plain) -> bool:
    try:
        TypeAdapter(hint).validate_python(value)
    except ValidationError:
        return False
    return True


def places(plain: Plain, above: Place = ()) -> Iterator[tuple[Place, Plain]]:
    """Yield all collections and scalars within a document."""
    if isinstance(plain, dict | list):
        for key, item in plain.items() if isinstance(plain, dict) else enumerate(plain):
            yield (*above, key), item
            yield from places(item, (*above, key))


def hostile_values(honest: Plain, root: Path) -> tuple[Plain, ...]:
    """Return values of the type of an honest one. All paths among them stay below ``root``."""
    by_type: dict[type, tuple[Plain, ...]] = {
        bool: (True, False),
        int: _INTEGERS,
        float: _FLOATS,
        str: (*_TEXTS, str(root / "secret.txt"), f"{root}/site/{CANARY}/__init__.py:Task"),
        bytes: (b"", b"\xff" * 100, bytes(70_000), Mutation.CUT, Mutation.FLIPPED),
        list: ([], Mutation.MANY, Mutation.THOUSANDS),
        dict: ({}, Mutation.MANY, Mutation.THOUSANDS, Mutation.RENAMED),
    }
    return by_type.get(type(honest), _TEXTS)


def draw_cases(
    documents: Mapping[str, Plain], root: Path, rng: random.Random, share: float
) -> list[HostileCase]:
    """Return cases for every place of every document, in the order in which to send them.

    Each place gets this ``share`` of its hostile values, rounded up. A text always gets the path of
    the owner's file too.
    """
    cases = []
    for subject, document in documents.items():
        for place, honest in places(document):
            values = (*hostile_values(honest, root), rng.choice(_WRONG_TYPES))
            chosen = rng.sample(values, math.ceil(share * len(values)))
            cases += [
                HostileCase(subject, place, v)
                for v in chosen + [OWNERS_FILE] * isinstance(honest, str)
            ]
    rng.shuffle(cases)
    return sorted(cases, key=lambda case: case.is_last)
