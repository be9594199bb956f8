"""Lists an owner's files on a vehicle, and separates those that Heter-Train did not write."""

import os
import re
from dataclasses import dataclass, field
from pathlib import Path

from hetertrain._data.logs import cache_files
from hetertrain_core.base import config
from hetertrain_core.base.errors import SettingsError
from hetertrain_core.identity import enrolment
from hetertrain_core.identity.known_brokers import brokers_file
from hetertrain_core.storage.database import LOCK_FILE
from hetertrain_core.storage.files import reserved_temporary
from hetertrain_core.storage.ledger import LEDGER_FILE, PARTS_FOLDER
from hetertrain_vehicle.own_entries import OWN_STEMS
from hetertrain_vehicle.settings import VehicleSettings

DATA = "data"
OWN_RECORDING = re.compile(r"\d{8}-\d{8}T\d{6}Z\..*|\.(erased|handed).*")
CREDENTIALS = (
    *(enrolment.KEY_FILE, enrolment.NEXT_KEY_FILE, enrolment.CERTIFICATE_FILE),
    *(enrolment.AUTHORITY_FILE, brokers_file(enrolment.CERTIFICATE_FILE).name),
)


@dataclass(slots=True)
class Belongings:
    """What a reset deletes. All paths are absolute."""

    state_folders: list[Path] = field(default_factory=list)
    """Those of the vehicle's earlier names, and last that of its present one, which lists them."""
    linked_folders: list[Path] = field(default_factory=list)
    """Folders elsewhere that the state links to. They are emptied, but keep their permissions."""
    ledger: list[Path] = field(default_factory=list)
    caches: list[Path] = field(default_factory=list)
    credentials: list[Path] = field(default_factory=list)
    settings_file: Path | None = None
    foreign: list[Path] = field(default_factory=list)
    """The places among all these with files that Heter-Train has not written."""
    left: list[Path] = field(default_factory=list)
    """What may be the owner's too, but is never deleted."""


def find_belongings(settings: VehicleSettings, file: Path | None) -> Belongings:
    """Look for a vehicle's files, and change nothing. ``file`` is its settings file.

    Raises:
        SettingsError: a folder or the settings file is not this vehicle's alone.
        OSError: a folder cannot be read.
    """
    found = Belongings()
    for each in (*settings.under_earlier_names(), settings):
        if each.directory.is_dir():
            _add_state(found, each.directory.absolute())
    _add_ledger(found, settings)
    caches = [cache_files.user_folder()]
    if file is not None and _is_of(file, settings):
        found.settings_file = file.resolve()
        _add_enrolment(found, found.settings_file)
        # The enrolment's directory is also the home of the service's user.
        caches.append(found.settings_file.parent / ".cache" / "hetertrain" / cache_files.FOLDER)
    found.caches = _existing(*caches)
    _add_left(found, settings)
    for folder in found.linked_folders:
        needed = (Path.home(), settings.state_directory, *filter(None, [file]))
        if any(each.resolve().is_relative_to(folder) for each in needed):
            raise SettingsError(
                f"the vehicle's state links to {folder}, which holds more than its data: delete "
                "that link, and the data yourself"
            )
    return found


def _add_state(found: Belongings, folder: Path) -> None:
    found.state_folders.append(folder)
    # A mistyped name or state directory can lead to any folder, even to one with such entries.
    is_of_agent = (folder / LOCK_FILE).exists()
    for path in sorted(folder.iterdir()):
        stem = path.name.partition(".")[0]
        is_own = stem in OWN_STEMS and (is_of_agent or stem == "earlier-names")
        if (is_own or path.name == DATA) and path.is_symlink():
            if path.is_dir() and (target := path.resolve()) not in found.linked_folders:
                found.linked_folders.append(target)
                _add_data(found, target)
        elif path.name == DATA and path.is_dir():
            _add_data(found, path)
        elif not is_own:
            found.foreign.append(path)
        elif path.name == "recordings":
            files = (each for each in sorted(path.rglob("*")) if not each.is_dir())
            found.foreign += [each for each in files if not OWN_RECORDING.fullmatch(each.name)]


def _add_data(found: Belongings, folder: Path) -> None:
    if any(folder.iterdir()) and folder not in found.foreign:
        found.foreign.append(folder)
        found.left += [each.resolve() for each in sorted(folder.rglob("*")) if each.is_symlink()]


def _add_ledger(found: Belongings, settings: VehicleSettings) -> None:
    """Add a privacy ledger that the owner keeps outside the state folder."""
    paths = [] if settings.privacy_witness_file is None else [settings.privacy_witness_file]
    if (folder := settings.privacy_directory) is not None:
        folder = folder.absolute()
        paths += [folder / LEDGER_FILE, folder / f"{LEDGER_FILE}.tmp", folder / PARTS_FOLDER]
        paths.append(folder.with_name(f"{folder.name}.witness"))
    found.ledger = [each for each in _existing(*paths) if not _is_in(each, found.state_folders)]


def _is_of(file: Path, settings: VehicleSettings) -> bool:
    """Tell whether a settings file is this vehicle's; ``--node`` may have chosen another one."""
    tables = config.read_toml(file, "the settings file")
    if {**tables.get("common", {}), **tables.get("vehicle", {})}.get("node") not in (
        None,
        settings.node,
    ):
        return False
    if others := sorted(tables.keys() - {"common", "vehicle"}):
        raise SettingsError(
            f"{file} also has the table [{others[0]}]: give the vehicle a settings file of its own"
        )
    return True


def _add_enrolment(found: Belongings, file: Path) -> None:
    folder = file.parent
    if "control_url" not in config.read_toml(file, "the settings file").get("common", {}):
        found.foreign.append(file)  # No enrolment has written it, or the files beside it.
        return
    earlier = (each for name in CREDENTIALS for each in sorted(folder.glob(f"previous-*/{name}")))
    own = [folder / name for name in CREDENTIALS]
    found.credentials = _existing(*own, *map(reserved_temporary, [*own, file]), *earlier)


def _add_left(found: Belongings, settings: VehicleSettings) -> None:
    """Add the files beside the deleted ones, such as a log or another name's state."""
    state, file = settings.state_directory.absolute(), found.settings_file
    beside = [*sorted(state.glob("*")), *sorted(file.parent.glob("*") if file else ())]
    named = (settings.tls_key_file, settings.tls_certificate_file, settings.signals_token_file)
    deleted = [*found.state_folders, *found.linked_folders, *found.ledger, *found.credentials]
    deleted += filter(None, [file])
    found.left = [
        each
        for each in _existing(*found.left, *beside, *map(Path, filter(None, named)))
        if each.resolve() != state.resolve() and not _is_in(each, deleted)
    ]


def _is_in(path: Path, places: list[Path]) -> bool:
    return any(path.resolve().is_relative_to(place.resolve()) for place in places)


def _existing(*paths: Path) -> list[Path]:
    return list(dict.fromkeys(each.absolute() for each in paths if os.path.lexists(each)))
