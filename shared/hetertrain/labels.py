"""The words that commands and the console show in place of the API's identifiers."""

from __future__ import annotations

_LABELS = {
    "resting": "idle (job not running)",
    "standby": "idle",
    "taken_back": "rolled back",
}


def label(identifier: str) -> str:
    """Return the manual's words for a state, kind or key, such as "rolled back" for ``taken_back``.

    Any other identifier only has its underscores replaced, so never pass a name that a user chose.
    """
    return _LABELS.get(identifier, identifier.replace("_", " "))
