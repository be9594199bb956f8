"""Decodes the files of one call of ``read_trips`` into rows, through the cache."""

import hashlib
import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from hetertrain._data.logs.cache import Decoded, LogCache, stamp_of
from hetertrain._data.logs.drives import DrivePart
from hetertrain._data.logs.file_names import LogFile, by_drive, joined, read_qualified
from hetertrain._data.logs.files import read_log
from hetertrain._data.logs.formats.mcap_stamps import as_logged
from hetertrain._data.logs.log import Log, Rows, Signal
from hetertrain._data.logs.name_units import stored_unit
from hetertrain._data.logs.precision import precision_warnings
from hetertrain._data.logs.resampling import VALUES_MAX, parts_of, resample
from hetertrain._data.logs.samples import LogSamples, SampleSpan, TripSamples, encoded, reaches
from hetertrain._data.logs.tabular.table_options import TableOptions
from hetertrain._data.logs.trips import Trip
from hetertrain._data.signals.dbc import dbc_content
from hetertrain._data.skipped import Skipped
from hetertrain_core.base.errors import LogError, SettingsError, SignalError, TableError
from hetertrain_core.protocol.signals.names import SIGNALS_MAX
from hetertrain_core.protocol.signals.timing import PAUSE_SECONDS, RATE_MAX, RATE_MIN
from hetertrain_core.protocol.signals.units import conversion


class CachedResult(NamedTuple):
    """The cache's entry for a file, or for several that are read as one log."""

    file: LogFile
    facts: dict[str, Any]
    rows: Rows

    @property
    def parts(self) -> list[DrivePart]:
        """Its parts for the split."""
        return [DrivePart(*each) for each in self.facts.get("parts", ())]

    @property
    def skipped(self) -> Skipped:
        """What was left out."""
        num_rows, num_cells, reason, *warnings = self.facts["skipped"]
        said = Skipped(str(self.file.path), num_rows, num_cells, reason, tuple(warnings))
        return replace(said, is_ambiguous=self.facts.get("is_ambiguous", False))


def decoded(request: TripsRequest, cache: LogCache, files: list[LogFile]) -> list[CachedResult]:
    """Decode the files, and fill the request's ``groups``. Other sensors' files are no loss."""

    def decode(group: list[LogFile]) -> CachedResult:
        request.groups[path := group[0].path] = group
        try:
            return CachedResult(group[0], *cache.get(path, request.decode, request.context(path)))
        except OSError as error:
            return CachedResult(group[0], *_failure(f"it cannot be read ({error.strerror})"))

    results = []
    for group in by_drive(files):
        own = [decode(group)]
        if len(group) > 1 and own[0].facts.get("lacks_signal"):  # Each may have all signals.
            alone = [decode([each]) for each in group]
            own = alone if any(each.parts for each in alone) else own
        results += own
    if not any(part.is_qualified for each in results for part in each.parts):
        return results
    return [e for e in results if e.file.qualifiers or not e.facts.get("lacks_signal")]


class _Source(NamedTuple):
    """The requested signals of one vehicle or trip in a log, as they are stored and converted."""

    drive: str
    raw: list[Signal]
    signals: list[Signal]
    units: tuple[str, ...]
    holds: list[float]


@dataclass(frozen=True, slots=True)
class TripsRequest:
    """The arguments of ``read_trips``."""

    names: tuple[str, ...]
    units: tuple[str, ...]
    holds: tuple[float | None, ...]
    """None stands for the signal's default."""
    offsets: tuple[float, ...]
    rate: float
    dbc: tuple[Path, ...]
    table: TableOptions
    stored_units: tuple[str, ...] = ()
    groups: dict[Path, list[LogFile]] = field(default_factory=dict)
    """The files that are read as one log, by the first of them."""

    @classmethod
    def of(
        cls,
        signals: Iterable[str],
        rate: float,
        dbc: tuple[Path, ...],
        hold: float | Mapping[str, float] | None,
        offsets: Mapping[str, float],
        table: TableOptions,
    ) -> TripsRequest:
        """Check the arguments, and raise ``SettingsError`` if one is invalid."""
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

    def with_stored_units(self, units: Mapping[str, str]) -> TripsRequest:
        """Add the argument ``stored_units``, and check it as ``of`` does."""
        if not all(name in self.names and isinstance(each, str) for name, each in units.items()):
            raise SettingsError(f"stored_units takes units for signals that are read, not {units}")
        return replace(self, stored_units=tuple(units.get(name, "") for name in self.names))

    def identity(self) -> object:
        """Return all that a file's rows depend on beside its content and its ``context``."""
        databases = [
            (each.stem, hashlib.sha256(dbc_content(each)).hexdigest()) for each in self.dbc
        ]
        return (
            self.names,
            self.units,
            self.stored_units,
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
            lacks_signal = reason.startswith("there is no signal")
            return _failure(reason, is_ambiguous=error.is_ambiguous, lacks_signal=lacks_signal)

    def samples(self, path: Path) -> Decoded:
        """Return a file's converted samples, for ``LogSamples``."""
        sources = self._sources(self._read(path), [])
        return encoded((each.signals, each.holds) for each in sources)

    def context(self, path: Path) -> str:
        """Return what a file's rows depend on beside its content and the request."""
        first, *others = self.groups[path]
        facts = [first.qualifiers, *((each.qualifiers, stamp_of(each.path)) for each in others)]
        return repr(facts) if first.qualifiers else ""

    def _read(self, path: Path) -> Log:
        def read(own: Path, names: Sequence[str]) -> Log:
            return read_log(own, names, dbc=self.dbc, **self.table.arguments_for(own))

        return joined([read_qualified(each, self.names, read) for each in self.groups[path]])

    def _resampled(self, log: Log) -> Decoded:
        stretches: list[tuple[int, float, int, SampleSpan]] = []
        parts: list[DrivePart] = []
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
        parts = [each._replace(is_qualified=log.is_qualified) for each in parts]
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
            named = zip(raw, self.names, self.units, self.stored_units, strict=True)
            raw = [replace(each[0], unit=stored_unit(log, *each)) for each in named]
            units = tuple(unit or each.unit for unit, each in zip(units, raw, strict=True))
            signals = list(map(_converted, raw, self.names, units, self.offsets, strict=True))
            pairs = zip(signals, self.holds, strict=True)
            holds = [each.hold_seconds if hold is None else hold for each, hold in pairs]
            yield _Source(source.drive, raw, signals, units, holds)

    def trips(self, result: CachedResult, keys: list[str], logs: LogSamples) -> Iterable[Trip]:
        """Yield the trips of a result, whose parts have these keys."""
        rows, first = result.rows.reshape(-1, len(self.names)), 0
        path, parts = result.file.path, result.parts
        for part, start, size, reach in result.facts["stretches"]:
            key, clock_start = keys[part], parts[part].clock_start
            own = rows[first : first + size]
            samples = TripSamples(
                logs, SampleSpan(*reach), path, start, self.rate, own, clock_start
            )
            yield Trip(path, key, start, self.rate, self.names, own, samples)
            first += size


def _converted(signal: Signal, name: str, unit: str, shift: float) -> Signal:
    factor, offset = conversion(name, signal.unit, unit)
    if (factor, offset := offset - shift) == (1, 0):
        return signal
    return replace(signal, values=signal.values * factor + offset)


def _for_split(parts: list[DrivePart], signals: list[Signal], log: Log) -> list[DrivePart]:
    """Describe the parts by their log times, so that MCAP's stamps do not change a drive's key."""
    if (logged := as_logged(signals)) == signals:
        return parts
    return found if len(found := parts_of(logged, log.clock_start)) == len(parts) else parts


def _add_parts(parts: list[DrivePart], more: list[DrivePart], siblings: list[int]) -> list[int]:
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
