"""Why an application's report does not count, and how often that has happened in a vehicle."""

from dataclasses import dataclass
from enum import StrEnum
from typing import NamedTuple

DETAIL_CHARACTERS_MAX = 160


class UnusedCause(StrEnum):
    """Why a line of the file ``reports`` does not count; ``docs/reference/application.md``."""

    MALFORMED = "malformed"
    TOO_LONG = "too_long"
    FILE_FULL = "file_full"
    UNKNOWN_RELEASE = "unknown_release"
    UNKNOWN_METRIC = "unknown_metric"
    TOO_MANY_METRICS = "too_many_metrics"
    UNFIT = "unfit"
    OUTDATED = "outdated"
    NO_REFERENCE = "no_reference"


EXPECTED = frozenset((UnusedCause.OUTDATED, UnusedCause.NO_REFERENCE))
"""A correct application writes such lines too, as when a true value arrives after a switch."""


class Unused(NamedTuple):
    """Lines that do not count."""

    cause: UnusedCause
    detail: str
    num: int = 1


@dataclass(slots=True)
class UnusedCount:
    """All lines of one model that have not counted for one cause."""

    num: int = 0
    detail: str = ""
    """What was wrong with the last one."""
    quiet_seconds: float = 0.0
    """The powered time since then."""

    def add(self, lines: Unused) -> None:
        """Count further lines."""
        self.num += lines.num
        self.detail, self.quiet_seconds = lines.detail[:DETAIL_CHARACTERS_MAX], 0.0
