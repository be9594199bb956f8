"""``hetertrain migrate``; cheap to import."""

import argparse
import sys
from contextlib import closing
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING

from hetertrain._cli.table import print_json
from hetertrain_core.base.errors import SettingsError

if TYPE_CHECKING:
    from hetertrain_cloud.control.settings import CloudSettings

HAS_WARNINGS = 1


def add_migrate_arguments(parser: argparse.ArgumentParser) -> None:
    """Declare the flags; the settings are those of the source."""
    parser.add_argument(
        "--to",
        type=Path,
        required=True,
        metavar="FILE",
        help="a TOML file whose [cloud] table has the new database_url and store_url",
    )
    parser.add_argument("--json", action="store_true", help="print one JSON object, no progress")


def run_migrate(arguments: argparse.Namespace) -> int:
    """Copy a stopped installation to PostgreSQL and S3."""
    from hetertrain_cloud.cluster.migrate import migrate
    from hetertrain_cloud.control.bucket.opening import open_objects
    from hetertrain_core.base.text import many

    def progress(what: str) -> None:
        sys.stderr.write("" if arguments.json else f"copying {what}\n")

    source, target = arguments.settings, _read_target(arguments.to)
    if source.store_url is not None:
        raise SettingsError("the source has a store_url: give the new settings only in --to")
    with closing(target.open_database()) as database:
        if (objects := open_objects(target, database)) is None:
            raise SettingsError(f"{arguments.to} needs store_url and database_url in [cloud]")
        done = migrate(source, objects, progress)
    if arguments.json:
        print_json(asdict(done))
    elif done.was_complete:
        sys.stdout.write("the migration was complete already: nothing was changed\n")
    else:
        sys.stdout.writelines(f"warning: {warning}\n" for warning in done.warnings)
        sys.stdout.write(
            f"copied and verified the database, {many(len(done.jobs), 'job')} and "
            f"{many(done.files, 'file')}, {done.bytes / 1e6:,.1f} MB, to {objects.bucket.url}\n"
            f"Give the new cloud the authority in {source.authority}. Do not start the old one.\n"
        )
    return HAS_WARNINGS if done.warnings else 0


def _read_target(path: Path) -> CloudSettings:
    """Read the file alone: variables and flags are the source's."""
    from pydantic import ValidationError

    from hetertrain_cloud.control.settings import CloudSettings
    from hetertrain_core.base.config import read_toml

    try:
        return CloudSettings.model_validate(read_toml(path, "the file of --to").get("cloud", {}))
    except ValidationError as error:
        first = error.errors(include_input=False)[0]
        where = "".join(f"{part}: " for part in first["loc"])
        raise SettingsError(f"[cloud] of {path}: {where}{first['msg']}") from None
