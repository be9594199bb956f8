"""What the doctor tries in a process of its own, inside the sandbox or outside.

``run_probe`` starts this module as that process.
"""

import faulthandler
import re
import signal
import subprocess
import sys
import tempfile
from contextlib import suppress
from dataclasses import dataclass, replace
from enum import IntEnum
from pathlib import Path

from hetertrain._sandbox.sandbox import REFUSED_EXIT_CODE, Sandbox, python_command
from hetertrain_core.base.errors import HetertrainError

NOTICE_SECONDS = 30.0
"""After this time the user is told what the doctor waits for."""
END_SECONDS = 20.0
WITHOUT_CUDA = "is built without CUDA"
_FRAME = re.compile(r'File "([^<"][^"]*)", line (\d+) in ')


class ProbeOutcome(IntEnum):
    """How a probe ended; its exit code."""

    WORKS = 0
    FAILED = 1
    NOT_INSTALLED = 69
    LATE = 75
    NO_SANDBOX = REFUSED_EXIT_CODE


@dataclass(frozen=True, slots=True)
class ProbeResult:
    """A probe's outcome, and its cause unless it works."""

    outcome: ProbeOutcome
    cause: str = ""


def run_probe(name: str, subject: str, sandbox: Sandbox | None, seconds: float) -> ProbeResult:
    """Try the ``gpu`` that ``subject`` names, or only the ``sandbox``."""
    with tempfile.TemporaryDirectory(prefix="hetertrain-doctor-") as folder:
        if sandbox is not None:  # A running trainer keeps its scratch folder to itself.
            sandbox = replace(sandbox, scratch=Path(folder, "scratch"))
        log = Path(folder, "log")  # A pipe would stay open while the task's children live.
        command = python_command(sandbox, "hetertrain_vehicle.commands.probes", name, subject)
        with log.open("wb") as file:
            process = subprocess.Popen(  # noqa: S603  # our own program
                command, stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL, stderr=file
            )
        if not _has_ended(process, min(seconds, NOTICE_SECONDS)) and seconds > NOTICE_SECONDS:
            sys.stderr.write(f"still checking the {name}, for up to {seconds:g} s …\n")
            _has_ended(process, seconds - NOTICE_SECONDS)
        if process.returncode is None:
            return _end_late(process, log, seconds)
        code, said = process.returncode, log.read_text(encoding="utf-8", errors="replace")
    if code == ProbeOutcome.WORKS:
        return ProbeResult(ProbeOutcome.WORKS)
    if code < 0:
        hint = ", perhaps because memory ran out" if code == -signal.SIGKILL else ""
        return ProbeResult(ProbeOutcome.FAILED, f"its process was killed by signal {-code}{hint}")
    cause = said.strip().rpartition("\n")[2][:500] or f"ended with code {code}"
    return ProbeResult(
        ProbeOutcome(code) if code in list(ProbeOutcome) else ProbeOutcome.FAILED, cause
    )


def _has_ended(process: subprocess.Popen[bytes], seconds: float) -> bool:
    with suppress(subprocess.TimeoutExpired):
        process.wait(seconds)
    return process.returncode is not None


def _end_late(process: subprocess.Popen[bytes], log: Path, seconds: float) -> ProbeResult:
    """End a probe; say where it stood, and how much of the time it computed."""
    from hetertrain_vehicle.trainer.process.trainer_process import (
        group_seconds,  # No probe needs its imports.
    )

    used = group_seconds(process.pid)
    process.terminate()
    if not _has_ended(process, END_SECONDS / 2):
        process.kill()
        _has_ended(process, END_SECONDS / 2)
    frame = _FRAME.search(log.read_text(encoding="utf-8", errors="replace"))
    place = f", in {frame[1]}, line {frame[2]}" if frame else ""
    cause = f"still loading after {seconds:g} s ({used:.0f} s of processor time){place}"
    return ProbeResult(ProbeOutcome.LATE, cause)


def _train_on(device: str) -> None:
    """Take a step that needs the driver, cuDNN and cuBLAS."""
    import torch

    if device.startswith("cuda") and not (torch.version.cuda or torch.version.hip):
        raise ModuleNotFoundError(f"torch {torch.__version__} {WITHOUT_CUDA}")
    model = torch.nn.Sequential(torch.nn.Conv1d(1, 2, 3), torch.nn.Linear(6, 1)).to(device)
    loss = model(torch.ones(2, 1, 8, device=device)).sum()
    loss.backward()
    if not loss.isfinite().item():
        raise ArithmeticError("a training step gave a loss that is not finite")


def main(name: str, subject: str) -> ProbeOutcome:
    """Be a probe; the last line on standard error says why it failed."""
    faulthandler.register(signal.SIGTERM, all_threads=False, chain=True)
    try:
        if name == "gpu":
            _train_on(subject)
    except Exception as error:  # a driver may raise anything
        kind = "" if isinstance(error, HetertrainError) else f"{type(error).__name__}: "
        sys.stderr.write(f"\n{kind}{' '.join(str(error).split())}\n")
        is_missing = isinstance(error.__cause__ or error, ModuleNotFoundError)
        return ProbeOutcome.NOT_INSTALLED if is_missing else ProbeOutcome.FAILED
    return ProbeOutcome.WORKS


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
