"""``vehicle enroll`` and ``gateway enroll``."""

import argparse
import os
import shlex
import sys
from pathlib import Path

from hetertrain._cli.command import Command, api_name
from hetertrain_core.base import config
from hetertrain_core.base.errors import SettingsError, StoreError

TOKEN_BYTES_MAX = 1024


def enrol_command(part: str) -> Command:
    """Return the command by which a vehicle or a gateway joins a fleet."""

    def add(parser: argparse.ArgumentParser) -> None:
        parser.add_argument("--url", required=True, help="the control plane, https://HOST:PORT")
        claim = parser.add_mutually_exclusive_group(required=True)
        claim.add_argument(
            "--token",
            dest="claim",
            metavar="TOKEN",
            help="the enrolment token, which is invalid after its last use",
        )
        claim.add_argument(
            "--token-file",
            dest="claim_file",
            metavar="FILE",
            type=Path,
            help="read the enrolment token from this file, or with - from standard input",
        )
        parser.add_argument("--node", required=True, help="this node's name")
        default = "by default, the cloud assigns jobs"
        if part != "vehicle":
            default = "required if there are several"
        parser.add_argument("--job", help=f"the job to work on; {default}")
        parser.add_argument(
            "--directory", type=Path, required=True, help="directory for the key and settings"
        )
        parser.add_argument(
            "--wait-seconds", type=float, default=600.0, help="how long to wait for approval (600)"
        )
        if part == "vehicle":
            parser.add_argument(
                "--data", type=Path, metavar="DIR", help="link the data directory to this folder"
            )
            parser.add_argument(
                "--tpm",
                action="store_true",
                help="create the key in this machine's TPM 2.0, in place of a key file",
            )
            _add_fleet_key_arguments(parser)
        parser.add_argument("--start", action="store_true", help="then run until stopped")

    return Command(
        name=f"{part} enroll", help=f"join a fleet as a {part}", run=run_enrol, add_arguments=add
    )


def _add_fleet_key_arguments(parser: argparse.ArgumentParser) -> None:
    choice = parser.add_mutually_exclusive_group()
    choice.add_argument(
        "--fleet-key",
        metavar="FINGERPRINT",
        help="trust this fleet key, from `publisher fingerprint`; required unless the token or the "
        "vehicle's settings name one",
    )
    choice.add_argument(
        "--no-fleet-key",
        action="store_true",
        help="enrol a vehicle that takes no uploaded code and no releases",
    )
    parser.add_argument(
        "--replace-fleet-key",
        action="store_true",
        help="trust the given fleet key, even if the vehicle already trusts another",
    )


def run_enrol(arguments: argparse.Namespace) -> int:
    """Join a fleet."""
    from hetertrain_core.identity.enrolment import enrol
    from hetertrain_core.identity.fleet_key import FleetKeyChoice

    data = getattr(arguments, "data", None)
    if data is not None and not data.is_dir():  # Before the claim is used up.
        raise SettingsError(f"--data {data} is not a folder")
    part = arguments.command.partition(" ")[0]
    enrolled = enrol(
        url=arguments.url,
        claim=_token(arguments).removeprefix("\ufeff").strip(),
        node=arguments.node,
        directory=arguments.directory,
        job=arguments.job,
        wait_seconds=arguments.wait_seconds,
        on_waiting=_say_waiting,
        in_tpm=getattr(arguments, "tpm", False),
        role=api_name(part),
        fleet_key=FleetKeyChoice(
            fingerprint=getattr(arguments, "fleet_key", None),
            is_declined=getattr(arguments, "no_fleet_key", False),
            replaces=getattr(arguments, "replace_fleet_key", False),
        ),
    )
    jobs = ", ".join(enrolled.jobs) or "none yet"
    sys.stderr.write(f"enrolled as {enrolled.node}; jobs: {jobs}\n")
    if enrolled.data_directory is not None:
        _connect_data(enrolled.data_directory, data, enrolled.earlier_data_directory)
    lacks_job = part == "gateway" and enrolled.job is None
    if lacks_job:
        sys.stderr.write("a gateway serves one job: run this command again with --job JOB\n")
    elif enrolled.job not in (None, *enrolled.jobs):
        sys.stderr.write(
            f"the job {enrolled.job} does not exist yet, or does not accept this node's labels: "
            "until that changes, the node logs access_denied and waits\n"
        )
    start = f"hetertrain {part} --config {shlex.quote(str(enrolled.settings))}"
    sys.stdout.write(f"{start}{' --job JOB' * lacks_job}\n")
    if arguments.start:
        sys.stdout.flush()
        flags = ["--log-level", arguments.log_level, *["--log-json"] * arguments.log_json]
        command = ["-P", "-m", "hetertrain", part, "--config", str(enrolled.settings), *flags]
        # A new program has neither the claim in its arguments nor the HTTP library in memory.
        os.execv(sys.executable, [sys.executable, *command])  # noqa: S606  # our own program
    return 0


def _token(arguments: argparse.Namespace) -> str:
    if arguments.claim_file is None:
        return str(arguments.claim)
    # After `runuser` or `sudo -u`, /dev/stdin cannot be opened: the pipe is another user's.
    if arguments.claim_file == Path("-"):
        return sys.stdin.buffer.readline(TOKEN_BYTES_MAX).decode(errors="replace")
    return config.read_text(arguments.claim_file, "the enrolment token")


def _connect_data(place: Path, given: Path | None, earlier: Path | None) -> None:
    """Link the data directory to the ``given`` folder, or to that of the vehicle's earlier name."""
    if given is not None:
        _link(place, given.resolve())
    elif earlier is not None and os.path.lexists(earlier) and not os.path.lexists(place):
        _link(place, earlier.resolve())
        sys.stderr.write(f"tasks keep reading {earlier.resolve()}, through the link {place}\n")
    elif not place.exists():
        sys.stderr.write(
            f"if tasks read local files, create or link this data directory: {place}\n"
        )


def _link(place: Path, folder: Path) -> None:
    if os.path.realpath(place) == str(folder):
        return
    try:
        place.parent.mkdir(parents=True, exist_ok=True)
        place.symlink_to(folder, target_is_directory=True)
    except FileExistsError:
        raise SettingsError(f"{place} exists: move it away, or leave out --data") from None
    except OSError as error:
        raise StoreError(f"cannot link {place} to {folder}: {error}") from error


def _say_waiting() -> None:
    sys.stderr.write("Waiting for approval …\n")
