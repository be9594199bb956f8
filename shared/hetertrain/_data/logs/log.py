"""A decoded log: its signals with their raw samples, and how they are named."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Literal

import numpy as np
from numpy.typing import NDArray

from hetertrain._data.csv_file.content import EXPANDED_BYTES_FREE, EXPANSION_MAX
from hetertrain._data.logs.tabular.table_options import NO_OPTIONS, TableOptions
from hetertrain_core.base.errors import LogError, SignalError
from hetertrain_core.protocol.signals.names import choose, spellings, unknown_signal
from hetertrain_core.protocol.signals.timing import HOLD_SECONDS

BYTES_MAX = 2 << 30
"""Of one file, and of its content after decompression."""
SAMPLES_MAX = 50_000_000
"""Of the selected signals of one file."""
NO_TIME_ZONE = "Its date has no time zone, and is read as UTC."
NEEDS_DBC = (
    "it holds raw CAN frames: give the DBC file that describes them. A SignalTask finds that file "
    "in the data directory, or beside its code if PACKAGE_FILES lists it"
)
_PADDING = bytes(64)

Samples = NDArray[np.float64]
Rows = NDArray[np.float32]


@dataclass(frozen=True, slots=True, eq=False)
class Signal:
    """One signal of a ``Log``, with its raw samples in the order of the file.

    A signal that was not selected in ``read_log`` has no samples.
    """

    name: str
    """The signal's name, without its bus, message or topic."""
    unit: str = ""
    """The signal's unit, or an empty text if the file states none."""
    times: Samples = field(default_factory=lambda: np.empty(0))
    """The time of each sample in seconds, since 1970 if the file has a date. The array is float64
    of shape (samples,). Times may jump back."""
    values: Samples = field(default_factory=lambda: np.empty(0))
    """The value of each sample, as float64 of shape (samples,). NaN means that the signal is
    unknown from that time on."""
    origin: tuple[str, ...] = ()
    """The signal's bus and message, or its topic, outermost first. The origin distinguishes signals
    of the same name."""
    choices: Mapping[int, str] = field(default_factory=dict)
    """The signal's value table, which maps numbers to texts."""
    rows: NDArray[np.int64] | range | None = None
    """Each sample's position in the file, if known. It places the samples of a rare signal before
    or after a backward jump of the clock."""
    hold_seconds: float = HOLD_SECONDS
    """How many seconds a sample stays valid by default. The time is longer if a DBC file gives the
    signal a slow cycle."""
    alias: str = ""
    """Another name that selects the signal: a table's heading with or without its brackets."""

    @property
    def places(self) -> NDArray[np.int64] | None:
        """Each sample's position in the file as an array, or None if ``rows`` is unknown."""
        rows = self.rows
        return np.arange(rows.start, rows.stop) if isinstance(rows, range) else rows

    @property
    def full_name(self) -> str:
        """The signal's name with its whole origin, such as ``CAN1.EEC1.EngineSpeed``."""
        return ".".join((*self.origin, self.name))


@dataclass(frozen=True, slots=True)
class SignalSelection:
    """What a format is asked to decode."""

    names: frozenset[str] | None = None
    """None: all signals. Empty: only list them."""
    dbc: tuple[Path, ...] = ()
    table: TableOptions = NO_OPTIONS
    wants_images: bool = False
    """Whether to read only a table's columns of images, and raise ``SignalError`` without any."""

    def wants(self, name: str, origin: tuple[str, ...] = ()) -> bool:
        """Tell whether a signal's samples are needed."""
        return self.names is None or not self.names.isdisjoint(spellings(name, origin))


@dataclass(frozen=True, slots=True)
class Log:
    """The numeric signals of one file, which ``read_log`` returns.

    ``log["Speed"]`` returns one ``Signal``, and raises ``SignalError`` if the name is unknown or
    ambiguous.
    """

    signals: list[Signal]
    """All signals of the file, including those that were not selected and so have no samples."""
    skipped_rows: int = 0
    """The number of incomplete or damaged rows, frames or messages."""
    skipped_cells: int = 0
    """The number of values of the selected signals that are not numbers, or are marked as
    invalid."""
    assumptions: tuple[str, ...] = ()
    """What the reader assumed or repaired, as sentences for people."""
    clock_start: float = 0.0
    """The date of time 0 in seconds since 1970, if only the file's header has one; else 0."""
    warnings: tuple[str, ...] = ()
    """The ``assumptions`` that can harm training. ``read_trips`` reports them."""
    sources: Mapping[str, Log] = field(default_factory=dict)
    """A separate ``Log`` for each vehicle or trip, by its label, if a table has several."""
    first_midnight: float = 0.0
    """The first date of a table that has dates and times of day in two columns; else 0. Its split
    keys count from there, so they are the same whether or not the dates can be read."""
    left_out: Mapping[str, str] = field(default_factory=dict)
    """The reason why each of a table's other columns gives no signal, by the column's name."""
    drive: str = ""
    """In an entry of ``sources``, a label that the parts of one vehicle share, such as its wheels.
    Their trips of the same time have one key in the split."""
    kind: Literal["table", "recording", "other"] = "other"
    """Whether the file is a CSV or Parquet table, a vehicle's own recording, or another log."""
    is_qualified: bool = False
    """Whether ``read_trips`` has made words of the file's name a part of its signals' origins."""

    def matches(self, name: str) -> list[Signal]:
        """Return all signals of the log that match a name.

        Args:
            name: a signal's name, optionally with parts of its origin, as in ``EEC1.EngineSpeed``.
        """
        return [
            s for s in self.signals if name.endswith(s.name) and name in spellings(s.name, s.origin)
        ] or [s for s in self.signals if s.alias and name in spellings(s.alias, s.origin)]

    def find(self, name: str) -> Signal | None:
        """Return the signal that matches a name, or None if the log has no such signal.

        Args:
            name: a signal's name, optionally with parts of its origin, as in ``EEC1.EngineSpeed``.

        Raises:
            SignalError: the name matches several signals.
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
        ).data_free()

    def __getitem__(self, name: str) -> Signal:
        if (found := self.find(name)) is None:
            if name in self.left_out:
                text = f"there is no signal {name!r}"
                raise SignalError(f"{text}: {self.left_out[name]}").data_free(text)
            names = (n for each in self.sources.values() or [self] for n in each.names())
            if self.is_qualified:
                names = (each.full_name for each in self.signals)
            raise SignalError(unknown_signal(name, names)).data_free(f"there is no signal {name!r}")
        return found

    def names(self) -> list[str]:
        """Return the signals' names in order. Signals that share a name get their ``full_name``."""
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
