"""``hetertrain broker renew``, which both the cloud's and the gateway's part offer."""

import argparse
import shlex
import signal
import sys
import threading
from functools import partial
from pathlib import Path

from hetertrain._cli.command import Command
from hetertrain_core.base.errors import SettingsError

EVERY_SECONDS_MAX = 86_400


def _add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--url", required=True, help="the control plane, https://HOST:PORT")
    parser.add_argument(
        "--directory", type=Path, required=True, help="the folder that `broker files` wrote"
    )
    parser.add_argument(
        "--credential-directory",
        type=Path,
        help="copy key and certificates from this folder of `broker files`, which may be "
        "read-only; --directory may then be empty",
    )
    parser.add_argument(
        "--gateway",
        action="append",
        default=[],
        metavar="NAME",
        help="the gateway whose cell the broker serves; may be repeated; unset: the cloud's broker",
    )
    parser.add_argument(
        "--every-seconds",
        type=float,
        help="renew at this interval until stopped, and apply changes of rights immediately; "
        "unset: once",
    )
    reload = parser.add_mutually_exclusive_group()
    reload.add_argument(
        "--reload-command",
        type=shlex.split,
        metavar="COMMAND",
        help="command that reloads the broker; unset: SIGHUP to the Mosquitto whose "
        "configuration is in the folder",
    )
    reload.add_argument(
        "--no-reload",
        action="store_true",
        help="do not reload the broker, because it watches its files",
    )


def _run(arguments: argparse.Namespace) -> int:
    from hetertrain_core.identity.broker_renewal import BrokerRenewer, reload_broker

    seconds = arguments.every_seconds
    if seconds is not None and not 1 <= seconds <= EVERY_SECONDS_MAX:
        raise SettingsError(f"--every-seconds must be 1 to {EVERY_SECONDS_MAX}, not {seconds:g}")
    if arguments.reload_command == []:
        raise SettingsError("--reload-command is empty: name a command, or give --no-reload")
    renewer = BrokerRenewer(
        arguments.directory,
        arguments.url,
        partial(
            reload_broker,
            arguments.directory,
            arguments.reload_command,
            watches=arguments.no_reload,
        ),
        gateways=arguments.gateway,
        credential=arguments.credential_directory,
    )
    if seconds is None:
        renewer.renew()
        return 0
    for number in (signal.SIGTERM, signal.SIGINT):
        # At once, in the middle of a long poll too; each file is replaced whole or not at all.
        signal.signal(number, lambda *_: sys.exit(0))
    renewer.keep(seconds, threading.Event())
    return 0


BROKER_RENEW = Command(
    name="broker renew",
    help="keep a Mosquitto's certificate and access rights current",
    run=_run,
    add_arguments=_add_arguments,
)
