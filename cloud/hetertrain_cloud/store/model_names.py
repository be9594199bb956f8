"""Gives a model's file the names of its signals and classes, by which a conversion matches them.

The files of earlier releases lack these names, which only their job or their manifest has.
"""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path

from hetertrain._task.names import NAMES_KEY, Names
from hetertrain_cloud.store.checkpoints import add_metadata
from hetertrain_core.releases import interface
from hetertrain_core.releases.release import Manifest


def with_names(file: Path, names: Names, folder: Path) -> Path:
    """Return the file, or a copy in ``folder`` with these names if it records none."""
    named, text = folder / "named.safetensors", names.metadata().get(NAMES_KEY)
    return named if text and add_metadata(file, named, NAMES_KEY, text) else file


def release_names(manifest: Manifest, path_of: Callable[[str], Path]) -> Names:
    """Return a release's names. ``path_of`` finds one of its files by its name in the manifest."""
    found = manifest.interface
    if interface.FILE in manifest.files:
        found = json.loads(path_of(interface.FILE).read_bytes())
    if found is None:
        return Names.of_input(manifest.input)
    return Names(*(tuple(found.get(key, ())) for key in interface.NAMES))
