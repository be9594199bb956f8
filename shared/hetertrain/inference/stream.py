"""Connects the owner's source, the active release and the application.

The source's thread makes the rows. The application's thread runs the model when it asks for the
next prediction, so no queue can grow behind a slow consumer.
"""

from __future__ import annotations

import math
import os
import threading
import time
from collections.abc import Generator
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path

from hetertrain.errors import HetertrainError, LogError, SettingsError, SignalError
from hetertrain.inference.error_reports import ErrorReports
from hetertrain.inference.model import Model
from hetertrain.inference.owner import OwnerSettings
from hetertrain.inference.prediction import Prediction, Status
from hetertrain.inference.shadow_run import ShadowRun
from hetertrain.inference.windows import LiveWindows
from hetertrain.live.sources import SignalSource, source_of
from hetertrain.live.table import POLL_SECONDS, SignalsHeard, poll_seconds, uptime
from hetertrain.ota.release import SHADOW, unpack_input
from hetertrain.ota.released import CURRENT, find_release
from hetertrain.signals.declaration import SignalInput

STATUS_SECONDS = 1.0
"""How often an unchanged status is repeated, and the owner's settings are read."""
RELOAD_SECONDS = 10.0
"""How often a release that could not be loaded is tried again, since the agent may repair it."""
NO_RELEASE = "the vehicle has no active release of {job}"
NOT_ALLOWED = "the owner's predict_signals (by default, record_signals) lacks {names}"
NO_SOURCE = "neither a running agent nor the settings name a source of signals"
LATE = "the signals are late, because this process gets too little processor time"


class LiveStream:
    """The predictions of one job, whose releases are in ``folder``."""

    def __init__(self, folder: Path, owner: OwnerSettings) -> None:
        self._folder, self._owner = folder, owner
        self._settings = owner.current()
        if owner.is_rehearsal:  # A wrong argument is refused before there is any release.
            source_of(self._settings, lambda _: None)
        self._current = str(folder / CURRENT)
        self._link: str | None = None
        self._model: Model | None = None
        self._reports: ErrorReports | None = None
        self._shadow: ShadowRun | None = None
        self._shadow_link: str | None = None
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
        self._tell_at = self._check_at = self._reload_at = -math.inf

    def run(self) -> Generator[Prediction, None, None]:
        """Yield predictions until a replay ends; raises ``LogError`` if its log is unreadable."""
        try:
            while True:
                self._follow(uptime())
                last = self._last_report
                if (prediction := self._poll()) is not None:
                    if self._reports is not None:
                        self._reports.add(prediction, uptime())
                    if self._shadow is not None:
                        self._shadow.add(prediction)
                    yield prediction
                if last is not None and last.failure:
                    raise LogError(last.failure)
                if last is not None:
                    return
                self._wait()
        finally:
            self._close_shadow()
            self._close_source()
            if self._reports is not None:
                self._reports.flush()

    def _follow(self, now: float) -> None:
        """Switch to the active release and to the owner's settings, between two windows."""
        if (link := _target_of(self._current)) != self._link or now >= self._reload_at:
            self._link, self._check_at = link, now
            self._load(now)
        if now >= self._check_at:
            self._check_at = now + STATUS_SECONDS
            self._follow_shadow()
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

    def _follow_shadow(self) -> None:
        """Run the active release's shadow, if its error can be measured on the same windows."""
        if (link := _target_of(str(self._folder / SHADOW))) == self._shadow_link:
            return
        self._close_shadow()
        self._shadow_link, model = link, self._model
        if model is None or model.declared.target is None or self._owner.is_rehearsal:
            return
        with suppress(HetertrainError, OSError, ValueError):  # The agent reports a damaged one.
            if (shadow := model.release.shadow()) is not None:
                declared = SignalInput.model_validate(unpack_input(shadow.manifest.get("input")))
                self._shadow = ShadowRun(shadow, declared) if declared == model.declared else None

    def _close_shadow(self) -> None:
        if self._shadow is not None:
            self._shadow.close()
        self._shadow = self._shadow_link = None

    def _load(self, now: float) -> None:
        self._close_shadow()
        if self._reports is not None:
            self._reports.flush()
        self._model = self._reports = None  # First, so that two models never share the memory.
        with self._changed:
            if self._windows is not None:
                self._windows.buffer.forget_predictions()
        try:
            if (release := find_release(self._folder)) is None:
                raise SettingsError(NO_RELEASE.format(job=self._folder.name))
            self._model = model = Model(release)
        except (HetertrainError, OSError) as error:
            self._obstacle, self._reload_at = (Status.NO_MODEL, str(error)), now + RELOAD_SECONDS
            return
        self._reload_at = now + RELOAD_SECONDS if model.failure else math.inf
        if not self._owner.is_rehearsal:
            self._reports = ErrorReports(release, has_target=model.declared.target is not None)

    def _connect(self) -> None:
        """Read the signals of the model, as far as the owner allows them."""
        settings, declared = self._settings, self._model.declared if self._model else None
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
        model, windows = self._model, self._windows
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
            prediction = model.predict(row_time + shift, window)
            if pairing is not None:
                pairing.fill(prediction)
        with self._changed:
            return prediction and replace(prediction, outcomes=windows.buffer.outcomes())

    def _tell(self, status: tuple[Status, str], at: float) -> Prediction | None:
        is_due, self._told = status != self._told or uptime() >= self._tell_at, status
        if status[0] is Status.OK or not is_due:
            return None
        self._tell_at = uptime() + STATUS_SECONDS
        return Prediction(at, *status, self._model.release if self._model else None)


def _target_of(link: str) -> str | None:
    try:
        return os.readlink(link)  # noqa: PTH115  # a Path for each window is slow
    except OSError:
        return None
