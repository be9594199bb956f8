"""Stores each node's software version, so that it is known while the node is parked."""

from collections import Counter, defaultdict
from threading import Lock

from sqlalchemy import select, update
from sqlalchemy.orm import Session as Transaction

from hetertrain_cloud.control.db.tables import Node
from hetertrain_core.protocol.software import OTHER, OUTDATED

PENDING_MAX = 1_000_000
BATCH = 500
LABELS_MAX = 20
"""Nodes choose their version's text, so a metric names only the most frequent."""


class SoftwareNews:
    """Versions that are not yet stored; any thread may use it."""

    def __init__(self) -> None:
        self._lock = Lock()
        self._heard: dict[str, tuple[bool, str]] = {}

    def add(self, node: str, version: str, *, is_current: bool) -> None:
        """Note a version. One that is not current, as in a last will, may be from before an
        upgrade: the broker retains one for each job that the node was in.
        """
        with self._lock:
            known = self._heard.get(node)
            if (version or is_current) and (known or len(self._heard) < PENDING_MAX):
                heard = is_current, version
                self._heard[node] = heard if is_current else max(heard, known or heard)

    def drain(self) -> list[tuple[bool, str, list[str]]]:
        """Return and forget what was noted, as batches of arguments for ``store``."""
        with self._lock:
            heard, self._heard = self._heard, {}
        groups = defaultdict[tuple[bool, str], list[str]](list)
        for node in sorted(heard):
            groups[heard[node]].append(node)
        return [
            (is_current, version, names[start : start + BATCH])
            for (is_current, version), names in groups.items()
            for start in range(0, len(names), BATCH)
        ]


def store(transaction: Transaction, is_current: bool, version: str, names: list[str]) -> bool:
    """Store the version of some nodes. One that is not current is stored only if none is known.

    An empty version is stored as unknown, so that the node does not stay outdated.

    Returns:
        Whether one of them has become outdated, or is no longer.
    """
    stored = version or None
    changed = [Node.name.in_(names), Node.software.is_distinct_from(stored)]
    if not is_current:
        changed.append(Node.software.is_(None))
    before = transaction.scalars(select(Node.software).where(*changed).distinct()).all()
    if before:
        transaction.connection().execute(update(Node).where(*changed).values(software=stored))
    return any((each in OUTDATED) != (version in OUTDATED) for each in before)


def bounded(counts: Counter[str]) -> Counter[str]:
    """Return the counts of the most frequent versions, and of all others together."""
    ranked = sorted(counts, key=lambda version: (-counts[version], version))
    kept = Counter({version: counts[version] for version in ranked[:LABELS_MAX]})
    return kept + Counter({OTHER: counts.total() - kept.total()})
