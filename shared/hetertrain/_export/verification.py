"""Connects the caller of a task's ``export`` with the verification inside it.

The task's own code lies between the two, and may replace the verified file afterwards. ``verdict``
therefore judges the files that it leaves.
"""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from hashlib import file_digest
from pathlib import Path
from typing import Any

Call = tuple[Sequence[Any], Mapping[str, Any]]
"""The positional and keyword arguments that a model was called with."""


@dataclass(slots=True)
class ExportVerification:
    """What the caller adds to a verification, and what it learns from it."""

    calls: Sequence[Call] = ()
    """The model's calls on real data, whose inputs are compared too."""
    refuses_extremes: bool = True
    """Whether a difference on large values or single zeros is an error instead of a warning."""
    warning: str = ""
    doubt: str = ""
    """Why the file that has passed is not verified, although no difference was found."""
    digest: bytes = b""
    """Of the file that has passed; empty if none has."""

    @contextmanager
    def applied(self) -> Iterator[None]:
        """Make this the current verification within the block."""
        token = _current.set(self)
        try:
            yield
        finally:
            _current.reset(token)


_current = ContextVar[ExportVerification]("verification")


def current_verification() -> ExportVerification:
    """Return the verification that is applied, or else a default one."""
    return _current.get(ExportVerification())


def digest_of(path: Path) -> bytes:
    """Return a file's SHA-256."""
    with path.open("rb") as file:
        return file_digest(file, "sha256").digest()
