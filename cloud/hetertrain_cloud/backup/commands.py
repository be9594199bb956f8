"""``hetertrain backup``, ``restore`` and ``cloud replace-key-holder``; cheap to import."""

import argparse
import sys
import time
from contextlib import nullcontext, suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING

from hetertrain_core.base.acceptance import accept_option
from hetertrain_core.base.errors import SettingsError

if TYPE_CHECKING:
    from hetertrain_cloud.backup.archive import BackupSummary, Progress

STREAM = "-"
PROGRESS_SECONDS = 2.0
HAS_WARNINGS = 1
"""The exit code of a backup that is complete, but of state that was damaged."""


def add_backup_arguments(parser: argparse.ArgumentParser) -> None:
    """Declare the backup's flags."""
    parser.add_argument("file", metavar="FILE", help="the archive to create; -: standard output")
    parser.add_argument("--json", action="store_true", help="print one JSON object, no progress")


def add_restore_arguments(parser: argparse.ArgumentParser) -> None:
    """Declare the restore's flags."""
    parser.add_argument("file", metavar="FILE", help="the archive; -: standard input")
    parser.add_argument("--json", action="store_true", help="print one JSON object, no progress")
    parser.add_argument("--check", action="store_true", help="verify the archive, write nothing")
    parser.add_argument(
        "--old-state",
        metavar="PLACE",
        help="the state that is replaced, which says what was revoked after the backup: its "
        "directory, or its database's address; default: the state directory's name with .old",
    )
    for flag, noun, done in (
        ("--revoke", "node", "revoked"),
        ("--rollback", "release", "rolled back"),
        ("--deactivate", "user", "deactivated"),
    ):
        text = f"a {noun} that was {done} after the backup; may be repeated"
        parser.add_argument(flag, action="append", default=[], metavar=noun.upper(), help=text)
    parser.add_argument("--accept", **accept_option(["old_state_missing"]))


def add_replace_arguments(parser: argparse.ArgumentParser) -> None:
    """Declare the flags for replacing the key holder."""
    parser.add_argument(
        "--new-fingerprint",
        action="store_true",
        help="do not keep the identity from a restored backup; owners must pin the new one",
    )


def run_backup(arguments: argparse.Namespace) -> int:
    """Back up the cloud."""
    import resource  # Windows lacks it, and must be able to import this module.

    from hetertrain_cloud.backup.create import back_up

    is_stream = arguments.file == STREAM
    if is_stream and sys.stdout.isatty():
        raise SettingsError("standard output is a terminal: redirect it, and give Docker -T")
    # All files of a folder are open at once.
    _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    with suppress(ValueError, OSError):
        resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))
    target = sys.stdout.buffer if is_stream else Path(arguments.file)
    summary = back_up(arguments.settings, target, datetime.now(UTC), _progress(arguments))
    note = "It holds private keys: store it as a secret."
    if (passphrase := arguments.settings.authority_passphrase_file) is not None:
        note += f" A restore also needs {passphrase}."
    if summary.key_holder:
        note += (
            "\nIt has the identity of the cloud's own key holder, but never its ledger: private "
            f"jobs continue only with {arguments.settings.state_directory / 'key-holder'} itself."
        )
    (sys.stderr if is_stream else sys.stdout).write(_report(arguments, "wrote", summary, note))
    return HAS_WARNINGS if summary.warnings else 0


def run_restore(arguments: argparse.Namespace) -> int:
    """Restore a backup, or only verify it."""
    from hetertrain_cloud.backup.archive import ArchiveReader
    from hetertrain_cloud.backup.old_state import Revocations
    from hetertrain_cloud.backup.restore import restore, verify
    from hetertrain_core.storage.database import store_errors

    revoked = Revocations(
        old_state=arguments.old_state,
        nodes=tuple(arguments.revoke),
        releases=tuple(arguments.rollback),
        users=tuple(arguments.deactivate),
        accepts_missing=bool(arguments.accept),
    )
    if arguments.check and revoked != Revocations():
        raise SettingsError("--check changes nothing, so it cannot revoke: leave one of them out")
    is_stream = arguments.file == STREAM
    if is_stream and sys.stdin.isatty():
        raise SettingsError("standard input is a terminal: redirect it, and give Docker -T")
    if not is_stream and not Path(arguments.file).exists():
        raise SettingsError(f"there is no file {arguments.file}")
    name = "standard input" if is_stream else arguments.file
    with (
        store_errors(f"read {name}"),
        nullcontext(sys.stdin.buffer) if is_stream else Path(name).open("rb") as stream,
    ):
        archive = ArchiveReader(stream, name, _progress(arguments))
        if arguments.check:
            report = _report(arguments, "verified", verify(archive), "All checksums match.")
        else:
            summary = restore(arguments.settings, archive, datetime.now(UTC), revoked)
            note = "Start the cloud, and check hetertrain alerts."
            if problem := arguments.settings.key_holders.problem():
                note = f"Before you start: {problem}.\n{note}"
            report = _report(arguments, "restored", summary, note)
    sys.stdout.write(report)
    return 0


def run_replace(arguments: argparse.Namespace) -> int:
    """Give up the cloud's own key holder; the cloud may be running."""
    from hetertrain_cloud.backup.key_holder import replace
    from hetertrain_cloud.backup.resume import check_complete

    check_complete(arguments.settings)
    before, after = replace(arguments.settings, keeps_identity=not arguments.new_fingerprint)
    pins = (
        "Existing pins remain valid."
        if after == before
        else f"Owners who pinned {before} must pin it."
    )
    sys.stdout.write(
        f"the cloud's own key holder is {after}\n{pins} Private jobs and queries of the lost "
        "ledger cannot continue: stop them, and use the versions that they have.\n"
    )
    return 0


def _progress(arguments: argparse.Namespace) -> Progress:
    due_at = 0.0

    def show(name: str, num_bytes: int) -> None:
        nonlocal due_at
        if not arguments.json and time.monotonic() >= due_at:
            due_at = time.monotonic() + PROGRESS_SECONDS
            sys.stderr.write(f"{num_bytes / 1e6:10,.1f} MB  {name}\n")

    return show


def _report(arguments: argparse.Namespace, verb: str, summary: BackupSummary, note: str) -> str:
    from hetertrain_core.base.text import many

    if arguments.json:
        return summary.model_dump_json(indent=2) + "\n"
    warnings = "".join(f"warning: {warning}\n" for warning in summary.warnings)
    return (
        f"{warnings}{verb} the backup of {summary.created_at:%F %T %Z}: {summary.database}, "
        f"{many(len(summary.jobs), 'job', 'jobs')}, {summary.files:,} files, "
        f"{summary.bytes / 1e6:,.1f} MB\n{note}\n"
    )
