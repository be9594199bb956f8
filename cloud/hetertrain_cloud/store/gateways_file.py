"""The file in a job's folder from which its aggregator learns which gateways are shards, and which
are expelled. The supervisor writes it from the control database, also before each start.
"""

from pathlib import Path

from pydantic import TypeAdapter

from hetertrain_cloud.decisions.usual_route import KnownGateways
from hetertrain_cloud.store.exclusions_file import FileFollower
from hetertrain_core.storage.files import write_whole

GATEWAYS_FILE = "gateways.json"
_GATEWAYS = TypeAdapter(KnownGateways)


def write_gateways(directory: Path, gateways: KnownGateways) -> None:
    """Replace a job's file atomically.

    Raises:
        StoreError: the disk is full or broken.
    """
    write_whole(directory / GATEWAYS_FILE, [_GATEWAYS.dump_json(gateways)])


def gateways_reader(directory: Path) -> FileFollower[KnownGateways]:
    """Return what follows the file of the job in a directory."""
    return FileFollower(directory / GATEWAYS_FILE, _GATEWAYS)
