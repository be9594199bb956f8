"""``hetertrain vehicle reset``: deletes everything of a vehicle's owner, as before a sale.

The settings file goes last, and a name's state after that of its earlier names. The command can
therefore be repeated after a failure, and then finds what is left.
"""

import argparse
import os
import sys
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import TYPE_CHECKING

from hetertrain_core.base import config
from hetertrain_core.base.errors import SettingsError, StoreError
from hetertrain_core.base.text import first_of, printable

if TYPE_CHECKING:
    from hetertrain_vehicle.commands.belongings import Belongings

PATHS_SHOWN = 20


def add_reset_arguments(parser: argparse.ArgumentParser) -> None:
    """Declare the flags of ``vehicle reset``."""
    parser.add_argument(
        "--delete-data",
        action="store_true",
        help="also delete the listed files that Heter-Train did not write, such as those of the "
        "data directory",
    )
    parser.add_argument("--yes", action="store_true", help="do not ask for confirmation")


def run_reset(arguments: argparse.Namespace) -> int:
    """List what belongs to the vehicle's owner, and delete it once that is confirmed.

    Raises:
        SettingsError: nothing was deleted, for lack of ``--delete-data`` or of a confirmation.
        StoreError: the agent runs, or a file cannot be read or deleted.
    """
    from hetertrain_core.storage.database import LOCK_FILE, own_directory
    from hetertrain_vehicle.commands.belongings import find_belongings

    settings = arguments.settings
    try:
        found = find_belongings(settings, config.settings_file(arguments.config))
        if not (found.state_folders or found.settings_file):
            raise SettingsError(f"{settings.directory} does not exist: check --config or --node")
        with ExitStack() as locks:
            for folder in found.state_folders:
                if (folder / LOCK_FILE).exists():
                    locks.enter_context(own_directory(folder))
            _list(found)
            _confirm(arguments, found)
            _delete(found)
    except OSError as error:
        raise StoreError(
            f"the reset is incomplete: {error}; repeat it as a user who may delete that"
        ) from error
    sys.stdout.write(f"Deleted. The vehicle is no longer enrolled as {settings.node}.\n")
    if found.left:
        sys.stdout.write(f"Not deleted, so check these yourself: {_names(found.left)}\n")
    return 0


def _list(found: Belongings) -> None:
    rows = {
        "state": found.state_folders,
        "privacy ledger": found.ledger,
        "caches": found.caches,
        "credentials": found.credentials,
        "settings and consent": [found.settings_file] if found.settings_file else [],
        "not written by Heter-Train": found.foreign,
    }
    lines = (f"  {name}: {_names(paths)}\n" for name, paths in rows.items() if paths)
    sys.stdout.write("To be deleted:\n" + "".join(lines))
    sys.stdout.flush()


def _names(paths: list[Path]) -> str:
    here = Path.cwd()
    short = (path.relative_to(here) if here in path.parents else path for path in paths)
    return first_of([printable(str(path)) for path in short], PATHS_SHOWN)


def _confirm(arguments: argparse.Namespace, found: Belongings) -> None:
    if found.foreign and not arguments.delete_data:
        raise SettingsError(
            f"nothing was deleted, because Heter-Train did not write {_names(found.foreign)}: add "
            "--delete-data, or move those files away"
        )
    if not arguments.yes:
        name = arguments.settings.node
        sys.stderr.write(f"Resetting {name} cannot be undone. Type its name to confirm: ")
        sys.stderr.flush()
        if not sys.stdin.isatty() or sys.stdin.readline().strip() != name:
            raise SettingsError("nothing was deleted: type the name, or give --yes")


def _delete(found: Belongings) -> None:
    from hetertrain_core.storage.database import LOCK_FILE
    from hetertrain_core.storage.earlier_names import FILE as EARLIER_NAMES
    from hetertrain_vehicle.recording.archive import remove_path

    for folder in (*found.linked_folders, *found.state_folders):
        if not folder.exists():  # It was inside an earlier one.
            continue
        # A repeated command needs these two to recognise the rest.
        for path in sorted(folder.iterdir(), key=lambda p: p.name in (EARLIER_NAMES, LOCK_FILE)):
            if path.is_mount():  # It cannot be removed, but only emptied.
                for each in list(path.iterdir()):
                    remove_path(each)
            else:
                remove_path(path)
    rest = (*found.ledger, *found.caches, *found.credentials, found.settings_file)
    for path in filter(os.path.lexists, filter(None, rest)):
        remove_path(path)
    for folder in found.state_folders:
        with suppress(OSError):  # It is empty, and may be a link or hold a mount point.
            folder.rmdir()
    os.sync()  # A vehicle is often switched off at once.
