"""``hetertrain vehicle doctor`` and ``gateway doctor``: say which layer between a node and its
fleet does not work, and what to do.

All checks run at the same time, each until its own deadline, so the whole ends whatever hangs.
The checks are those of ``checks_node`` and ``checks_link``; a part adds its own.
"""

import argparse
import queue
import threading
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from enum import StrEnum
from typing import Any

from hetertrain._cli import Command
from hetertrain._cli.table import build_table, print_json, stdout_console
from hetertrain_core.base import config
from hetertrain_core.base.errors import HetertrainError

EXIT_CODES = {
    "settings": 20,
    "task": 21,
    "disk": 22,
    "clock": 23,
    "certificate": 24,
    "dns": 25,
    "tcp": 26,
    "tls": 27,
    "websocket": 28,
    "mqtt": 29,
    "acl": 30,
    "control": 31,
    "sandbox": 32,
    "gpu": 33,
    "statistics": 34,
    "reports": 35,
}
"""By layer: the first that failed gives the command's exit code. Part of the interface."""
SECONDS_MAX = 27.0
"""For a check that loads no code. With the command's start, that is half a minute."""
BUSY = "an overloaded machine at either end can cause this too, so try again when both are idle"
"""Part of the advice wherever an answer did not come in time."""


class CheckStatus(StrEnum):
    """What came out of a check."""

    OK = "ok"
    WARNING = "warning"
    FAILED = "failed"
    SKIPPED = "skipped"


@dataclass(frozen=True, slots=True)
class DoctorFinding:
    """What was found in one layer."""

    status: CheckStatus
    found: str
    advice: str = ""
    """What to do, where it failed."""


def ok(found: str) -> DoctorFinding:
    """Return that a layer is well."""
    return DoctorFinding(CheckStatus.OK, found)


def failed(found: str, advice: str) -> DoctorFinding:
    """Return that a layer is not well, and what to do."""
    return DoctorFinding(CheckStatus.FAILED, found, advice)


def warning(found: str, advice: str) -> DoctorFinding:
    """Return that a layer works but is at risk, and what to do. It changes no exit code."""
    return DoctorFinding(CheckStatus.WARNING, found, advice)


def skipped(reason: str) -> DoctorFinding:
    """Return that a layer is not used here."""
    return DoctorFinding(CheckStatus.SKIPPED, reason)


@dataclass(frozen=True, slots=True)
class DoctorCheck:
    """A look at one layer, or at several that one attempt passes in their order."""

    layers: tuple[str, ...]
    """Each after the link that it is of where there are several: ``south tls``."""
    run: Callable[[], Sequence[DoctorFinding]]
    """Returns what it found, layer by layer, up to the first that failed."""
    seconds: float
    """How long it may take."""
    silence: str
    """What to do where it takes longer."""


def examine(checks: Sequence[DoctorCheck]) -> dict[str, DoctorFinding]:
    """Run all checks, and return what was found in each layer, in the order of the list."""
    began = time.monotonic()
    answers = [_start(check) for check in checks]
    findings: dict[str, DoctorFinding] = {}
    for check, answer in zip(checks, answers, strict=True):
        try:
            found = answer.get(timeout=max(0.0, began + check.seconds - time.monotonic()))
        except queue.Empty:
            found = [failed(f"no answer in {check.seconds:g} s", check.silence)]
        findings |= zip(check.layers, found, strict=False)
        blockers = [name for name, each in findings.items() if each.status is CheckStatus.FAILED]
        for layer in check.layers[len(found) :]:
            findings[layer] = skipped(f"requires {blockers[-1]}")
    return findings


def _start(check: DoctorCheck) -> queue.SimpleQueue[Sequence[DoctorFinding]]:
    """Run a check in a thread of its own; return where its findings arrive."""
    answer: queue.SimpleQueue[Sequence[DoctorFinding]] = queue.SimpleQueue()

    def run() -> None:
        try:
            answer.put(check.run())
        except Exception as error:  # a check that breaks is a finding, and the others go on
            advice = "see the message; otherwise report a bug"
            answer.put([failed(f"{type(error).__name__}: {error}", advice)])

    threading.Thread(target=run, daemon=True).start()
    return answer


def exit_code(findings: dict[str, DoctorFinding]) -> int:
    """Return 0, or the code of the first layer that failed."""
    for name, finding in findings.items():
        if finding.status is CheckStatus.FAILED:
            return EXIT_CODES[name.rpartition(" ")[2]]
    return 0


def doctor_command(
    role: str,
    settings: Callable[[], type[config.Settings]],
    checks: Callable[[Any], Sequence[DoctorCheck]],
    shown_settings: tuple[str, ...] = (),
) -> Command:
    """Return the command that examines a node of a role; ``checks`` makes them of its settings, and
    raises a ``HetertrainError`` where settings do not go together. Its help lists the node's place
    and broker, and the ``shown_settings``.
    """

    def add(parser: argparse.ArgumentParser) -> None:
        parser.add_argument("--json", action="store_true", help="print JSON")

    def run(arguments: argparse.Namespace) -> int:
        findings = _examine_part(arguments, settings(), checks)
        code = exit_code(findings)
        if arguments.json:
            rows = [
                {"layer": name, "status": f.status, "found": f.found, "advice": f.advice}
                for name, f in findings.items()
            ]
            print_json({"exit_code": code, "findings": rows})
        else:
            _print(role, findings)
        return code

    return Command(
        name=f"{role} doctor",
        help=f"diagnose why this {role} cannot join its fleet; safe while it runs",
        run=run,
        add_arguments=add,
        settings=settings,
        checks_settings=True,
        shown_settings=(
            *("node", "state_directory", "job", "broker_host", "broker_port", "control_url"),
            *shown_settings,
        ),
    )


def _examine_part(
    arguments: argparse.Namespace,
    settings_class: type[config.Settings],
    make_checks: Callable[[Any], Sequence[DoctorCheck]],
) -> dict[str, DoctorFinding]:
    try:
        flags = config.flags_of(arguments, settings_class)
        settings = config.load(settings_class, flags, arguments.config).settings
        checks = make_checks(settings)
    except HetertrainError as error:
        part = arguments.command.partition(" ")[0]
        advice = f"correct the setting; hetertrain config show {part} lists all settings"
        needs = skipped("requires settings")
        return dict.fromkeys(EXIT_CODES, needs) | {"settings": failed(str(error), advice)}
    return {"settings": ok("complete")} | examine(checks)


def _print(role: str, findings: dict[str, DoctorFinding]) -> None:
    colours = {CheckStatus.OK: "green", CheckStatus.FAILED: "red", CheckStatus.SKIPPED: "dim"}
    colours[CheckStatus.WARNING] = "yellow"
    rows = (
        (name, (each.status, colours[each.status]), each.found, each.advice)
        for name, each in findings.items()
    )
    heads = ("layer", "status", "found", "what to do")
    stdout_console().print(build_table(heads, rows, title=f"{role} doctor"))
