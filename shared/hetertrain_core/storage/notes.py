"""Small texts that a part keeps in its store, each with a digest: a database checks its structure,
and not what it holds. A flipped bit must neither end each start nor be read as another value.
"""

import hashlib


def seal(text: str) -> str:
    """Return a text with its digest, to be kept."""
    return f"{_digest(text)} {text}"


def unseal(sealed: str) -> str | None:
    """Return the text that was sealed; None: the disk has damaged it."""
    digest, _, text = sealed.partition(" ")
    return text if digest == _digest(text) else None


def _digest(text: str) -> str:
    return hashlib.blake2b(text.encode(), digest_size=8).hexdigest()
