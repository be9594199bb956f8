"""Seals the facts of a release under one digest, which its signed manifest holds. Pure.

A fleet's contributors do not fit into a manifest, vehicles must not learn them, and a vehicle can
be forgotten later. So each fact is a JSON text ``[salt, kind, name, value]``, and the digest is the
SHA-256 of the facts' SHA-256s in a row, in hexadecimal. An erased fact leaves only its own SHA-256.
The others can then still be verified, and the lost salt keeps anyone from guessing the erased one.
"""

import hashlib
import json
import secrets
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Any

ABOUT, GROUP, CONTRIBUTOR = KINDS = "about", "group", "contributor"
REQUIRED = ("job", "task", "code", "counted", "digest", "parameters", "parent", "data", "privacy")
"""The facts of the kind ``about``. They come first, and are never erased."""
FOLLOWING = ("coverage", "accepted")
"""The facts of that kind that come next, in the releases that have them."""
Facts = dict[str, dict[str, Any]]
"""By kind and name."""


def seal(facts: Mapping[str, Mapping[str, Any]]) -> list[str]:
    """Return the text of each fact."""
    return [
        json.dumps([secrets.token_hex(16), kind, name, value], separators=(",", ":"))
        for kind, values in facts.items()
        for name, value in values.items()
    ]


def digest_of(sealed: Iterable[str]) -> str:
    """Return the digest for the manifest."""
    return _sha256("".join(_sha256(each) if _is_kept(each) else each for each in sealed))


def erase(sealed: Iterable[str], kind: str, names: Collection[str]) -> list[str]:
    """Return the texts with some facts erased; their digest stays the same."""

    def is_named(text: str) -> bool:
        _, own_kind, name, _ = json.loads(text)
        return own_kind == kind and name in names

    return [_sha256(each) if _is_kept(each) and is_named(each) else each for each in sealed]


def read(sealed: Sequence[str]) -> tuple[Facts, int]:
    """Return the facts, and how many groups and contributors were erased.

    Raises:
        ValueError: a fact is malformed or repeated, or a required one is missing.
    """
    # Fixed places keep a cloud from sealing two values of a fact, and later erasing either.
    first = [json.loads(text)[1:3] for text in sealed[: len(REQUIRED)] if _is_kept(text)]
    if sealed and (missing := [name for name in REQUIRED if [ABOUT, name] not in first]):
        raise ValueError(f"the cloud withholds {', '.join(missing)}")
    found: Facts = {kind: {} for kind in KINDS}
    num_erased = 0
    for place, text in enumerate(sealed):
        if _is_kept(text):
            _, kind, name, value = json.loads(text)
            is_following = kind == ABOUT and name in FOLLOWING
            if is_following and place != len(REQUIRED) + FOLLOWING.index(name):
                raise ValueError(f"the fact {name} is out of place")
            if name in found.setdefault(kind, {}):
                raise ValueError(f"{name} is stated twice")
            found[kind][name] = value
        elif len(bytes.fromhex(text)) == hashlib.sha256().digest_size:
            num_erased += 1
        else:
            raise ValueError("a fact is neither JSON nor a digest")
    return found, num_erased


def _is_kept(text: str) -> bool:
    return text.startswith("[")


def _sha256(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()
