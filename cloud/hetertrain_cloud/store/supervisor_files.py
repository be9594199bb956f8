"""The files in a job's folder through which the supervisor informs its running aggregator.

The supervisor writes them from the control database, also before each start, and the aggregator
follows them.
"""

from dataclasses import dataclass

from hetertrain_cloud.decisions.usual_route import KnownGateways
from hetertrain_core.protocol.exclusions import Exclusions
from hetertrain_core.storage.records import RecordFile

GroupPlaces = tuple[tuple[int, ...], ...]
"""For each value of a label, the places of the vehicles that have it."""


@dataclass(frozen=True, slots=True)
class ReleasedVersions:
    """The versions of a job that its releases have."""

    in_use: tuple[int, ...] = ()
    """Those that vehicles are told to run, the newest release first. They are evaluated."""
    kept: tuple[int, ...] = ()
    """Those that may come into use, when a release is signed or taken back."""
    decayed_at: int = 0
    """The time of the latest decay of a release in use, in seconds since 1970, or 0 if none has
    decayed."""
    taken_back: tuple[int, ...] = ()
    """Those whose newest release was taken back. The job never rolls back to them by itself."""


EXCLUSIONS_FILE = RecordFile[Exclusions]("exclusions.json", Exclusions())
"""The nodes that do not count in the job."""
GATEWAYS_FILE = RecordFile[KnownGateways]("gateways.json", KnownGateways())
"""Which gateways are shards, and which are expelled."""
GROUPS_FILE = RecordFile[GroupPlaces]("groups.json", ())
"""Each group's places on the ring of samples. It has neither names nor labels, but a place
identifies a vehicle, so ``erasure`` deletes the file."""
RELEASED_FILE = RecordFile[ReleasedVersions]("released.json", ReleasedVersions())
"""The job's versions that are released."""
BLOCK_FILE = RecordFile[bool]("stop_blocked.json", False)
"""Whether ``stop_when`` must wait, because too many vehicles have dropped out."""
