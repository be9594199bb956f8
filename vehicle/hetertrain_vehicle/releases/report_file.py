"""Reads what the vehicle's program reports (``hetertrain.release``), and never waits for it."""

import fcntl
import json
import math
import os
import re
import zlib
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path

from hetertrain._inference.released import REPORTS_BYTES_MAX
from hetertrain_core.base.errors import HetertrainError
from hetertrain_core.base.logging import Logger
from hetertrain_core.evaluation.names import is_placeholder
from hetertrain_core.learning.metrics import check_metrics
from hetertrain_core.releases.canary.disagreement import DisagreementReport
from hetertrain_core.releases.canary.shadow import PairReport
from hetertrain_core.releases.release import DISAGREEMENT
from hetertrain_vehicle.releases.progress import AnyReport, ReleaseProgress
from hetertrain_vehicle.releases.unused_reports import EXPECTED, Unused, UnusedCause, UnusedCount

LINE_BYTES_MAX = 1 << 16
LOG_SECONDS = 600.0
"""Each cause of unused reports is logged this often at most."""
_MALFORMED = (ValueError, TypeError, RecursionError, HetertrainError)
_PRINTED = re.compile(rb":\s*[-+]?(?:nan|inf)\b", re.IGNORECASE)
"""What ``printf`` makes of numbers that are not finite."""


class ReportFile:
    """The reports of one job."""

    def __init__(self, path: Path, progress: ReleaseProgress, log: Logger) -> None:
        self._path = path
        self._log = log
        self.read = progress.reports_read
        """Length and CRC-32 of what was taken already, so that no report counts twice."""
        self._failure = ""
        self._logged = {cause: (each.num, math.inf) for cause, each in progress.unused.items()}
        """By cause: the count at its last log line, and the powered time since."""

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
            reports = list(_parse(content, os.fstat(file.fileno()).st_size >= REPORTS_BYTES_MAX))
            if take(reports) and is_locked and not file.read(1):
                file.truncate(0)
                self.read = 0, 0

    def log_unused(self, unused: Mapping[str, UnusedCount], seconds: float) -> None:
        """Log the counts that have grown, if that is due ``seconds`` after the last call."""
        for cause, each in unused.items():
            num, waited = self._logged.get(cause, (0, math.inf))
            self._logged[cause] = num, waited + seconds
            if each.num > num and waited + seconds >= LOG_SECONDS:
                self._logged[cause] = each.num, 0.0
                log = self._log.info if cause in EXPECTED else self._log.warning
                job, count = self._path.parent.name, each.num - num
                log("reports_skipped", job=job, cause=cause, count=count, last=each.detail)


def _parse(content: bytes, is_full: bool) -> Iterator[AnyReport]:
    lines = content.splitlines()
    if is_full and (num := lines.count(b"")):
        yield Unused(UnusedCause.FILE_FULL, "the agent had not read the file for too long", num)
    for line in filter(None, lines):
        if len(line) > LINE_BYTES_MAX:
            yield Unused(UnusedCause.TOO_LONG, f"a line may have {LINE_BYTES_MAX:,} bytes")
            continue
        try:
            yield _report(line)
        except json.JSONDecodeError as error:
            yield Unused(
                UnusedCause.MALFORMED, f"it is not JSON: {error.msg} at column {error.colno}"
            )
        except KeyError as error:
            yield Unused(UnusedCause.MALFORMED, f"it lacks {error}")
        except _MALFORMED as error:
            yield Unused(UnusedCause.MALFORMED, str(error))


def _report(line: bytes) -> AnyReport:
    try:
        found = json.loads(line)
    except json.JSONDecodeError:
        found = json.loads(_PRINTED.sub(b":NaN", line))
    if not isinstance(found, dict):
        raise TypeError("it is not a JSON object")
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


def _metrics(found: object) -> dict[str, float]:
    if not isinstance(found, dict):
        raise TypeError('metrics are numbers by name, as {"mae": 1.5}')
    "".join(found).encode()  # Half a surrogate pair could not be sent.
    # Most JSON libraries write null for NaN and infinity.
    return check_metrics({n: math.nan if value is None else value for n, value in found.items()})
