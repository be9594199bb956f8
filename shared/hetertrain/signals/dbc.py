"""Reads a DBC file with cantools."""

from __future__ import annotations

from functools import lru_cache
from pathlib import Path
from typing import Any, NamedTuple

from hetertrain.errors import SettingsError


class Dbc(NamedTuple):
    """The usable content of a DBC file."""

    database: Any
    """A ``cantools.database.Database``."""
    faults: tuple[str, ...] = ()
    """A sentence for each line that was repaired or left out, with file name and line number."""


@lru_cache(maxsize=8)
def read_dbc(path: Path, content: bytes) -> Dbc:
    """Parse the ``content`` of the DBC file at ``path``.

    Raises:
        SettingsError: it is not a DBC file.
    """
    from cantools import database

    try:
        text = content.decode("utf-8-sig")
    except UnicodeDecodeError:
        text = content.decode("cp1252", "replace")
    try:
        return Dbc(database.load_string(text, "dbc", strict=False))
    except database.errors.Error as error:
        raise SettingsError(f"{path} is not a DBC file: {str(error)[:200]}") from error
