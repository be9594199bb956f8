"""The one-time token for the first admin, in the control plane's state directory."""

import secrets
from pathlib import Path

from sqlalchemy import select

from hetertrain_cloud.control.db.database import Database
from hetertrain_cloud.control.db.tables import User
from hetertrain_cloud.control.settings import CloudSettings
from hetertrain_core.base.config import read_text
from hetertrain_core.base.errors import SettingsError
from hetertrain_core.identity.security import write_private

BOOTSTRAP_FILE = "bootstrap-token"
CHARACTERS_MIN, CHARACTERS_MAX = 16, 128


def new_token() -> bytes:
    """Return a token that nobody can guess."""
    return secrets.token_urlsafe(32).encode()


def offer(settings: CloudSettings, database: Database) -> bool:
    """Write the token if there is no user yet, and return whether that is so.

    Raises:
        SettingsError: ``bootstrap_token_file`` is unusable, or a replica lacks it.
    """
    if _has_user(database):
        return False
    path, given = settings.directory / BOOTSTRAP_FILE, settings.bootstrap_token_file
    if given is not None:
        token = read_text(given, "bootstrap_token_file").strip()
        if not (token.isascii() and CHARACTERS_MIN <= len(token) <= CHARACTERS_MAX):
            limits = f"{CHARACTERS_MIN} to {CHARACTERS_MAX} ASCII characters"
            raise SettingsError(f"bootstrap_token_file {given} must hold {limits}")
        write_private(path, token.encode())
    elif settings.role == "control":
        raise SettingsError(
            "there is no admin yet, and all replicas must accept the same token for the first one: "
            f"set bootstrap_token_file, such as to the {BOOTSTRAP_FILE} that `hetertrain authority "
            "create` writes"
        )
    elif not path.exists():
        write_private(path, new_token())
    return True


def withdraw(path: Path, database: Database) -> None:
    """Delete our copy of the token once the first admin exists, whichever replica created it."""
    if path.exists() and _has_user(database):
        path.unlink(missing_ok=True)


def _has_user(database: Database) -> bool:
    with database.read() as transaction:
        return transaction.scalar(select(User.name).limit(1)) is not None
