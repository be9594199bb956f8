"""Lets a page describe the same arguments once, and refer to that place afterwards."""

from __future__ import annotations

from collections.abc import Sequence

Row = tuple[str, str]
"""An argument's name and its description."""
WORDS_MIN = 40
"""Fewer shared words are printed again, because reading them is quicker than following a link."""


class Repeats:
    """Remembers which rows each section of a page has printed."""

    def __init__(self) -> None:
        self._printed: dict[str, list[Row]] = {}

    def split(self, section: str, rows: Sequence[Row]) -> tuple[list[Row], str, list[str]]:
        """Return the rows to print, and an earlier section with the names that it describes."""
        common = {
            earlier: [row for row in rows if row in printed]
            for earlier, printed in self._printed.items()
        }
        earlier = max(common, key=lambda each: _words(common[each]), default="")
        repeated = common.get(earlier, [])
        if _words(repeated) < WORDS_MIN:
            earlier, repeated = "", []
        own = self._printed[section] = [row for row in rows if row not in repeated]
        return own, earlier, [name for name, _ in repeated]


def _words(rows: Sequence[Row]) -> int:
    return sum(len(description.split()) for _, description in rows)
