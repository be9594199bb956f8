"""Reads what the vehicle's program reports (``hetertrain.release``), and never waits for it."""

from __future__ import annotations

import fcntl
import json
import math
import re
import zlib
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from hetertrain.core.results.metrics import check_metrics
from hetertrain.core.results.names import is_placeholder
from hetertrain.errors import HetertrainError
from hetertrain.logging import Logger
from hetertrain.ota.disagreement import DisagreementReport
from hetertrain.ota.progress import AnyReport
from hetertrain.ota.release import DISAGREEMENT
from hetertrain.ota.released import REPORTS_BYTES_MAX
from hetertrain.ota.shadow import PairReport

_MALFORMED = (ValueError, TypeError, KeyError, AttributeError, RecursionError, HetertrainError)
_PRINTED = re.compile(rb":\s*[-+]?(?:nan|inf)\b", re.IGNORECASE)
"""What ``printf`` makes of numbers that are not finite."""


class ReportFile:
    """The reports of one job."""

    def __init__(self, path: Path, read: tuple[int, int], log: Logger) -> None:
        self._path = path
        self._log = log
        self.read = read
        """Length and CRC-32 of what was taken already, so that no report counts twice."""
        self._failure = ""

    def drain(self, take: Callable[[list[AnyReport]], bool]) -> None:
        """Give new reports to ``take``, and empty the file if that returns True. So a report that
        decides a trial outlasts a power cut until the verdict is saved.
        """
        try:
            if self._path.stat().st_size:
                self._drain(take)
            else:
                self.read = 0, 0
        except FileNotFoundError:
            self.read = 0, 0
        except OSError as error:
            if str(error) != self._failure:
                self._log.error("reports_not_read", error=str(error))
            self._failure = str(error)

    def _drain(self, take: Callable[[list[AnyReport]], bool]) -> None:
        with self._path.open("r+b") as file:
            try:
                fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
                is_locked = True
            except BlockingIOError:
                is_locked = False
            num_bytes, crc = self.read
            if zlib.crc32(file.read(num_bytes)) != crc:
                num_bytes = crc = file.seek(0)
            content = file.read(REPORTS_BYTES_MAX) + file.readline(REPORTS_BYTES_MAX)
            if not is_locked:  # The program may be in the middle of a line.
                content = content[: content.rfind(b"\n") + 1]
            self.read = num_bytes + len(content), zlib.crc32(content, crc)
            if take(list(self._parse(content))) and is_locked and not file.read(1):
                file.truncate(0)
                self.read = 0, 0

    def _parse(self, content: bytes) -> Iterator[AnyReport]:
        errors = []
        for line in content.splitlines():
            try:
                yield _report(line)
            except _MALFORMED as error:
                errors.append(type(error).__name__)
        if errors:
            self._log.warning("reports_skipped", count=len(errors), first=errors[0])


def _report(line: bytes) -> AnyReport:
    try:
        found = json.loads(line)
    except json.JSONDecodeError:
        found = json.loads(_PRINTED.sub(b":NaN", line))
    if DISAGREEMENT in found and not found.keys() & {"metrics", "candidate"}:
        value = _metrics({DISAGREEMENT: found[DISAGREEMENT]})[DISAGREEMENT]
        shadow, failed = (str(found.get(name) or "") for name in ("shadow", "failed"))
        return DisagreementReport(shadow, str(found["release"]), value, failed)
    if "shadow" not in found:
        named = _metrics(found["metrics"]).items()
        return str(found["release"]), {n: v for n, v in named if not is_placeholder(n, v)}
    candidate, active = _metrics(found["candidate"]), _metrics(found["active"])
    pairs = {
        name: (value, active[name])
        for name, value in candidate.items()
        if not (is_placeholder(name, value) or is_placeholder(name, active[name]))
    }
    return PairReport(str(found["shadow"]), str(found["release"]), pairs)


def _metrics(found: dict[str, Any]) -> dict[str, float]:
    "".join(found).encode()  # Half a surrogate pair could not be sent.
    # Most JSON libraries write null for NaN and infinity.
    return check_metrics({n: math.nan if value is None else value for n, value in found.items()})
