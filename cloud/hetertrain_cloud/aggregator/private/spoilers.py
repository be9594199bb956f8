"""Finds the vehicles that keep spoiling batches, by group testing.

Nobody sees a single report, so a dropped batch only says that one of its members is bad. A vehicle
is a *suspect* if none of its batches has passed, or its last ``DROPPED_MIN`` were all dropped. It
is excluded if

1. its last ``DROPPED_MIN`` or more batches were all dropped,
2. it is the only suspect in ``ALONE_MIN`` of them, and
3. no other vehicle was in all of them.

By 2, hostile vehicles that spoil all their batches never get an honest one excluded, however many
they are. By 3, neither does a single one, whatever it does.
"""

from collections.abc import Iterable, Iterator

from hetertrain_cloud.aggregator.private.batches import ReportBatches
from hetertrain_cloud.aggregator.private.journal import ClosedBatch
from hetertrain_core.base.text import first_of
from hetertrain_core.storage.records import Note
from hetertrain_core.storage.store import Store

DROPPED_MIN, ALONE_MIN = 3, 2
_NOTE = Note[tuple[dict[int, bool], dict[str, str]]]("privacy checks", ({}, {}))
"""Whether each batch has passed, by its number, and why each excluded vehicle was excluded."""


class Spoilers:
    """What the norm check has said of one plan's batches; it keeps ``ReportBatches.excluded``."""

    def __init__(self, store: Store, batches: ReportBatches, closed: Iterable[ClosedBatch]) -> None:
        """Count the journal's batches again. One whose result is not noted says nothing."""
        self._store, self._batches = store, batches
        self._results, batches.excluded = _NOTE.read(store)
        self._dropped: dict[int, frozenset[str]] = {}
        """The members of each dropped batch."""
        self._streaks: dict[str, list[int]] = {}
        """By vehicle, its dropped batches since the last one that passed."""
        self._passed: set[str] = set()
        for each in closed:
            if each.number in self._results:
                self._count(each)

    def judge(self, closed: ClosedBatch, *, has_passed: bool) -> list[str]:
        """Note a batch's result, in its transaction; return the vehicles that it gets excluded."""
        self._results[closed.number] = has_passed
        self._count(closed)
        self._batches.excluded |= (found := dict(self._find()))
        _NOTE.write(self._store, (self._results, self._batches.excluded))
        return list(found)

    def _count(self, closed: ClosedBatch) -> None:
        nodes = frozenset(node for node, _, _ in closed.members)
        if self._results[closed.number]:
            self._passed |= nodes
            for node in nodes:
                self._streaks.pop(node, None)
        else:
            self._dropped[closed.number] = nodes
            self._batches.scatter(nodes, closed.number)
            for node in nodes:
                self._streaks.setdefault(node, []).append(closed.number)

    def _find(self) -> Iterator[tuple[str, str]]:
        """Yield each further vehicle to exclude, with the reason in words."""
        known = self._batches.excluded.keys()
        repeated = {n: s for n, s in self._streaks.items() if len(s) >= DROPPED_MIN}
        if not repeated.keys() - known:
            return
        suspects = repeated.keys() | (self._streaks.keys() - self._passed)
        counts = {number: len(nodes & suspects) for number, nodes in self._dropped.items()}
        for node, numbers in sorted(repeated.items()):
            alone = [number for number in numbers if counts[number] == 1]
            if node in known or len(alone) < ALONE_MIN:
                continue
            if frozenset.intersection(*(self._dropped[number] for number in numbers)) == {node}:
                why = f"its last {len(numbers)} batches were dropped, and it is the only suspect in"
                yield node, f"{why} batches {first_of(list(map(str, alone)), 8)}"
