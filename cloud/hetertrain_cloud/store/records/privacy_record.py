"""What a private job's history has beside a plain one's: its plan, and the ε of each version.

Both are notes of the job's store, so they have checksums, and go wherever its history goes.
"""

import base64
import json
from collections.abc import Iterable
from dataclasses import asdict, dataclass

from hetertrain_cloud.store.history import JobHistory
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


def note_privacy(store: Store, version: int, privacy: VersionPrivacy) -> None:
    """Add a version's record, in the transaction of its row."""
    store.note(f"privacy {version}", json.dumps(asdict(privacy)))


def privacy_of(history: JobHistory, versions: Iterable[int]) -> dict[int, VersionPrivacy]:
    """Return the records of these versions; those of a plain job have none."""
    names = {f"privacy {version}": version for version in versions}
    return {
        names[n]: VersionPrivacy(**json.loads(text)) for n, text in history.notes(names).items()
    }


def note_plan(store: Store, plan: bytes) -> None:
    """Keep the signed plan."""
    store.note(PLAN_NOTE, base64.b64encode(plan).decode())


def plan_of(history: JobHistory) -> bytes:
    """Return the signed plan; empty: the job has none."""
    return base64.b64decode(history.noted(PLAN_NOTE) or "")
