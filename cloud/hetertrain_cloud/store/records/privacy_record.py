"""What a private job's history has beside a plain one's: its plan, and the ε of each version.

Both are notes of the job's store, so they have checksums, and go wherever its history goes.
"""

import base64
from collections.abc import Iterable
from dataclasses import dataclass

from hetertrain_cloud.store.history import JobHistory
from hetertrain_core.storage.records import Record
from hetertrain_core.storage.store import Store

PLAN_NOTE = "privacy plan"


@dataclass(frozen=True, slots=True, kw_only=True)
class VersionPrivacy:
    """What a version, together with all before it, has cost."""

    epsilon: float | None
    """Of the vehicle with the most reports; None: there is no noise, and so no bound."""
    epsilon_max: float | None
    """Of a vehicle that sends all its reports."""
    delta: float
    batch_size: int
    """Vehicles in the version's batch; 0: it is the first version, or a rollback."""
    batch: int
    """How many batches had been opened."""
    batches: int
    key_holder: str
    """Its label, which says if the cloud is trusted."""
    fingerprint: str
    """The key holder's."""
    plan: str


_VERSION = Record[VersionPrivacy | None]("privacy", None)
"""Each version has a note of its own, whose name ends with the version's number."""


def note_privacy(store: Store, version: int, privacy: VersionPrivacy) -> None:
    """Add a version's record, in the transaction of its row."""
    store.note(f"{_VERSION.name} {version}", _VERSION.to_json(privacy))


def privacy_of(history: JobHistory, versions: Iterable[int]) -> dict[int, VersionPrivacy]:
    """Return the records of these versions; those of a plain job have none."""
    names = {f"{_VERSION.name} {version}": version for version in versions}
    texts = history.notes(names).items()
    return {names[n]: found for n, text in texts if (found := _VERSION.from_json(text))}


def note_plan(store: Store, plan: bytes) -> None:
    """Keep the signed plan."""
    store.note(PLAN_NOTE, base64.b64encode(plan).decode())


def plan_of(history: JobHistory) -> bytes:
    """Return the signed plan; empty: the job has none."""
    return base64.b64decode(history.noted(PLAN_NOTE) or "")
