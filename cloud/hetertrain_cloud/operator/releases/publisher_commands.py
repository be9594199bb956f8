"""The commands that manage publishers."""

import argparse
import base64
import sys
from typing import TYPE_CHECKING

from hetertrain_cloud.client import routes
from hetertrain_cloud.operator.access.login import URL_VARIABLE, connect
from hetertrain_cloud.operator.answers import reading_answers
from hetertrain_cloud.operator.calls import read_items
from hetertrain_cloud.operator.transport import Client
from hetertrain_cloud.text import depot_text
from hetertrain_core.base.errors import ControlError, CredentialError, HetertrainError
from hetertrain_core.base.text import printable
from hetertrain_core.protocol.exchanges.shards import CELLS_MAX
from hetertrain_core.protocol.topics import check_name

if TYPE_CHECKING:
    from hetertrain_cloud.operator.releases.publishers import Keys


def _keys() -> Keys:
    from hetertrain_cloud.operator.releases.publishers import Keys  # Too slow for other commands.

    return Keys.here()


def add_publisher(parser: argparse.ArgumentParser) -> None:
    """Add the argument that names a publisher."""
    parser.add_argument("name", help="the publisher's name")


def add_url(parser: argparse.ArgumentParser) -> None:
    """Add the flag that names the control plane."""
    parser.add_argument("--url", help=f"the control plane (else {URL_VARIABLE}, else login)")


def add_revoke_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the publisher to revoke, and the control plane to tell."""
    add_publisher(parser)
    add_url(parser)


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
    """Take the right to publish from somebody, and tell the vehicles if that is possible."""
    _keys().remove(arguments.name)
    sys.stderr.write(f"{arguments.name} is revoked in this machine's list\n")
    try:
        run_announce(arguments)
    except (HetertrainError, OSError, ValueError) as error:  # The fleet key may be kept offline.
        sys.stderr.write(
            f"warning: the vehicles have not been told: {printable(str(error))}\n"
            "run `hetertrain publisher announce` once that is resolved, or send a task or a "
            "release as another publisher\n"
        )
    return 0


def run_announce(arguments: argparse.Namespace) -> int:
    """Have the cloud send this machine's list of publishers to all vehicles."""
    file = _keys().folder / "publishers.frame"  # It is public, so no key is needed here.
    if not file.is_file():
        raise CredentialError(f"there is no {file}: copy it from the machine with the fleet key")
    body = {"publishers": base64.b64encode(file.read_bytes()).decode()}
    with connect(arguments) as client, reading_answers():
        client.send(routes.announce_publishers(body=body))
        unconfirmed = _depots_behind(client)
    sys.stderr.write(
        "the cloud now sends the list to all vehicles\n"
        "vehicles keep what they have installed: replace a revoked publisher's tasks, and roll "
        "back the releases that you distrust\n"
    )
    if unconfirmed:
        sys.stderr.write(f"warning: {printable(unconfirmed)}\n")
    return 0


def _depots_behind(client: Client) -> str:
    """Say which depots have not confirmed the list of publishers; empty: all have."""
    behind = []
    try:
        for cell in read_items(client, routes.list_shards(), CELLS_MAX)[0]:
            if depot := cell.depot:
                orders = [each for each in depot_text.pressing(depot) if each.kind == "publishers"]
                behind.append(depot.model_copy(update={"unconfirmed": orders}))
    except ControlError as error:  # The list was sent all the same.
        return f"it is unknown which depots have confirmed it: {error}"
    return depot_text.who_has_not_confirmed(behind)


def run_fingerprint(_arguments: argparse.Namespace) -> int:
    """Print the fleet key's fingerprint."""
    keys = _keys()
    if not keys.fleet_key:
        raise CredentialError(
            f"there is no fleet key in {keys.folder}: run this on a publisher's machine. If the "
            "fleet has no publisher yet, run hetertrain publisher create NAME"
        )
    sys.stdout.write(f"{keys.fleet_key}\n")
    return 0


def run_list(_arguments: argparse.Namespace) -> int:
    """List the publishers."""
    sys.stdout.write("".join(f"{name}\n" for name in _keys().names))
    return 0
