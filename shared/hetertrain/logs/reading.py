"""``hetertrain.read_trips``: the logs and recordings of a node or a folder, as trips."""

from __future__ import annotations

import hashlib
import math
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal, NamedTuple

import numpy as np

from hetertrain.errors import LogError, NoDataError, SettingsError, SignalError, TableError
from hetertrain.logs.cache import Cache, Decoded
from hetertrain.logs.drives import Part, drive_keys
from hetertrain.logs.files import OTHER_FORMATS, Paths, dbc_paths, find_logs, read_log
from hetertrain.logs.log import Log, Rows, Signal
from hetertrain.logs.mcap_stamps import as_logged
from hetertrain.logs.precision import precision_warnings
from hetertrain.logs.resampling import VALUES_MAX, parts_of, resample
from hetertrain.logs.samples import LogSamples, Reach, TripSamples, encoded, reaches
from hetertrain.logs.table_options import TableOptions
from hetertrain.logs.trips import Trip, Trips
from hetertrain.signals.names import SIGNALS_MAX
from hetertrain.signals.timing import PAUSE_SECONDS, RATE_MAX, RATE_MIN
from hetertrain.signals.units import conversion, is_same_unit
from hetertrain.skipped import Skipped, report, without_repeats
from hetertrain.systems import MACOS, require_linux

if TYPE_CHECKING:
    from hetertrain.task import Node


def read_trips(
    source: Node | Path | str,
    signals: Iterable[str] | Mapping[str, str],
    *,
    rate: float,
    dbc: Paths = None,
    hold_seconds: float | Mapping[str, float] | None = None,
    offsets: Mapping[str, float] | None = None,
    time_column: str | None = None,
    time_unit: str | None = None,
    time_format: str | None = None,
    source_column: str | Iterable[str] | None = None,
    decimal: Literal[".", ","] | None = None,
    header_line: int | None = None,
    trailing_separator: bool = False,
) -> Trips:
    """Read vehicle logs and recordings, and resample their signals into evenly sampled trips.

    The formats are CSV, Parquet, MDF4, MCAP, candump, ASC, BLF and TRC. Decoded files are cached,
    and a damaged file is skipped.

    Args:
        source: a file, a folder, or a ``Node``, whose data directory and recordings are read.
        signals: the signals' names, or a mapping from each name to the unit to convert it to.
        rate: the sampling rate in rows per second. A row has each signal's latest sample, never a
            later one.
        dbc: one or more DBC files, for raw CAN frames.
        hold_seconds: how long a sample stays valid, for all signals or by name. A trip ends where a
            signal is silent for longer. The default is 2.5 s, or 2.5 cycle times of a message that
            a DBC file describes as slower than 1 Hz. An image's label is held for the next images
            only if the signal is given by name.
        offsets: constants to subtract, by signal name, after the unit conversion. They preserve the
            precision of a position or an odometer, since rows are float32.
        time_column: the name of a table's time column. By default the column is detected.
        time_unit: the unit of a time column that states none: s, ms, us, ns, min, h or days.
        time_format: the order in a table's dates (dmy, mdy or ymd), or a pattern of ``strptime``.
        source_column: one or more columns that tell a table's vehicles, trips or sensors apart. An
            empty text says that all rows have one source.
        decimal: a table's decimal mark, for a cell such as ``1,234``. By default it is detected.
        header_line: the line of a CSV file that names the columns, from 1. By default it is
            detected.
        trailing_separator: whether empty cells beyond a CSV header's are known to be no sign of
            shifted columns.

    Returns:
        At least one trip. Each trip's ``values`` are float32 of shape (rows, signals), with the
        columns in the order of ``signals``.

    Raises:
        NoDataError: there is no trip yet; a vehicle then tries again later.
        PlatformError: this system is neither Linux nor macOS.
        SignalError: no file has these signals, or their units differ between files.
        SettingsError: an argument is out of range, or a library or a DBC file is missing.

    Example:
        >>> from hetertrain import read_trips
        >>> trips = read_trips("logs", {"Speed": "m/s", "Pedal": "%"}, rate=10)
        >>> training, held_out = trips.split()
        >>> training.windows(length=20)[0].shape
        (20, 2)
    """
    require_linux("hetertrain.read_trips", MACOS)
    table = TableOptions.of(
        time_column, time_unit, time_format, source_column, decimal, header_line, trailing_separator
    )
    request = _Request.of(signals, rate, dbc_paths(dbc), hold_seconds, offsets or {}, table)
    left_out: list[Skipped] = []
    files = _files(source, left_out.append)
    if files and isinstance(source, Path | str):  # In a fleet, only some nodes may have tables.
        table.check_effect(files)
    identity, is_of_node = request.identity(), not isinstance(source, Path | str)
    cache = Cache(identity, list(files), is_of_node=is_of_node)
    parts: list[tuple[str, Part]] = []
    decoded = []
    skipped, units, wrong_signals = [], list(request.units), []
    for path, name in files.items():
        try:
            facts, rows = cache.get(path, request.decode)
        except OSError as error:
            facts, rows = _failure(f"it cannot be read ({error.strerror})")
        num_rows, num_cells, reason, *warnings = facts["skipped"]
        said = Skipped(str(path), num_rows, num_cells, reason, tuple(warnings))
        skipped.append(replace(said, is_ambiguous=facts.get("is_ambiguous", False)))
        if facts.get("lacks_signal"):
            wrong_signals.append(f"{path}: {skipped[-1].reason}")
        if facts["stretches"]:
            _merge_units(units, facts["units"], request.names, path)
            decoded.append((path, len(parts), facts["stretches"], rows))
        parts += [(name, Part(*each)) for each in facts.get("parts", ())]
    keys = drive_keys(parts)
    for each in (reports := [*left_out, *without_repeats(skipped)]):
        report(each)
    named = hold_seconds if isinstance(hold_seconds, Mapping) else ()
    held, paths = frozenset(map(request.names.index, named)), [each[0] for each in decoded]
    logs = LogSamples(paths, table, identity, request.samples, is_of_node, held)
    drives = [(key, part.clock_start) for key, (_, part) in zip(keys, parts, strict=True)]
    trips = [trip for each in decoded for trip in request.trips(drives, logs, *each)]
    if not trips:
        if wrong_signals and all(each.reason for each in skipped):
            # A file that has the signal in another unit explains more than one that lacks it.
            text = min(wrong_signals, key=lambda each: "there is no signal" in each)
            raise _signal_error(text, request.names)
        raise _no_trip_error(source, skipped, left_out)
    return Trips(tuple(trips), request.names, tuple(units), rate, tuple(filter(None, reports)))


class _Source(NamedTuple):
    """The requested signals of one vehicle or trip in a log, as they are stored and converted."""

    drive: str
    raw: list[Signal]
    signals: list[Signal]
    units: tuple[str, ...]
    holds: list[float]


@dataclass(frozen=True, slots=True)
class _Request:
    names: tuple[str, ...]
    units: tuple[str, ...]
    holds: tuple[float | None, ...]
    """None stands for the signal's default."""
    offsets: tuple[float, ...]
    rate: float
    dbc: tuple[Path, ...]
    table: TableOptions

    @classmethod
    def of(
        cls,
        signals: Iterable[str],
        rate: float,
        dbc: tuple[Path, ...],
        hold: float | Mapping[str, float] | None,
        offsets: Mapping[str, float],
        table: TableOptions,
    ) -> _Request:
        if isinstance(signals, set | frozenset):
            raise SettingsError("give the signals as a list: a set has no order")
        names = (signals,) if isinstance(signals, str) else tuple(signals)
        if not 0 < len(set(names)) == len(names) <= SIGNALS_MAX:
            raise SettingsError(f"name 1 to {SIGNALS_MAX:,} signals, each of them once").data_free()
        if not RATE_MIN <= rate <= RATE_MAX:
            raise SettingsError(
                f"rate is from 1/{PAUSE_SECONDS:g} to {RATE_MAX:,g} Hz, not {rate}"
            ).data_free()
        hold = {} if hold is None else hold
        by_name = hold if isinstance(hold, Mapping) else dict.fromkeys(names, hold)
        if not all(name in names and seconds >= 0 for name, seconds in by_name.items()):
            raise SettingsError(f"hold_seconds takes seconds for signals that are read, not {hold}")
        units = tuple(signals[name] if isinstance(signals, Mapping) else "" for name in names)
        holds = tuple(float(by_name[name]) if name in by_name else None for name in names)
        if not all(name in names and math.isfinite(each) for name, each in offsets.items()):
            raise SettingsError(f"offsets takes numbers for signals that are read, not {offsets}")
        shifts = tuple(float(offsets.get(name, 0)) for name in names)
        return cls(names, units, holds, shifts, float(rate), dbc, table)

    def identity(self) -> object:
        databases = [
            (each.stem, hashlib.sha256(each.read_bytes()).hexdigest()) for each in self.dbc
        ]
        return (
            self.names,
            self.units,
            self.holds,
            self.offsets,
            self.rate,
            databases,
            repr(self.table),
        )

    def decode(self, path: Path) -> Decoded:
        """Return a file's rows, or why it has none; raises ``OSError``, which may not last."""
        try:
            return self._resampled(self._read(path))
        except SignalError as error:
            return _failure(str(error), lacks_signal=True)
        except TableError as error:
            cause: BaseException | None = error
            while cause := cause and cause.__cause__:
                if isinstance(cause, OSError) and cause.errno:
                    raise cause from None
            reason = str(error).removeprefix(str(path)).lstrip(":, ")
            return _failure(reason, is_ambiguous=error.is_ambiguous)

    def samples(self, path: Path) -> Decoded:
        """Return a file's converted samples, for ``LogSamples``."""
        sources = self._sources(self._read(path), [])
        return encoded((each.signals, each.holds) for each in sources)

    def _read(self, path: Path) -> Log:
        return read_log(path, self.names, dbc=self.dbc, **self.table.arguments_for(path))

    def _resampled(self, log: Log) -> Decoded:
        stretches: list[tuple[int, float, int, Reach]] = []
        parts: list[Part] = []
        blocks, size, warnings = [], 0, list(log.warnings)
        units, places = self.units, dict[str, list[int]]()
        for number, source in enumerate(self._sources(log, warnings)):
            signals, units = source.signals, source.units
            own, rows = resample(signals, self.rate, source.holds)
            if (size := size + rows.size) > VALUES_MAX:
                raise LogError(f"its sources give more than {VALUES_MAX:,} values: lower the rate")
            siblings = places.setdefault(source.drive, [])
            own_parts = parts_of(source.raw, log.clock_start)
            indices = _add_parts(parts, _for_split(own_parts, source.raw, log), siblings)
            siblings += set(indices).difference(siblings)
            pairs = zip(own, reaches(number, own, own_parts, self.rate), strict=True)
            stretches += [(indices[s.part], s.start, s.num_rows, reach) for s, reach in pairs]
            blocks.append(rows)
            warnings += precision_warnings(
                zip(self.names, (s.values for s in signals), strict=True)
            )
        if day := log.first_midnight:
            parts = [
                p._replace(began=p.began - day, ended=p.ended - day, clock_start=day) for p in parts
            ]
        skipped = (log.skipped_rows, log.skipped_cells, "", *dict.fromkeys(warnings))
        facts = {"stretches": stretches, "parts": parts, "units": units, "skipped": skipped}
        return facts, blocks[0] if len(blocks) == 1 else np.concatenate(blocks)

    def _sources(self, log: Log, warnings: list[str]) -> Iterator[_Source]:
        """Yield each source that has all signals, or else the whole file."""
        complete = [each for each in log.sources.values() if all(map(each.find, self.names))]
        if 0 < len(complete) < len(log.sources):
            warnings.append("Some of its vehicles or trips lack a signal, and are left out.")
        units = self.units
        for source in complete or [log]:
            raw = [source[name] for name in self.names]
            units = tuple(unit or each.unit for unit, each in zip(units, raw, strict=True))
            signals = list(map(_converted, raw, self.names, units, self.offsets))
            pairs = zip(signals, self.holds, strict=True)
            holds = [each.hold_seconds if hold is None else hold for each, hold in pairs]
            yield _Source(source.drive, raw, signals, units, holds)

    def trips(
        self,
        drives: list[tuple[str, float]],
        logs: LogSamples,
        path: Path,
        first_part: int,
        stretches: list[Any],
        rows: Rows,
    ) -> Iterable[Trip]:
        rows, first = rows.reshape(-1, len(self.names)), 0
        for part, start, size, reach in stretches:
            key, clock_start = drives[first_part + part]
            own = rows[first : first + size]
            samples = TripSamples(logs, Reach(*reach), path, start, self.rate, own, clock_start)
            yield Trip(path, key, start, self.rate, self.names, own, samples)
            first += size


def _converted(signal: Signal, name: str, unit: str, shift: float) -> Signal:
    factor, offset = conversion(name, signal.unit, unit)
    if (factor, offset := offset - shift) == (1, 0):
        return signal
    return replace(signal, values=signal.values * factor + offset)


def _for_split(parts: list[Part], signals: list[Signal], log: Log) -> list[Part]:
    """Describe the parts by their log times, so that MCAP's stamps do not change a drive's key."""
    if (logged := as_logged(signals)) == signals:
        return parts
    return found if len(found := parts_of(logged, log.clock_start)) == len(parts) else parts


def _add_parts(parts: list[Part], more: list[Part], siblings: list[int]) -> list[int]:
    """Add a source's parts to those of its file, and return the index of each.

    A part joins the closest of the ``siblings`` that it overlaps: the parts of the same vehicle's
    other sources. The first also joins the file's last after a short pause.
    """
    indices: list[int] = []
    for part in more:
        joined = [
            n for n in siblings if parts[n].began <= part.ended and part.began <= parts[n].ended
        ]
        if parts and not indices and 0 <= part.began - parts[-1].ended <= PAUSE_SECONDS:
            joined.append(len(parts) - 1)
        if joined:
            _, index = min(
                (abs(parts[n].began - part.began) + abs(parts[n].ended - part.ended), n)
                for n in joined
            )
            old = parts[index]
            parts[index] = old._replace(
                began=min(old.began, part.began), ended=max(old.ended, part.ended)
            )
        else:
            index = len(parts)
            parts.append(part)
        indices.append(index)
    return indices


def _failure(reason: str, **causes: bool) -> Decoded:
    facts = {"stretches": [], "skipped": (0, 0, reason), **causes}
    return facts, np.empty(0, np.float32)


def _files(source: Node | Path | str, on_left_out: Callable[[Skipped], None]) -> dict[Path, str]:
    """Return the logs, each with a name that stays the same when its folder moves."""
    if isinstance(source, Path | str):
        roots = [Path(source)]
    else:
        roots = [each for each in (source.data_directory, source.recordings) if each]
    return {
        path: path.name if path == root else path.relative_to(root).as_posix()
        for root in roots
        for path in find_logs(root, on_left_out)
    }


def _merge_units(units: list[str], found: list[str], names: tuple[str, ...], path: Path) -> None:
    for index, (name, before, unit) in enumerate(zip(names, units, found, strict=True)):
        if not is_same_unit(unit, before):
            raise SignalError(
                f"{name!r} is in {unit!r} in {path}, and in {before!r} in other files: give the "
                f"signals with their units, as {{{name!r}: {before!r}}}"
            ).data_free(
                f"{name!r} has different units in the logs: give the signals with their units"
            )
        units[index] = before or unit


def _signal_error(text: str, names: tuple[str, ...]) -> SignalError:
    """``text`` names a file and its columns, so the cloud learns only the signal that was asked."""
    name = next((repr(each) for each in names if repr(each) in text), "a signal")
    return SignalError(text).data_free(
        f"in the logs, {name} is missing, ambiguous or in another unit"
    )


def _no_trip_error(
    source: Node | Path | str, skipped: list[Skipped], folders: list[Skipped]
) -> NoDataError:
    where = f"in {source}" if isinstance(source, Path | str) else "on this node"
    what, why, example = "trip", ": at no time are all signals known (see hold_seconds)", ""
    if not skipped:
        what, why = "log or recording", ""
    elif unread := [each for each in skipped if each.reason]:
        why, example = f"; {len(unread)} of {len(skipped)} files", f": {unread[0]}"
    advice = f". {folders[0]}" if folders else f". {OTHER_FORMATS}" * (not skipped)
    error = NoDataError(f"there is no {what} {where} yet{why}{example}{advice}")
    return error.data_free(f"there is no {what} on this node yet{why}{example and ' are unusable'}")
