"""Predicts every window of some logs, which are read as they are for training."""

from collections.abc import Generator, Iterable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

import numpy as np

from hetertrain._data.logs.reading import read_trips
from hetertrain._data.logs.trips import Trip, Trips
from hetertrain._inference.graph.interface import UNNAMED
from hetertrain._inference.graph.model import NO_RELEASE, GraphModel, declared_input
from hetertrain._inference.prediction import Prediction, Status
from hetertrain._inference.released import find_release
from hetertrain._inference.windows import WindowBuffer
from hetertrain_core.base.errors import NoDataError, SettingsError, SignalError
from hetertrain_core.protocol.signals.declaration import SignalInput


def replay_logs(folder: Path, logs: Path, **reader: Any) -> Generator[Prediction]:
    """Read the ``logs``, and return the predictions of the release that is active in ``folder``.
    ``reader`` has further arguments of ``read_trips``.

    Raises:
        SettingsError: there is no usable release, or no such log.
        NoDataError: the logs have no window.
    """
    if (release := find_release(folder)) is None:
        raise SettingsError(NO_RELEASE.format(job=folder.name))
    if not logs.exists():
        raise SettingsError(f"there is no log {logs}")
    declared, model = declared_input(release), GraphModel(release)
    trips = with_target = _read(logs, declared, declared.signals, **reader)
    if all(len(trip) < declared.window for trip in trips):
        raise NoDataError(f"{logs} has no {declared.window / declared.rate:g} s with all signals")
    if len(declared.columns) > len(declared.signals):
        with suppress(SignalError, NoDataError):  # A log without the target has no outcomes.
            with_target = _read(logs, declared, list(declared.columns), **reader)
    return _predict(model, trips, with_target)


def _read(logs: Path, declared: SignalInput, names: Sequence[str], **reader: Any) -> Trips:
    stored = reader.pop("stored_units", None) or {}
    return read_trips(
        logs,
        {name: unit for name, unit in declared.columns.items() if name in names},
        rate=declared.rate,
        hold_seconds={name: each for name, each in declared.hold_seconds.items() if name in names},
        offsets={name: each for name, each in declared.offsets.items() if name in names},
        stored_units={name: each for name, each in stored.items() if name in names},
        **reader,
    )


def _predict(model: GraphModel, trips: Trips, with_target: Trips) -> Generator[Prediction]:
    declared = declared_input(model.release)
    buffer, target = WindowBuffer(declared), declared.target
    for index, trip in enumerate(trips):
        first = round(trip.start * trip.rate)
        truths = _truths(trip, with_target if target else (), target.signal if target else "")
        for number, (row, truth) in enumerate(zip(trip.values, truths, strict=True), first):
            buffer.add(number / trip.rate, row, truth)
            if buffer.has_new_window:
                time, window, pairing = buffer.newest()
                status, reason, batched = model.answer({UNNAMED: window[None]})
                outputs = model.interface.without_batch(batched)
                if pairing is not None:
                    pairing.fill(time, outputs)
                outcomes = buffer.outcomes()
                yield Prediction(time, status, reason, model.release, outputs, window, outcomes)
        buffer.interrupt()
        if index + 1 < len(trips):
            end, reason = (first + len(trip)) / trip.rate, f"a trip of {trip.path.name} has ended"
            yield Prediction(end, Status.NO_SIGNAL, reason, model.release)


def _truths(trip: Trip, with_target: Iterable[Trip], target: str) -> list[float]:
    """Return the target's value in each row of a trip, or NaN where it is unknown."""
    truths = np.full(len(trip), np.nan)
    for part in with_target:
        first = round((part.start - trip.start) * trip.rate)
        if part.path == trip.path and 0 <= first < len(trip) and target in part.signals:
            size = min(len(part), len(trip) - first)
            rows = slice(first, first + size)
            # After a jump of the clock, another trip of the file can have the same times.
            if np.array_equal(part.values[:size, : len(trip.signals)], trip.values[rows]):
                truths[rows] = part[target][:size]
    return list(truths.tolist())
