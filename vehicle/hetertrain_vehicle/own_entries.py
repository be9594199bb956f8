"""Which entries of a vehicle's folder the agent writes. An owner may keep others there."""

from collections.abc import Iterator
from pathlib import Path

from hetertrain._inference.released import FOLDER as RELEASES
from hetertrain_vehicle.settings import VehicleSettings

OWN_STEMS = frozenset(
    {"jobs", "packages", "bases", "files", "releases", "recordings", "scratch", "statistics"}
    | {"evaluation", "privacy", "publishers", "declined", "delivered", "cells", "record"}
    | {"ledger", "broker", "running", "owner", "format", "earlier-names", "before-upgrade"}
)
"""The entries that an agent writes into its state folder, up to their first dot. One that is
missing here counts as someone else's, so the operator is asked before it is deleted."""


def private_entries(settings: VehicleSettings) -> Iterator[Path]:
    """Yield what the agent has written under any of its names, and no application reads."""
    for each in (settings, *settings.under_earlier_names()):
        for path in each.directory.glob("*"):
            if path.name.partition(".")[0] in OWN_STEMS - {RELEASES}:
                yield path
        if (each.directory / "jobs").is_symlink():  # Its target keeps its mode.
            yield from each.directory.glob("jobs/*/")
        yield from each.directory.glob(f"{RELEASES}/*/state.*")
