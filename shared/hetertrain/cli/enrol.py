"""``vehicle enroll`` and ``edge enroll``."""

from __future__ import annotations

import argparse
import sys
from pathlib import Path

from hetertrain import config
from hetertrain.cli.command import Command


def enrol_command(role: str) -> Command:
    """Return the command by which a node of a role joins a fleet."""

    def add(parser: argparse.ArgumentParser) -> None:
        parser.add_argument("--url", required=True, help="the control plane, https://HOST:PORT")
        claim = parser.add_mutually_exclusive_group(required=True)
        claim.add_argument("--claim", help="the claim; it is of no use once it is used up")
        claim.add_argument("--claim-file", type=Path, help="read the claim there")
        parser.add_argument("--node", required=True, help="this node's name")
        parser.add_argument("--job", help="the job to work on; needed where there are several")
        parser.add_argument(
            "--directory", type=Path, required=True, help="where key and settings are kept"
        )
        parser.add_argument(
            "--wait-seconds", type=float, default=600.0, help="how long to wait for approval (600)"
        )

    return Command(
        name=f"{role} enroll", help=f"join a fleet as {role}", run=run_enrol, add_arguments=add
    )


def run_enrol(arguments: argparse.Namespace) -> int:
    """Join a fleet."""
    from hetertrain.identity.enrolment import enrol

    claim = arguments.claim
    if arguments.claim_file is not None:
        claim = config.read_text(arguments.claim_file, "the claim")
    enrolled = enrol(
        url=arguments.url,
        claim=claim.removeprefix("\ufeff").strip(),
        node=arguments.node,
        directory=arguments.directory,
        job=arguments.job,
        wait_seconds=arguments.wait_seconds,
        on_waiting=_say_waiting,
    )
    jobs = ", ".join(enrolled.jobs) or "none yet"
    sys.stderr.write(f"enrolled as {enrolled.node}; jobs: {jobs}\n")
    if enrolled.data_directory is not None:
        sys.stderr.write(f"create or link this vehicle's data folder: {enrolled.data_directory}\n")
    role = arguments.command.partition(" ")[0]
    sys.stdout.write(f"hetertrain {role} --config {enrolled.settings}\n")
    return 0


def _say_waiting() -> None:
    sys.stderr.write("waits to be approved …\n")
