"""The commands that manage publishers."""

from __future__ import annotations

import argparse
import sys
from typing import TYPE_CHECKING

from hetertrain.errors import CredentialError
from hetertrain.wire.topics import check_name

if TYPE_CHECKING:
    from hetertrain_cloud.operator.publishers import Keys


def _keys() -> Keys:
    from hetertrain_cloud.operator.publishers import Keys  # Too slow for other commands.

    return Keys.here()


def add_publisher(parser: argparse.ArgumentParser) -> None:
    """Add the argument that names a publisher."""
    parser.add_argument("name", help="the publisher's name")


def run_create(arguments: argparse.Namespace) -> int:
    """Make a publisher."""
    keys = _keys()
    keys.add(arguments.name)
    sys.stderr.write(
        f"{arguments.name} may publish; keep {keys.folder} safe, and a copy of it elsewhere\n"
        "vehicles that enrol from now on, with enrolment tokens created here, trust the fleet key\n"
        "the fleet key's fingerprint, which is public:\n"
    )
    sys.stdout.write(f"{keys.fleet_key}\n")
    return 0


def create_at_login(arguments: argparse.Namespace) -> int:
    """Make the user a publisher, unless they are one. A login never undoes a revocation."""
    keys, name = _keys(), check_name("publisher", arguments.name)
    if name in keys.names:
        return 0
    if name != "fleet" and (keys.folder / f"{name}.key").exists():
        raise CredentialError(
            f"you are logged in, but the publisher {name} was revoked. To give it a new key, run "
            f"hetertrain publisher create {name}"
        )
    return run_create(arguments)


def run_revoke(arguments: argparse.Namespace) -> int:
    """Take the right to publish from somebody."""
    _keys().remove(arguments.name)
    sys.stderr.write("vehicles learn of this with the next package that somebody else publishes\n")
    return 0


def run_list(_arguments: argparse.Namespace) -> int:
    """List the publishers."""
    sys.stdout.write("".join(f"{name}\n" for name in _keys().names))
    return 0
