"""Gives each simulated vehicle one subfolder of the user's folder.

A vehicle's data directory is a tree of links to its files. So nothing is copied, and files that a
task creates there do not land in the user's folder.
"""

import os
import random
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path

from hetertrain_core.base.errors import SettingsError
from hetertrain_core.base.text import first_of, printable
from hetertrain_core.storage.database import store_errors

NAMES_SHOWN = 5


@dataclass(frozen=True, slots=True, kw_only=True)
class Folders:
    """Which subfolder is whose."""

    vehicles: dict[str, Path]
    """By simulated vehicle (``vehicle-000``)."""
    num_found: int
    """Subfolders with files, of which these were drawn."""
    ignored: dict[str, str]
    """Why each entry that is no vehicle's is not used, by name; without hidden ones."""

    @property
    def summary(self) -> str:
        """What is used and what is not."""
        lines = [f"one vehicle for each folder: {_some(p.name for p in self.vehicles.values())}"]
        for reason in dict.fromkeys(self.ignored.values()):
            names = (name for name, why in self.ignored.items() if why == reason)
            lines.append(f"ignored {_some(names)}: {reason}")
        return "\n".join(lines)

    def link_into(self, directory: Path) -> None:
        """Make each vehicle's data directory below ``directory``.

        Raises:
            SettingsError, StoreError: a folder cannot be read, or the links cannot be written.
        """
        for vehicle, folder in self.vehicles.items():
            link_files(folder, files_in(folder), directory / vehicle)


def find_folders(root: Path, num_vehicles: int | None, seed: int) -> Folders:
    """Return the subfolders that have files; of more than ``num_vehicles``, a random sample.

    Raises:
        SettingsError: there are fewer than two, or a folder cannot be read.
    """
    found, ignored = [], {}
    try:
        for path in sorted(root.absolute().glob("[!.]*")):
            if path.name == "__pycache__":
                continue
            if not path.is_dir():
                ignored[path.name] = "a vehicle sees only its own folder and the task's package"
            elif any(not is_hidden(file) for file in files_in(path)):
                found.append(path)
            else:
                ignored[path.name] = "empty"
    except OSError as error:
        _refuse(error)
    if len(found) < 2:
        raise SettingsError(
            f"{root} needs a subfolder with files for each of two or more vehicles, and has "
            f"{len(found)}: arrange it as {root / 'car-1'}/…, {root / 'car-2'}/…"
        )
    count = min(num_vehicles or len(found), len(found))
    chosen = sorted(random.Random(seed).sample(found, count))  # noqa: S311  # no secret
    vehicles = {f"vehicle-{index:03d}": path for index, path in enumerate(chosen)}
    return Folders(vehicles=vehicles, num_found=len(found), ignored=ignored)


def files_in(folder: Path) -> Iterator[Path]:
    """Yield the relative paths of all files below a folder. A link to a folder counts as a file.

    Raises:
        SettingsError: a folder cannot be read.
    """
    for parent, folders, files in os.walk(folder, onerror=_refuse):
        base = Path(parent).relative_to(folder)
        links = (name for name in folders if Path(parent, name).is_symlink())
        yield from (base / name for name in (*files, *links))


def is_hidden(file: Path) -> bool:
    """Tell whether any part of a relative path begins with a dot."""
    return any(part.startswith(".") for part in file.parts)


def link_files(source: Path, files: Iterable[Path], target: Path) -> None:
    """Link these files, given relative to ``source``, at the same places below ``target``."""
    with store_errors(f"write {target}"):
        for file in files:
            (target / file).parent.mkdir(parents=True, exist_ok=True)
            (target / file).symlink_to(source.absolute() / file)


def _refuse(error: OSError) -> None:
    raise SettingsError(f"cannot read {error.filename}: {error.strerror}") from error


def _some(names: Iterable[str]) -> str:
    return first_of(list(map(printable, names)), NAMES_SHOWN)
