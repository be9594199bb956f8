"""Commands of the key holder."""

import argparse
import json
import sys
from typing import TYPE_CHECKING, Any

from hetertrain._cli.command import Command
from hetertrain._cli.table import build_table, stdout_console
from hetertrain_core.base.config import Settings
from hetertrain_core.base.errors import SettingsError
from hetertrain_core.base.text import epsilon_text, printable

if TYPE_CHECKING:
    from hetertrain_cloud.key_holder.settings import KeyHolderSettings

NEEDS = ("fastapi", "opendp", "uvicorn")
DIGEST_SHOWN = 8


def run_key_holder(arguments: argparse.Namespace) -> int:
    """Be a key holder until stopped."""
    from hetertrain_cloud.key_holder.service import serve

    serve(arguments.settings)
    return 0


def run_ledger(arguments: argparse.Namespace) -> int:
    """Verify and show the ledger; the service may be running."""
    ledger = _describe(arguments.settings)
    if arguments.json:
        sys.stdout.write(json.dumps(ledger, indent=2) + "\n")
        return 0
    keys, rows = ("subject", "state", "noise", "batches", "vehicles"), []
    for row in ledger["plans"]:
        spent = " of ".join(epsilon_text(float(row[key])) for key in ("epsilon_spent", "epsilon"))
        rows.append((row["plan"][:DIGEST_SHOWN], *(str(row[key]) for key in keys), spent))
    heads = ("plan", *keys, f"ε spent (δ={ledger['delta']:g})")
    table = build_table(heads, rows, overflow="ellipsis", box=None)
    sys.stdout.write(f"fingerprint {ledger['fingerprint']}\n")
    stdout_console().print(table if rows else "no plans yet")
    return 0


def run_end(arguments: argparse.Namespace) -> int:
    """End a plan without the cloud; the service may be running."""
    from hetertrain_cloud.key_holder.holder import KeyHolder

    digests = [row["plan"] for row in _describe(arguments.settings)["plans"]]
    found = [digest for digest in digests if digest.startswith(arguments.plan)]
    if len(found) != 1 or len(arguments.plan) < DIGEST_SHOWN:
        raise SettingsError(
            f"{printable(arguments.plan)} does not name one plan: give {DIGEST_SHOWN} or more "
            "digits from hetertrain key-holder ledger"
        )
    holder = KeyHolder(arguments.settings.ledger())
    holder.end(holder.plan(found[0]))
    sys.stderr.write(f"plan {found[0]} has ended, and its key is deleted\n")
    return 0


def _describe(settings: KeyHolderSettings) -> dict[str, Any]:
    from hetertrain_cloud.key_holder.holder import describe_ledger

    ledger = describe_ledger(settings.ledger(is_read_only=True), settings.privacy_delta)
    if ledger is None:
        raise SettingsError(f"there is no ledger in {settings.directory}: check state_directory")
    return ledger


def _add_json(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--json", action="store_true", help="print JSON")


def _add_plan(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("plan", help="the plan's digest, or its first digits")


def _settings() -> type[Settings]:
    from hetertrain_cloud.key_holder.settings import KeyHolderSettings

    return KeyHolderSettings


COMMANDS = (
    Command(
        name="key-holder",
        help="unmask sums of private reports and add their noise, until stopped",
        run=run_key_holder,
        settings=_settings,
    ),
    Command(
        name="key-holder ledger",
        help="show the key holder's plans, and the ε that each has spent",
        run=run_ledger,
        add_arguments=_add_json,
        settings=_settings,
        shown_settings=("state_directory", "witness_file", "privacy_delta"),
    ),
    Command(
        name="key-holder end",
        help="end a plan and delete its key",
        run=run_end,
        add_arguments=_add_plan,
        settings=_settings,
        shown_settings=("state_directory", "witness_file"),
    ),
)
