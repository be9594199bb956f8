"""A decoded log: its signals with their raw samples, and how they are named."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from hetertrain.csv_file.content import EXPANDED_BYTES_FREE, EXPANSION_MAX
from hetertrain.errors import LogError, SignalError
from hetertrain.logs.table_options import NO_OPTIONS, TableOptions
from hetertrain.signals.names import choose, spellings, unknown_signal
from hetertrain.signals.timing import HOLD_SECONDS

BYTES_MAX = 2 << 30
"""Of one file, and of its content after decompression."""
SAMPLES_MAX = 50_000_000
"""Of the selected signals of one file."""
NO_TIME_ZONE = "Its date has no time zone, and is read as UTC."
NEEDS_DBC = "it holds raw CAN frames: give the DBC file that describes them"
_PADDING = bytes(64)

Samples = NDArray[np.float64]


@dataclass(frozen=True, slots=True, eq=False)
class Signal:
    """A signal's samples, in the order of the file; none if it was not selected."""

    name: str
    unit: str = ""
    times: Samples = field(default_factory=lambda: np.empty(0))
    """Seconds, since 1970 if the file has a date. They may jump back."""
    values: Samples = field(default_factory=lambda: np.empty(0))
    """One for each time. NaN: the signal is unknown from then on."""
    origin: tuple[str, ...] = ()
    """What tells it from others of its name, outermost first: bus and message, or topic."""
    choices: Mapping[int, str] = field(default_factory=dict)
    """The texts of its value table."""
    rows: NDArray[np.int64] | range | None = None
    """Each sample's place in the file, if known. It tells a rare signal where time jumped back."""
    hold_seconds: float = HOLD_SECONDS
    """Its default hold time, which is longer if a DBC file gives it a slow cycle."""
    alias: str = ""
    """Another name that selects it: a table's heading with or without its brackets."""

    @property
    def places(self) -> NDArray[np.int64] | None:
        """``rows`` as an array."""
        rows = self.rows
        return np.arange(rows.start, rows.stop) if isinstance(rows, range) else rows

    @property
    def full_name(self) -> str:
        """Its name with its whole origin, such as ``CAN1.EEC1.EngineSpeed``."""
        return ".".join((*self.origin, self.name))


@dataclass(frozen=True, slots=True)
class Selection:
    """What a format is asked to decode."""

    names: frozenset[str] | None = None
    """None: all signals. Empty: only list them."""
    dbc: tuple[Path, ...] = ()
    table: TableOptions = NO_OPTIONS

    def wants(self, name: str, origin: tuple[str, ...] = ()) -> bool:
        """Tell whether a signal's samples are needed."""
        return self.names is None or not self.names.isdisjoint(spellings(name, origin))


@dataclass(frozen=True, slots=True)
class Log:
    """All numeric signals of one file; ``log["Speed"]`` finds one."""

    signals: list[Signal]
    skipped_rows: int = 0
    """Incomplete or damaged rows, frames or messages."""
    skipped_cells: int = 0
    """Values of the selected signals that are not numbers, or are marked as invalid."""
    assumptions: tuple[str, ...] = ()
    """What the reader assumed or repaired, as sentences for people."""
    clock_start: float = 0.0
    """The date of time 0 in seconds since 1970, if only the file's header has one; else 0."""
    warnings: tuple[str, ...] = ()
    """Those of the assumptions that can harm training, which ``read_trips`` reports."""
    sources: Mapping[str, Log] = field(default_factory=dict)
    """The signals of each vehicle or trip by its label, if a table has several."""
    first_midnight: float = 0.0
    """The first date of a table that has dates and times of day in two columns; else 0. Its split
    keys count from there, so they are the same whether or not the dates can be read."""

    def matches(self, name: str) -> list[Signal]:
        """Return all signals that a name fits."""
        return [
            s for s in self.signals if name.endswith(s.name) and name in spellings(s.name, s.origin)
        ] or [s for s in self.signals if s.alias and name in spellings(s.alias, s.origin)]

    def find(self, name: str) -> Signal | None:
        """Return the signal of this name, which may begin with parts of its origin.

        Raises:
            SignalError: the name fits several.
        """
        if len(found := self.matches(name)) < 2:
            return found[0] if found else None
        full_names = [each.full_name for each in found]
        try:
            return found[choose(name, full_names, lambda n: not np.isnan(found[n].values).all())]
        except SignalError:
            if not self.sources:
                raise
        # A source's label may be a VIN, and a task's errors reach the operator.
        count = sum(each.find(name) is not None for each in self.sources.values()) or len(found)
        raise SignalError(
            f"{count} vehicles, trips or other sources have a signal {name!r}: choose one from "
            "Log.sources, or use read_trips, which keeps them apart"
        )

    def __getitem__(self, name: str) -> Signal:
        if (found := self.find(name)) is None:
            names = (n for each in self.sources.values() or [self] for n in each.names())
            raise SignalError(unknown_signal(name, names))
        return found

    def names(self) -> list[str]:
        """Return the signals' names in order: the plain one, or the full one if that is shared."""
        counts: dict[str, int] = {}
        for each in self.signals:
            counts[each.name] = counts.get(each.name, 0) + 1
        return [each.name if counts[each.name] == 1 else each.full_name for each in self.signals]


def check_size(num_bytes: int = 0, num_samples: int = 0) -> None:
    """Refuse a file's content before it is held in memory.

    Raises:
        LogError: it is over ``BYTES_MAX`` or ``SAMPLES_MAX``.
    """
    if num_bytes > BYTES_MAX:
        raise LogError(f"it holds more than {BYTES_MAX >> 20:,} MiB: split it into several files")
    if num_samples > SAMPLES_MAX:
        raise LogError(f"it has more than {SAMPLES_MAX:,} samples: split it, or read fewer signals")


def check_expansion(stored_bytes: int, expanded_bytes: int) -> None:
    """Refuse a compression bomb early; call it with what was decompressed so far.

    Raises:
        LogError: the content is over ``BYTES_MAX`` or ``EXPANSION_MAX``.
    """
    check_size(expanded_bytes)
    if expanded_bytes > max(EXPANDED_BYTES_FREE, EXPANSION_MAX * stored_bytes):
        raise LogError(f"it expands to more than {EXPANSION_MAX} times its size: decompress it")


def without_padding(content: bytes) -> bytes:
    """Remove the NUL bytes that a power cut leaves at the end; a few are a record's own."""
    return content.rstrip(b"\0") if content.endswith(_PADDING) else content
