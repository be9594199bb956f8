"""``hetertrain broker check``, which every installation has."""

import argparse
import json
import sys
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

from hetertrain._cli.broker_check import broker_load
from hetertrain._cli.command import Command
from hetertrain._cli.table import build_table, print_json, stdout_console
from hetertrain_core.base.config import Settings
from hetertrain_core.base.errors import SettingsError, TransportError
from hetertrain_core.base.text import printable

if TYPE_CHECKING:
    from hetertrain._cli.broker_check.broker_properties import PropertyResult
    from hetertrain_core.link.service import ConnectionSettings

TIMEOUT_SECONDS, TIMEOUT_SECONDS_MAX = 60.0, 3600


def _add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--node",
        metavar="NAME",
        help="whose topics to use: a node, or aggregator; unset: the name in the credential",
    )
    parser.add_argument(
        "--cell", help="the gateway's name, at a broker that admits only its cell's topics"
    )
    parser.add_argument(
        "--timeout-seconds",
        type=float,
        metavar="SECONDS",
        help="time limit for all tests; each response may take a sixth of it (default: 60; with "
        "--vehicles, 300 plus four times --burst-seconds)",
    )
    parser.add_argument("--json", action="store_true", help="print JSON")
    broker_load.add_arguments(parser)


def _settings() -> type[Settings]:
    from hetertrain_core.link.service import CommonSettings

    return CommonSettings


def _user(settings: ConnectionSettings) -> str:
    """Return the name by which the broker knows us."""
    if settings.tls_certificate_file is None:
        return settings.broker_username or "check"
    from cryptography.x509 import NameOID

    from hetertrain_core.identity.security import read_certificate

    subject = read_certificate(Path(settings.tls_certificate_file)).subject
    names = [str(name.value) for name in subject.get_attributes_for_oid(NameOID.COMMON_NAME)]
    return settings.broker_username or next(iter(names), "check")


def _run(arguments: argparse.Namespace) -> int:
    from rich.console import Console

    from hetertrain._cli.broker_check.broker_properties import missing
    from hetertrain._cli.broker_check.property_check import BrokerCheck
    from hetertrain_core.protocol.topics import check_name

    settings, seconds = arguments.settings, arguments.timeout_seconds
    load = broker_load.requested(arguments)
    if seconds is None:
        seconds = TIMEOUT_SECONDS if load is None else load.timeout_seconds
    if not 0 < seconds <= TIMEOUT_SECONDS_MAX:
        raise SettingsError(
            f"--timeout-seconds must be above 0 and at most {TIMEOUT_SECONDS_MAX}, not {seconds:g}"
        )
    user = check_name("--node", _user(settings) if arguments.node is None else arguments.node)
    cell = None if arguments.cell is None else check_name("--cell", arguments.cell)
    if load is not None and arguments.dry_run:
        text = json.dumps(load.report(user), indent=2) if arguments.json else load.text(user)
        sys.stdout.write(f"{text}\n")
        return 0
    endpoint = settings.endpoint(user)
    check = BrokerCheck(endpoint, user, cell, seconds)
    with Console(stderr=True).status("") as status:
        results = check.run(lambda name: status.update(f"Testing {name}"))
    if load is not None:
        load = replace(load, packet_bytes_max=check.packet_bytes_max)
        sys.stderr.write(f"{load.text(user)}\n")
        with Console(stderr=True).status("") as status:
            results |= check.run_load(
                results, load.burst_tests, lambda n: status.update(f"Testing {n}")
            )
    broker = f"{endpoint.host}:{endpoint.port}"
    notes = [] if load is None else broker_load.notes(results)
    if arguments.json:
        _print_json(broker, results, {} if load is None else load.report(user) | {"notes": notes})
    else:
        _print_table(broker, results)
        sys.stdout.writelines(f"{note}\n" for note in notes)
    return TransportError.exit_code if missing(results) else 0


def _print_json(broker: str, results: dict[str, PropertyResult], more: dict[str, object]) -> None:
    from hetertrain._cli.broker_check.broker_properties import ALL_PROPERTIES, missing

    rows = [
        {
            "name": name,
            "is_needed": ALL_PROPERTIES[name].is_needed,
            "outcome": result.outcome,
            "found": result.found,
            "if_lacking": ALL_PROPERTIES[name].if_lacking,
        }
        for name, result in results.items()
    ]
    report = {"broker": broker, "missing": missing(results), "properties": rows} | more
    print_json(report)


def _print_table(broker: str, results: dict[str, PropertyResult]) -> None:
    from hetertrain._cli.broker_check.broker_properties import (
        ALL_PROPERTIES,
        PropertyOutcome,
        missing,
    )

    rows = []
    for name, result in results.items():
        known, is_present = ALL_PROPERTIES[name], result.outcome is PropertyOutcome.PRESENT
        colour = "green" if is_present else "red" if known.is_needed else "yellow"
        needed, advice = "yes" if known.is_needed else "no", "" if is_present else known.if_lacking
        rows.append((name, needed, (result.outcome, colour), printable(result.found), advice))
    heads, title = ("property", "required", "outcome", "found", "if missing"), f"broker {broker}"
    stdout_console().print(build_table(heads, rows, title=title, unwrapped=("property", "outcome")))
    absent = ", ".join(missing(results))
    summary = (
        f"Required, but missing or untested: {absent}"
        if absent
        else "The broker meets all requirements"
    )
    sys.stdout.write(f"{summary}.\n")


BROKER_CHECK = Command(
    name="broker check",
    help="test a broker for the required features, and for a fleet's rates",
    run=_run,
    add_arguments=_add_arguments,
    settings=_settings,
    shown_settings=("broker_*", "tls_*"),
)
