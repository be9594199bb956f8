"""Connects the owner's source, the active release and the application.

The source's thread makes the rows. The application's thread runs the model when it asks for the
next prediction, so no queue can grow behind a slow consumer.
"""

import math
import threading
import time
from collections.abc import Generator
from dataclasses import replace
from functools import partial
from pathlib import Path

from hetertrain._data.live.sources import SignalSource, source_of
from hetertrain._data.live.table import POLL_SECONDS, SignalsHeard, poll_seconds, uptime
from hetertrain._inference.background import Warnings
from hetertrain._inference.graph.interface import UNNAMED, Arrays
from hetertrain._inference.graph.model import ActiveModel, declared_input
from hetertrain._inference.model_runner import ModelRunner
from hetertrain._inference.owner import OwnerSettings
from hetertrain._inference.prediction import Prediction, Status
from hetertrain._inference.scoring.error_reports import ErrorReports
from hetertrain._inference.windows import LiveWindows
from hetertrain_core.base.errors import LogError, SettingsError, SignalError
from hetertrain_core.protocol.signals.declaration import SignalInput
from hetertrain_core.releases.fit import ANY_WINDOWS, DeclaredInterfaces

STATUS_SECONDS = 1.0
"""How often an unchanged status is repeated, and the owner's settings are read."""
NOT_ALLOWED = "the owner's predict_signals (by default, record_signals) lacks {names}"
NO_SOURCE = "neither a running agent nor the settings name a source of signals"
LATE = "the signals are late, because this process gets too little processor time"


class LiveStream:
    """The predictions of one job, whose releases are in ``folder``."""

    def __init__(
        self, folder: Path, owner: OwnerSettings, accepted: DeclaredInterfaces | None = None
    ) -> None:
        self._owner = owner
        self._settings = owner.current()
        if owner.is_rehearsal:  # A wrong argument is refused before there is any release.
            source_of(self._settings, lambda _: None)
        self._active = ActiveModel(folder, accepted=accepted)
        self._active.declaring.note(ANY_WINDOWS)
        self._warn = Warnings(folder.name)
        self._reports = ErrorReports(folder, self._warn, has_bursts=False)
        self._runner = ModelRunner(self._active, _errors, self._reports)
        self._declared: SignalInput | None = None
        """The active model's input, if there is a model that declares one."""
        self._obstacle = Status.NO_MODEL, ""
        """Why there are no windows."""
        self._source: SignalSource | None = None
        self._changed = threading.Condition()
        """Guards the next three fields, and the content of the windows."""
        self._windows: LiveWindows | None = None
        self._source_number = 0
        self._last_report: SignalsHeard | None = None
        """The report that ended a replay."""
        self._told = Status.OK, ""
        self._tell_at = self._check_at = -math.inf

    def run(self) -> Generator[Prediction]:
        """Yield predictions until a replay ends; raises ``LogError`` if its log is unreadable."""
        try:
            while True:
                self._follow(uptime())
                last = self._last_report
                if (prediction := self._poll()) is not None:
                    self._report(prediction)
                    yield prediction
                if last is not None and last.failure:
                    raise LogError(last.failure)
                if last is not None:
                    return
                self._wait()
        finally:
            self._runner.close(timeout_seconds=0)
            self._close_source()
            self._reports.write(uptime(), is_forced=True)

    def _report(self, prediction: Prediction) -> None:
        self._reports.write(now := uptime())
        if self._owner.is_rehearsal or self._declared is None or prediction.release is None:
            return
        # Without a target, measuring a model that runs is the application's business.
        if self._declared.target is not None or prediction.window is None:
            self._reports.write_idle(prediction.release, now)

    def _follow(self, now: float) -> None:
        """Switch to the active release and to the owner's settings, between two windows."""
        if self._active.follow(now):
            self._check_at = now
            self._adopt_model()
        if now >= self._check_at:
            self._check_at = now + STATUS_SECONDS
            if not self._owner.is_rehearsal:
                self._active.declaring.write(self._warn)
            if (settings := self._owner.current()) != self._settings:
                self._settings = settings
                self._close_source()
            try:
                self._connect()
            except SettingsError as error:  # The owner may yet correct the settings.
                if self._owner.is_rehearsal:
                    raise
                self._close_source()
                self._obstacle = Status.NO_SIGNAL, str(error)

    def _adopt_model(self) -> None:
        with self._changed:
            if self._windows is not None:
                self._windows.buffer.forget_predictions()
        try:
            if self._active.model is None:
                raise SettingsError(self._active.reason)
            self._declared = declared_input(self._active.model.release)
        except SettingsError as error:
            self._declared, self._obstacle = None, (Status.NO_MODEL, str(error))

    def _connect(self) -> None:
        """Read the signals of the model, as far as the owner allows them."""
        settings, declared = self._settings, self._declared
        if declared is not None and settings.signals is None:
            self._obstacle, declared = (Status.NO_SIGNAL, NO_SOURCE), None
        if declared is not None and (forbidden := settings.forbidden_for_models(declared.signals)):
            reason = NOT_ALLOWED.format(names=", ".join(forbidden))
            self._obstacle, declared = (Status.NOT_ALLOWED, reason), None
        if self._windows is not None and self._windows.declared != declared:
            with self._changed:
                self._windows = None
            if not settings.is_replay:  # A new source repeats the values that rarely change.
                self._close_source()
        if declared is None:
            return
        if self._windows is None:
            names = frozenset(declared.columns) - {*settings.forbidden_for_models(declared.columns)}
            with self._changed:
                self._windows = LiveWindows(declared, names, settings.signals_seconds_max, uptime())
        if self._source is None:
            self._source = source_of(settings, partial(self._on_signals, self._source_number))
        assert self._source is not None, "the settings name one"
        self._source.want(self._windows.names, poll_seconds([declared.rate]), [declared.rate])
        if settings.is_replay and self._windows.names <= self._windows.problems.keys():
            raise SignalError(self._windows.problems[declared.signals[0]])  # It would never end.

    def _close_source(self) -> None:
        with self._changed:
            self._source_number += 1
            self._windows = self._last_report = None
        if self._source is not None:
            self._source.stop()
        self._source = None

    def _on_signals(self, source_number: int, heard: SignalsHeard) -> None:
        with self._changed:
            if source_number == self._source_number:
                if self._windows is not None:
                    self._windows.add(heard, uptime())
                self._last_report = heard if heard.is_last else self._last_report
                self._changed.notify()

    @property
    def _is_late(self) -> bool:
        """Whether the source may have newer values, so that no row may repeat the last ones."""
        return self._source is not None and bool(self._source.late_seconds)

    def _wait(self) -> None:
        """Wait for the next report or row, unless there is a new window already."""
        with self._changed:
            windows, seconds = self._windows, POLL_SECONDS
            if windows is not None and not (windows.grid.has_own_clock or self._is_late):
                windows.advance(now := uptime())
                seconds = min(seconds, -now % (1 / windows.declared.rate) + 1e-4)
            if not (self._last_report or (windows is not None and windows.buffer.has_new_window)):
                self._changed.wait(seconds)

    def _poll(self) -> Prediction | None:
        """Return the newest window's prediction, or a status that is due."""
        model, windows = self._active.model, self._windows
        if model is None or windows is None:
            return self._tell(self._obstacle, time.time())
        with self._changed:
            now, is_late = uptime(), self._is_late
            if not is_late:
                windows.advance(now)
            status, clock = windows.status(now), now + windows.grid.clock_offset
            newest = windows.buffer.newest() if windows.buffer.has_new_window else None
            if is_late or (windows.has_late_rows and status[0] is Status.OK):
                status, newest = (Status.NO_SIGNAL, LATE), None
        # A bus's own timestamps are kept if they are dates, so that they match those of its log.
        shift = time.time() - clock
        if windows.grid.has_own_clock and (self._settings.is_replay or abs(shift) < 1):
            shift = 0.0
        prediction = self._tell(status, clock + shift)
        if newest is not None:
            row_time, window, pairing = newest
            at, inputs = row_time + shift, {UNNAMED: window[None]}
            if self._owner.is_rehearsal:
                found = model.predict(at, inputs)
            else:
                found = self._runner.predict(inputs, key=str(at) if pairing else None)
            outputs = model.interface.without_batch(found.outputs)
            prediction = replace(found, time=at, outputs=outputs, window=window)
            if pairing is not None:
                pairing.fill(at, outputs)
        return prediction and self._with_outcomes(prediction, windows)

    def _with_outcomes(self, prediction: Prediction, windows: LiveWindows) -> Prediction:
        with self._changed:
            truths, outcomes = windows.buffer.truths(), windows.buffer.outcomes()
        for at, truth in () if self._owner.is_rehearsal else truths:
            self._runner.observe(str(at), truth)
        return replace(prediction, outcomes=outcomes)

    def _tell(self, status: tuple[Status, str], at: float) -> Prediction | None:
        is_due, self._told = status != self._told or uptime() >= self._tell_at, status
        if status[0] is Status.OK or not is_due:
            return None
        self._tell_at = uptime() + STATUS_SECONDS
        model = self._active.model if self._declared else None
        return Prediction(at, *status, model.release if model else None)


def _errors(outputs: Arrays, truth: float) -> dict[str, float]:
    """Score a declared target. Any other metric is the application's to report."""
    error = next(iter(outputs.values())).item() - truth
    return {"mae": abs(error), "mse": error * error}
