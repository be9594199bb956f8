"""What the owner of a vehicle lets training use up: bytes a month by type of link, processor time a
day, room on the disk.

The ledger counts, and keeps the count over restarts. Time comes from the vehicle's own clock, in
its own time zone.
"""

import math
import os
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import date, datetime
from pathlib import Path
from typing import Annotated

from pydantic import BeforeValidator

from hetertrain_core.base.errors import StoreError
from hetertrain_core.base.logging import Logger
from hetertrain_core.base.reasons import Code, Coded
from hetertrain_core.storage.counts import CLOCK_SET, DAY, MONTH, CountsFile, turn_to
from hetertrain_core.storage.database import used_bytes
from hetertrain_core.storage.records import RecordFile
from hetertrain_core.storage.store import Store
from hetertrain_vehicle.rules.allowance import RESERVE_SHARE, Allowance, Transfers

FILE = "ledger.json"
ANY = "any"
LINK_TYPES = ("ethernet", "wifi", "cellular", "other", "none", ANY)
DISK_SECONDS = 10.0
WIRE_FACTOR = 1.02
"""What a file costs on the link, with its frames and requests."""
UNSAVED_SHARE = 0.002
"""This share of a budget is saved at once, so that short trips that end in a power cut count."""
_NEVER_COUNTED = ("data", "recordings", "evaluation")
_OF_THE_DATA = (
    *("scratch", "releases", "starts"),
    *("personal.npz", "personal.tmp", "position.json", "position.tmp"),
    *("schedule.json", "schedule.tmp", "declared.msgpack", "declared.tmp"),
)
"""Folders and files whose sizes depend on the data: the task's, the trainer's, and the releases
that verdicts have kept."""


@dataclass(frozen=True, slots=True)
class BudgetLimits:
    """What may be used; what is not named is free."""

    megabytes_per_month: Mapping[str, float] = field(default_factory=dict)
    """By type of link (10**6 bytes, both directions); ``any`` counts all together."""
    processor_seconds_per_day: float | None = None
    disk_mib: float | None = None
    reserve_share: float = RESERVE_SHARE
    """Of each monthly budget: training leaves it to releases and rollbacks."""
    counts_scratch: bool = True
    """Whether ``disk_mib`` covers scratch, and all else whose size depends on the data."""


@dataclass(frozen=True, slots=True)
class _Counts:
    """What a node has used. The last month and the last day are the present ones."""

    months: dict[str, dict[str, int]]
    """Each month's bytes by type of link."""
    days: dict[str, float]
    """Each day's processor seconds."""


def _by_period(plain: object) -> object:
    """Convert the first release's counts, which were only those of the present month and day."""
    match plain:
        case {"month": str(month), "bytes": num_bytes, "day": str(day), "processor_seconds": used}:
            return {"months": {month: num_bytes}, "days": {day: used}}
    return plain


_RECORD = RecordFile[Annotated[_Counts, BeforeValidator(_by_period)]](FILE, _Counts({}, {}))


class BudgetLedger:
    """Counts what one node uses; one thread owns it."""

    def __init__(self, directory: Path, limits: BudgetLimits, log: Logger) -> None:
        """Go on from the count in ``directory``; one that cannot be read starts at 0."""
        self._directory = directory
        self._limits = limits
        self._file = CountsFile(_RECORD, directory, log)
        self._counts = self._file.load()
        self._months, self._days = self._counts.months, self._counts.days
        self._disk_mib = 0.0
        self._disk_at = -math.inf
        self._allowances = {
            kind: Allowance(limit, limits.reserve_share, _links(kind))
            for kind, limit in limits.megabytes_per_month.items()
        }
        self._unsaved_share = 0.0

    def count_bytes(self, network: str, num_bytes: int, wall: datetime) -> None:
        """Count bytes that crossed a link of this type."""
        if num_bytes:
            self._turn(wall)
            month = self._month_bytes
            month[network] = month.get(network, 0) + num_bytes
            self._unsaved_share += num_bytes / self._smallest_bytes(network)

    def _smallest_bytes(self, network: str) -> float:
        """Return the smallest budget under which a link of this type is used."""
        limits = self._limits.megabytes_per_month.items()
        covering = (limit for kind, limit in limits if limit > 0 and _covers(kind, network))
        return 1e6 * min(covering, default=math.inf)

    def count_processor(self, seconds: float, wall: datetime) -> None:
        """Count processor time of training."""
        if seconds:
            self._turn(wall)
            self._days[next(reversed(self._days))] += seconds

    def _turn(self, wall: datetime) -> None:
        """Go over to the month and day that the clock shows."""
        turn_to(wall, MONTH, self._months, {})
        turn_to(wall, DAY, self._days, 0.0)

    @property
    def _month_bytes(self) -> dict[str, int]:
        return next(reversed(self._months.values()), {})

    @property
    def _day_seconds(self) -> float:
        return next(reversed(self._days.values()), 0.0)

    def send_refusal(self, network: str, wall: datetime) -> str:
        """Say why nothing may cross a link of this type; empty: it may."""
        self._turn(wall)
        for kind, limit in self._limits.megabytes_per_month.items():
            if _covers(kind, network) and self._used(kind) >= limit * 1e6:
                text = f"this month's {limit:g} MB over {_links(kind)} are used up"
                return Coded.of(Code.BUDGET, text)
        return ""

    def allowance_refusal(self, network: str, wall: datetime, transfers: Transfers) -> str:
        """Say why training pauses on a link of this type to spare a monthly budget; empty: it
        does not.
        """
        self._turn(wall)
        reasons = [
            self._allowances[kind].refusal(self._used(kind), self._today(), transfers)
            for kind, limit in self._limits.megabytes_per_month.items()
            # An update made without a link may leave by any. A budget that is used up has closed
            # its link, so training costs it nothing.
            if (_covers(kind, network) or network.lower() == "none")
            and self._used(kind) < limit * 1e6
        ]
        text = next(filter(None, reasons), "")
        return text and Coded.of(Code.MONTHLY_BUDGET, text)

    def exceeded_by(self, num_bytes: int, network: str) -> str:
        """Name a monthly budget whose reserve a download would touch; empty: there is none."""
        for kind, limit in self._limits.megabytes_per_month.items():
            room = limit * 1e6 * (1 - self._limits.reserve_share) - self._used(kind)
            if _covers(kind, network) and num_bytes * WIRE_FACTOR > max(room, 0):
                return f"this month's {limit:g} MB over {_links(kind)}"
        return ""

    def _today(self) -> date | None:
        """Return the last day that a set clock showed; None: there is none."""
        try:
            day = date.fromisoformat(next(reversed(self._days)))
        except ValueError:
            return None
        return day if day >= CLOCK_SET.date() else None

    @property
    def processor_seconds_left(self) -> float:
        """The CPU time that today's budget still allows; infinite without a budget."""
        limit = self._limits.processor_seconds_per_day
        return math.inf if limit is None else limit - self._day_seconds

    def train_refusal(self, now: float, wall: datetime) -> str:
        """Say why there may be no training; empty: there may."""
        self._turn(wall)
        limit = self._limits.processor_seconds_per_day
        if limit is not None and self._day_seconds >= limit:
            return Coded.of(Code.BUDGET, f"today's {limit:g} s of processor time are used up")
        room = self._limits.disk_mib
        if room is not None:
            self._measure_disk(now)
            if self._disk_mib > room:
                text = f"{self._disk_mib:.0f} MiB of state are over the {room:g} that it may take"
                return Coded.of(Code.BUDGET, text, f"at most {room:g} MiB of state")
        return ""

    def room_bytes(self, now: float) -> float:
        """Return how much more the state may take."""
        if self._limits.disk_mib is None:
            return math.inf
        self._measure_disk(now)
        return (self._limits.disk_mib - self._disk_mib) * (1 << 20)

    def _measure_disk(self, now: float) -> None:
        if now >= self._disk_at + DISK_SECONDS:
            self._disk_at = now
            skipped = _NEVER_COUNTED + (() if self._limits.counts_scratch else _OF_THE_DATA)
            self._disk_mib = _state_bytes(self._directory, skipped) / (1 << 20)

    @property
    def month_bytes(self) -> int:
        """How many bytes crossed all links this month."""
        return self._used(ANY)

    def _used(self, kind: str) -> int:
        month = self._month_bytes
        return sum(count for name, count in month.items() if _covers(kind, name))

    def shown(self) -> str:
        """Say in a line what is used of what may be."""
        lines = [
            f"{self._used(kind) / 1e6:.1f} of {limit:g} MB over {kind} this month"
            for kind, limit in sorted(self._limits.megabytes_per_month.items())
        ]
        if self._limits.processor_seconds_per_day is not None:
            limit = self._limits.processor_seconds_per_day
            lines.append(f"{self._day_seconds:.0f} of {limit:g} s of processor time today")
        if self._limits.disk_mib is not None:
            lines.append(f"{self._disk_mib:.0f} of {self._limits.disk_mib:g} MiB of disk")
        return "; ".join(lines)

    def save(self, now: float, store: Store | None = None) -> None:
        """Keep the count, as ``CountsFile.save`` does."""
        is_urgent = self._unsaved_share >= UNSAVED_SHARE
        if is_urgent:
            self._unsaved_share = 0.0
        self._file.save(self._counts, now, store, is_urgent=is_urgent)


def _covers(kind: str, network: str) -> bool:
    return kind.lower() in (network.lower(), ANY)


def _links(kind: str) -> str:
    return "all links" if kind.lower() == ANY else kind


def _state_bytes(directory: Path, skipped: tuple[str, ...]) -> int:
    """Count the bytes of a node's state, without ``skipped`` entries. Of a database what it
    holds counts, and not what its file and log keep free for the next update: else one large update
    would stop training for good.
    """
    total = 0
    for root, folders, files in os.walk(directory):
        if Path(root) == directory:
            folders[:] = [name for name in folders if name not in skipped]
        for name in files:
            if name not in skipped and not name.endswith((".db-wal", ".db-shm")):
                total += _held_bytes(Path(root) / name)
    return total


def _held_bytes(path: Path) -> int:
    if path.suffix == ".db":
        with suppress(StoreError):
            return used_bytes(path)
    try:
        return path.stat().st_size
    except FileNotFoundError:
        return 0  # It went while we looked.
