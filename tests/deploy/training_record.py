"""What a job's history and its vehicles' logs say about pauses and lost updates."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from datetime import datetime
from itertools import pairwise
from math import inf
from typing import Any

Update = tuple[str, int]
"""A vehicle's name, and its sequence number."""


@dataclass(frozen=True)
class Version:
    number: int
    at: float
    updates: tuple[Update, ...]

    @classmethod
    def of(cls, shown: dict[str, Any]) -> Version:
        updates = tuple((each["node"], each["seq"]) for each in shown["contributions"])
        return cls(shown["version"], datetime.fromisoformat(shown["at"]).timestamp(), updates)

    def has(self, node: str) -> bool:
        return any(name == node for name, _ in self.updates)


def pause_seconds(versions: Sequence[Version], since: int, node: str | None = None) -> float:
    """Return the longest time without a version, or without one that has an update of ``node``,
    from the last such version up to ``since`` on. It is infinite if there is none on either side.
    """
    own = [each for each in versions if node is None or each.has(node)]
    before = [each.at for each in own if each.number <= since]
    after = [each.at for each in own if each.number > since]
    if not (before and after):
        return inf
    return max(later - earlier for earlier, later in pairwise([before[-1], *after]))


def acknowledged(node: str, log: str) -> set[Update]:
    """Return the updates that a vehicle let go of as merged, by its debug log in JSON."""
    events = [json.loads(line) for line in log.splitlines() if '"update_settled"' in line]
    return {(node, each["seq"]) for each in events if each["outcome"] in ("merged", "duplicate")}


def lost_and_repeated(
    settled: set[Update], versions: Iterable[Version]
) -> tuple[list[Update], list[Update]]:
    """Return the acknowledged updates that are in no version, and all that were merged twice."""
    merged = Counter(update for version in versions for update in version.updates)
    return sorted(settled - set(merged)), sorted(u for u, count in merged.items() if count > 1)
