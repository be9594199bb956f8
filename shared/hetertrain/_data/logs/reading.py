"""``hetertrain.read_trips``: the logs and recordings of a node or a folder, as trips."""

from __future__ import annotations  # `inspect.signature` must work without the late imports.

from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Literal

import numpy as np

from hetertrain._data.logs.cache import LogCache
from hetertrain._data.logs.drives import drive_keys
from hetertrain._data.logs.file_names import log_files
from hetertrain._data.logs.files import OTHER_FORMATS, Paths, dbc_paths, find_logs
from hetertrain._data.logs.log import Samples
from hetertrain._data.logs.request import CachedResult, TripsRequest, decoded
from hetertrain._data.logs.rival_files import FileSpan, rivals
from hetertrain._data.logs.samples import LogSamples
from hetertrain._data.logs.split import DATED_SECONDS
from hetertrain._data.logs.tabular.table_options import TableOptions
from hetertrain._data.logs.trips import Trip, Trips
from hetertrain._data.skipped import Skipped, report, without_repeats
from hetertrain_core.base.errors import NoDataError, SignalError
from hetertrain_core.base.systems import MACOS, require_linux
from hetertrain_core.base.text import first_of, printable
from hetertrain_core.protocol.signals.units import is_same_unit

if TYPE_CHECKING:
    from hetertrain._task import Node


def read_trips(
    source: Node | Path | str,
    signals: Iterable[str] | Mapping[str, str],
    *,
    rate: float,
    dbc: Paths = None,
    hold_seconds: float | Mapping[str, float] | None = None,
    offsets: Mapping[str, float] | None = None,
    stored_units: Mapping[str, str] | None = None,
    files_are_drives: bool = False,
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
            If each sensor has a file, put words of its name first, as in ``Gyroscope.z``.
        rate: the sampling rate in rows per second. A row has each signal's latest sample, never a
            later one.
        dbc: one or more DBC files, for raw CAN frames.
        hold_seconds: how long a sample stays valid, for all signals or by name. A trip ends where a
            signal is silent for longer. The default is 2.5 s, or 2.5 cycle times of a message that
            a DBC file describes as slower than 1 Hz. An image's label is held for the next images
            only if the signal is given by name.
        offsets: constants to subtract, by signal name, after the unit conversion. They preserve the
            precision of a position or an odometer, since rows are float32.
        stored_units: the units in which the logs store signals, by name. An entry applies where a
            log states no unit that can be converted, and overrides a unit in the signal's name.
        files_are_drives: whether a name means the same signal in all files, although they look like
            the files of one drive's sensors.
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
        SignalError: no file has these signals, or their meanings or units differ between files.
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
    request = TripsRequest.of(signals, rate, dbc_paths(dbc), hold_seconds, offsets or {}, table)
    request = request.with_stored_units(stored_units or {})
    left_out: list[Skipped] = []
    files = _files(source, left_out.append)
    if files and isinstance(source, Path | str):  # In a fleet, only some nodes may have tables.
        table.check_effect(files)
    identity, is_of_node = request.identity(), not isinstance(source, Path | str)
    cache = LogCache(identity, list(files), is_of_node=is_of_node)
    results = decoded(request, cache, log_files(files, request.names))
    skipped = [each.skipped for each in results]
    usable = [each for each in results if each.facts["stretches"]]
    parts = [
        (each.file.drive if part.is_qualified else each.file.name, part)
        for each in results
        for part in each.parts
    ]
    keys = iter(drive_keys(parts))
    named = hold_seconds if isinstance(hold_seconds, Mapping) else ()
    held, paths = frozenset(map(request.names.index, named)), [each.file.path for each in usable]
    logs = LogSamples(paths, table, identity, request.samples, request.context, is_of_node, held)
    by_file = {
        each.file.path: list(request.trips(each, [next(keys) for _ in each.parts], logs))
        for each in results
    }
    trips = [trip for own in by_file.values() for trip in own]
    for each in (reports := [*left_out, *without_repeats(skipped)]):
        report(each)
    if not trips:
        named_first = sorted(results, key=lambda each: not each.file.qualifiers)
        wrong = [each.skipped for each in named_first if each.facts.get("lacks_signal")]
        if wrong and all(each.reason and not each.is_ambiguous for each in skipped):
            raise _signal_error(wrong, request.names)
        raise _no_trip_error(source, skipped, left_out)
    if not files_are_drives:
        _check_rivals(usable, by_file, request.names)
    units = list(request.units)
    for result in usable:
        _merge_units(units, result.facts["units"], request.names, result.file.path)
    return Trips(tuple(trips), request.names, tuple(units), rate, tuple(filter(None, reports)))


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


def _check_rivals(
    results: list[CachedResult], trips: Mapping[Path, list[Trip]], names: tuple[str, ...]
) -> None:
    """Refuse a name that means different signals in different files."""

    def coverage(result: CachedResult) -> FileSpan:
        parts, own = result.parts, trips[result.file.path]
        began = min(each.clock_start + each.began for each in parts)
        ended = max(each.clock_start + each.ended for each in parts)

        def samples(name: str) -> tuple[Samples, Samples]:
            times = np.concatenate([each.times for each in own])
            times += parts[0].clock_start * (times < DATED_SECONDS)
            order = np.argsort(times, kind="stable")
            return times[order], np.concatenate([each[name] for each in own], dtype="f8")[order]

        return FileSpan(result.file.name, began, ended, parts[0].period, samples)

    name, qualifiers = rivals(list(map(coverage, results)), names)
    if qualifiers:
        used = (r.file.qualifiers.get(name) for r in results if r.parts[0].is_qualified)
        short = name.removeprefix(f"{next(used, '')}.")
        choice = printable(first_of([f"{each}.{short}" for each in qualifiers], 12))
        text = f"{name!r} seems to be a different signal in each sensor's file"
        remedy = "or pass files_are_drives=True if it is the same in all files"
        raise SignalError(f"{text}: choose from {choice}, {remedy}").data_free(
            f"{text}: put the file's name first, as 'hetertrain data show' does, {remedy}"
        )


def _signal_error(files: list[Skipped], names: tuple[str, ...]) -> SignalError:
    """The text names a file and its columns, so the cloud learns only the signal that was asked."""
    # A file that has the signal in another unit explains more than one that lacks it.
    first = min(files, key=lambda each: "there is no signal" in each.reason)
    text = f"{first.path}: {first.reason}"
    if len({each.reason.split("'")[1] for each in files if "no signal '" in each.reason}) > 1:
        text += (
            ". To join the files of one drive, put each file's name first, as in 'Location.speed'"
        )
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
    elif unread := sorted((e for e in skipped if e.reason), key=lambda e: not e.is_ambiguous):
        why, example = f"; {len(unread)} of {len(skipped)} files", f": {unread[0]}"
    advice = f". {folders[0]}" if folders else f". {OTHER_FORMATS}" * (not skipped)
    error = NoDataError(f"there is no {what} {where} yet{why}{example}{advice}")
    state = " are unusable" * bool(example)
    state += ", and an argument must say how to read them" * any(e.is_ambiguous for e in skipped)
    return error.data_free(f"there is no {what} on this node yet{why}{state}")
