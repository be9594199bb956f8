"""The commands that send models to work in vehicles.

Signing and verifying are imported on use, because every command loads this module.
"""

import argparse
import sys
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

from hetertrain._cli import Command, KeyValues
from hetertrain_cloud.client import routes
from hetertrain_cloud.client.parsing import as_sent
from hetertrain_cloud.operator import rows
from hetertrain_cloud.operator.answers import reading_answers
from hetertrain_cloud.operator.calls import (
    Argument,
    Run,
    argument,
    call,
    command,
    listing,
    print_json,
)
from hetertrain_cloud.operator.releases.monitor_command import FIELD_COMMAND, degradation_note
from hetertrain_cloud.operator.summaries import show_release
from hetertrain_cloud.operator.transport import Client
from hetertrain_core.base.acceptance import RELEASE_REFUSALS, accept_option
from hetertrain_core.base.errors import ControlError
from hetertrain_core.base.text import printable

if TYPE_CHECKING:
    from hetertrain_cloud.schemas.releases import ReleaseShown

NAME = argument("name", help="the release's name, such as driving-3")
PUBLISHER = argument(
    "--publisher", help="the signing publisher; required if this machine has several"
)
ACCEPT = argument("--accept", **accept_option(RELEASE_REFUSALS))
SAMPLE = argument(
    "--sample",
    type=Path,
    action="append",
    default=[],
    metavar="DIR",
    help="a folder of one vehicle's data, on which to measure a file that the export has changed; "
    "can be repeated (the job's last --sample on this machine)",
)
NOTHING_TO_RELEASE_EXIT_CODE = 14
NOTHING_TO_RELEASE = frozenset(
    {
        "already_released",
        "code_changing",
        "comparison_pending",
        "evaluation_open",
        "not_better",
        "nothing_measured",
        "version_changed",
        "version_taken_back",
    }
)
"""The refusals of ``--if-better`` that need no operator, because a later attempt may succeed."""


@reading_answers()
def _create_release(client: Client, a: argparse.Namespace) -> int:
    from hetertrain_cloud.operator.releases.publishing import create_release

    if getattr(a, "if_better", None) is not None:
        return _release_if_better(client, a)
    show_release(a, create_release(client, a), has_warned=True)
    return 0


def _release_if_better(client: Client, a: argparse.Namespace) -> int:
    """Release the best version if it is better, say what came of it, and return the exit code."""
    from hetertrain_cloud.operator.releases.publishing import create_release

    try:
        release = create_release(client, a)
    except ControlError as error:
        detail = str(error).removeprefix(f"{error.problem}: ")
        if a.json:
            print_json({"outcome": error.problem, "detail": detail, "release": None})
        if error.problem not in NOTHING_TO_RELEASE:
            raise
        if not a.json:
            sys.stdout.write(f"Nothing was released: {printable(detail)}.\n")
        return NOTHING_TO_RELEASE_EXIT_CODE
    detail = release.origin.improvement
    if a.json:
        print_json({"outcome": "released", "detail": detail, "release": as_sent(release)})
    else:
        how = " as a shadow" * release.origin.is_shadow
        sys.stdout.write(f"Released{how}, because {printable(detail)}.\n")
        show_release(a, release, has_warned=True)
    return 0


@reading_answers()
def _sign_release(client: Client, a: argparse.Namespace) -> None:
    from hetertrain_cloud.operator.releases.publishing import sign_release

    show_release(a, sign_release(client, a), has_warned=True)


@reading_answers()
def _promote_release(client: Client, a: argparse.Namespace) -> None:
    from hetertrain_cloud.operator.releases.publishing import promote_release

    show_release(a, promote_release(client, a), has_warned=True)


@reading_answers()
def _retry_release(client: Client, a: argparse.Namespace) -> None:
    from hetertrain_cloud.operator.releases.publishing import retry_release

    show_release(a, retry_release(client, a))


@reading_answers()
def _release(client: Client, a: argparse.Namespace) -> None:
    show_release(a, client.send(routes.show_release(a.name)))


def _signing(name: str, text: str, run: Run, *arguments: Argument) -> Command:
    """Return a command that signs, and that with ``--from`` needs no cloud."""
    verb = name.removeprefix("release ")
    path = "/releases/NAME" if verb == "sign" else "/releases/NAME/proof"
    saved = argument(
        "--from",
        dest="saved",
        type=Path,
        metavar="FILE",
        help=f"contact no cloud: read its answer to GET {path} from this file, and print the body "
        "of the signed request",
    )
    online = command(name, text, run, *arguments, saved)

    def main(a: argparse.Namespace) -> int:
        if a.saved is None:
            return online.run(a)
        from hetertrain_cloud.operator.releases.saved_releases import SIGNERS

        with reading_answers():
            print_json(SIGNERS[verb](a))
        return 0

    return replace(online, run=main)


def _write_card(client: Client, a: argparse.Namespace) -> None:
    from hetertrain_cloud.operator.releases.card_command import write_card

    write_card(client, a)


def _note(release: ReleaseShown) -> str:
    """Return what ``release list`` says of a release below its table."""
    caveat = release.export_caveat and f"{release.name}: {release.export_caveat}."
    return " ".join(filter(None, (caveat, degradation_note(release))))


class _Audience(KeyValues):
    """Gathers the labels of ``--to``, and notes ``all`` as ``to_all``."""

    def __call__(
        self,
        parser: argparse.ArgumentParser,
        namespace: argparse.Namespace,
        value: object,
        option: str | None = None,
    ) -> None:
        if value == "all":
            namespace.to_all = True
        else:
            super().__call__(parser, namespace, value, option)


def _share(text: str) -> float:
    """Read 5%, or 0.05."""
    return float(text.removesuffix("%")) / 100 if text.endswith("%") else float(text)


def _margin(text: str) -> float:
    """Read the margin of ``--if-better``, as 3% or 0.03."""
    with suppress(ValueError):
        if 0 <= (share := _share(text)) < 1:
            return share
    raise argparse.ArgumentTypeError(f"give a share below 100%, such as 3% or 0.03, not {text!r}")


def _rule(text: str) -> str:
    """Check a rule, and return it as a manifest has it."""
    from hetertrain_core.releases.release import chosen_watch

    try:
        return chosen_watch(text)
    except ValueError as error:
        raise argparse.ArgumentTypeError(str(error)) from error


RELEASE_COMMANDS = (
    command(
        "release create",
        "roll a version's model out to vehicles in stages",
        _create_release,
        argument("job", help="the job's name"),
        argument("--version", default="best", help="the version's number, or best (best)"),
        argument(
            "--as",
            dest="model",
            metavar="NAME",
            help="the model's name in vehicles, whose releases this one succeeds (that of the "
            "job's last release, or the job's own)",
        ),
        argument(
            "--other-interface",
            action="store_true",
            help="succeed a release with other signals, units, rate, window, target, classes or "
            "tensors; a vehicle activates it once its application declares that interface",
        ),
        argument(
            "--shadow",
            action="store_true",
            help="only run it beside the active model in the first stage's vehicles, and compare "
            "the two until release promote",
        ),
        argument(
            "--if-better",
            type=_margin,
            metavar="SHARE",
            help="release the best version only if it beats the released model by this much on the "
            "same held-out data, such as 3%%; otherwise say why not, and exit with 14",
        ),
        argument(
            "--to",
            dest="labels",
            action=_Audience,
            default={},
            metavar="label:KEY=VALUE",
            help="only to vehicles with this label, and with the job's other eligible_labels; "
            "--to all ignores the job's labels",
        ),
        argument(
            "--eligible-only",
            action="store_true",
            help="refuse a --to that goes beyond the job's eligible_labels",
        ),
        argument(
            "--share",
            type=_share,
            help="share of these vehicles in the first stage, such as 5%% (that of the release in "
            "use, or else a small one in a large fleet)",
        ),
        argument(
            "--watch",
            metavar="RULE",
            help="roll it back unless this rule holds, such as 'error <= 1.05 * current for 2h'; "
            "none turns that off (the rule of the release in use, or else one on the metric that "
            "applications report)",
        ),
        argument(
            "--reports",
            type=int,
            help="minimum number of reports before a vehicle passes or fails it (20, unless an "
            "inherited or default rule has another number)",
        ),
        argument(
            "--vehicles",
            type=int,
            help="minimum number of vehicles in a stage (that of the release in use, or else 1)",
        ),
        argument(
            "--worst",
            metavar="RULE",
            help="a rule that the version must meet in its worst group of nodes, such as 'r2 >= "
            "0.8 by region' or 'mae <= 1.02 * current by region'",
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
        SAMPLE,
        ACCEPT,
        PUBLISHER,
    ),
    listing(
        "release list",
        "list releases, newest first",
        routes.list_releases,
        rows.release_row,
        argument("--job", help="filter by job"),
        note=_note,
    ),
    command("release show", "show a release and its history", _release, NAME),
    listing(
        "release vehicles",
        "show a release's state on each vehicle",
        routes.list_vehicles,
        rows.vehicle_row,
        NAME,
    ),
    FIELD_COMMAND,
    _signing(
        "release promote",
        "begin a shadow's rollout, without another download",
        _promote_release,
        NAME,
        argument(
            "--share",
            type=_share,
            help="share of the vehicles in the first stage, such as 5%% (that of the shadow, "
            "or the default of release create if the shadow ran everywhere)",
        ),
        ACCEPT,
        PUBLISHER,
    ),
    _signing(
        "release retry",
        "offer a release again to the vehicles that have rolled it back",
        _retry_release,
        NAME,
        PUBLISHER,
    ),
    command(
        "release card",
        "verify a release's provenance, and write it as JSON and Markdown",
        _write_card,
        NAME,
        argument("--directory", type=Path, default=Path(), help="where to write the files (here)"),
        argument(
            "--code", action="store_true", help="also download the task's code, as a ZIP archive"
        ),
    ),
    _signing(
        "release sign",
        "sign an unsigned release",
        _sign_release,
        NAME,
        argument("--job", help="refuse unless this job has trained it"),
        argument("--version", type=int, help="refuse unless it is of this version"),
        argument(
            "--watch", type=_rule, metavar="RULE", help="refuse unless it has this rule, or none"
        ),
        argument("--reports", type=int, help="refuse unless its rule needs this many reports"),
        argument(
            "--shadow",
            action=argparse.BooleanOptionalAction,
            help="refuse unless it is a shadow; --no-shadow: refuse if it is one",
        ),
        SAMPLE,
        ACCEPT,
        PUBLISHER,
    ),
    call(
        "release approve",
        "approve a release",
        routes.approve_release,
        NAME,
        prints=show_release,
    ),
    call(
        "release rollback",
        "roll vehicles back to the previous release, or to no model if there is none",
        routes.roll_back_release,
        NAME,
        argument("reason", help="the reason, for the audit trail"),
        prints=show_release,
    ),
)
