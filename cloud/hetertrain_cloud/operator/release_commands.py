"""The commands that send models to work in vehicles."""

from __future__ import annotations

import argparse
from typing import Any

from hetertrain.cli import KeyValues
from hetertrain_cloud.operator.calls import argument, call, command, listing
from hetertrain_cloud.operator.field_command import FIELD_COMMAND, release_row, vehicle_row
from hetertrain_cloud.operator.publishing import create_release, sign_release
from hetertrain_cloud.operator.summaries import show_release

NAME = argument("name", help="the release's name, as driving-3")
PUBLISHER = argument(
    "--publisher", help="the signing publisher; required if this machine has several"
)


def _create_release(client: Any, a: argparse.Namespace) -> None:
    show_release(a, create_release(client, a))


def _sign_release(client: Any, a: argparse.Namespace) -> None:
    show_release(a, sign_release(client, a))


def _release(client: Any, a: argparse.Namespace) -> None:
    show_release(a, client.get(f"/releases/{a.name}"))


def _share(text: str) -> float:
    """Read 5%, or 0.05."""
    return float(text.removesuffix("%")) / 100 if text.endswith("%") else float(text)


RELEASE_COMMANDS = (
    command(
        "release create",
        "roll a version's model out to vehicles in stages",
        _create_release,
        argument("job", help="the job's name"),
        argument("--version", default="best", help="the version's number, or best (best)"),
        argument(
            "--to",
            dest="labels",
            action=KeyValues,
            default={},
            metavar="label:KEY=VALUE",
            help="only to vehicles with this label",
        ),
        argument(
            "--eligible-only",
            action="store_true",
            help="only to vehicles with the job's eligible_labels",
        ),
        argument(
            "--share",
            type=_share,
            default=1.0,
            help="share of these vehicles in the first stage, such as 5%% (100%%)",
        ),
        argument(
            "--watch",
            default="",
            metavar="RULE",
            help="each vehicle rolls it back unless this rule holds, such as 'error <= 1.05 * "
            "current for 2h'; without one, nothing rolls it back",
        ),
        argument(
            "--reports",
            type=int,
            default=20,
            help="minimum number of reports for a vehicle's verdict (20)",
        ),
        argument(
            "--vehicles", type=int, default=1, help="minimum number of vehicles in a stage (1)"
        ),
        argument(
            "--worst",
            metavar="RULE",
            help="a rule that the version must meet in its worst group of nodes, such as 'r2 >= "
            "0.8 by region'",
        ),
        argument(
            "--without-metrics",
            action="store_true",
            help="release it even though the file lacks the personal tensors with which nodes "
            "evaluated it",
        ),
        argument(
            "--wait-seconds",
            type=float,
            metavar="S",
            help="first wait at most this long for the job to end, for example through its "
            "stop_when",
        ),
        PUBLISHER,
    ),
    listing(
        "release list",
        "list releases, newest first",
        "/releases",
        "name version state shares stage vehicles good worse in_field? reason",
        argument("--job", help="filter by job"),
        readable=release_row,
    ),
    command("release show", "show a release and its history", _release, NAME),
    listing(
        "release vehicles",
        "show a release's state on each vehicle",
        "/releases/{name}/vehicles",
        "name state is_good recent? reports metrics why",
        NAME,
        readable=vehicle_row,
    ),
    FIELD_COMMAND,
    command("release sign", "sign an unsigned release", _sign_release, NAME, PUBLISHER),
    call(
        "release approve",
        "approve a release",
        "POST /releases/{name}/approve",
        NAME,
        prints=show_release,
    ),
    call(
        "release take-back",
        "roll vehicles back to the previous release, or to no model if there is none",
        "POST /releases/{name}/take-back",
        NAME,
        argument("reason", help="the reason, for the audit trail"),
        prints=show_release,
    ),
)
