"""``hetertrain broker renew``, which both the cloud's and the gateway's part offer."""

from __future__ import annotations

import argparse
import shlex
import time
from functools import partial
from pathlib import Path

from hetertrain.cli.command import Command
from hetertrain.errors import HetertrainError, SettingsError

RETRY_SECONDS = 30.0
EVERY_SECONDS_MAX = 86_400


def _add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--url", required=True, help="the control plane, https://HOST:PORT")
    parser.add_argument(
        "--directory", type=Path, required=True, help="the folder that `broker files` wrote"
    )
    parser.add_argument("--every-seconds", type=float, help="repeat until stopped; unset: once")
    reload = parser.add_mutually_exclusive_group()
    reload.add_argument(
        "--reload-command",
        type=shlex.split,
        metavar="COMMAND",
        help="reloads the broker; unset: SIGHUP to the Mosquitto whose configuration is in the "
        "folder",
    )
    reload.add_argument("--no-reload", action="store_true", help="the broker watches its files")


def _run(arguments: argparse.Namespace) -> int:
    from hetertrain.identity.broker_renewal import BrokerRenewer
    from hetertrain.logging import get_logger
    from hetertrain.service import Mailbox

    seconds = arguments.every_seconds
    if seconds is not None and not 1 <= seconds <= EVERY_SECONDS_MAX:
        raise SettingsError(f"--every-seconds must be 1 to {EVERY_SECONDS_MAX}, not {seconds:g}")
    if arguments.reload_command == []:
        raise SettingsError("--reload-command is empty: name a command, or give --no-reload")
    renewer = BrokerRenewer(arguments.directory, arguments.url, partial(_reload, arguments))
    if seconds is None:
        renewer.renew()
        return 0
    stops: Mailbox[None] = Mailbox()
    stops.stop_on_signals()
    pause = 0.0
    while stops.take(time.monotonic() + pause) is None:
        try:
            renewer.renew()
            pause = seconds
        except SettingsError:
            raise
        except HetertrainError as error:
            get_logger().warning("broker_not_renewed", error=str(error))
            pause = min(seconds, RETRY_SECONDS)
    return 0


def _reload(arguments: argparse.Namespace) -> None:
    from hetertrain.identity.broker_renewal import run_reload, signal_mosquitto

    if arguments.reload_command:
        run_reload(arguments.reload_command)
    elif not arguments.no_reload:
        signal_mosquitto(arguments.directory)


BROKER_RENEW = Command(
    name="broker renew",
    help="renew a Mosquitto's certificate and a cell's revocations",
    run=_run,
    add_arguments=_add_arguments,
)
