"""Checks that a vehicle's source delivers the signals that a release declares.

A release is often activated in a parked car, whose bus is silent. So the check remembers, across
restarts, which signals were present when the source was last active.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path

from hetertrain.errors import SignalError, StoreError
from hetertrain.live.table import SignalsHeard, as_number
from hetertrain.ota.release import LACKS_SIGNAL
from hetertrain.signals.declaration import SignalInput
from hetertrain.signals.units import conversion
from hetertrain.storage.files import write_whole

FILE = "delivered.json"
ABSENT_SECONDS = 60.0
"""A signal is absent after the source has reported others for this long without it."""
_STEP_SECONDS_MAX = 2.0
"""The most that one report adds to the source's active time, so that a silence adds little."""


class SignalCheck:
    """Knows which signals a vehicle has. The agent's thread owns it."""

    def __init__(self, directory: Path, run_on_disk: Callable[[Callable[[], None]], None]) -> None:
        self._path, self._run_on_disk = directory / FILE, run_on_disk
        self._units: dict[str, str] = {}
        """The signals that are present, with their units."""
        with suppress(OSError, ValueError, AttributeError):
            self._units = {n: str(unit) for n, unit in json.loads(self._path.read_bytes()).items()}
        self._saved = dict(self._units)
        self._stated_units: Mapping[str, str] = {}
        self._problems: Mapping[str, str] = {}
        self._missed: dict[str, float] = {}
        """By name, the source's active seconds since the signal was last known."""
        self._is_active, self._polled_at = False, 0.0

    def on_signals(self, heard: SignalsHeard) -> None:
        """Take a source's report."""
        self._is_active |= bool(heard.values)
        if not heard.is_whole:
            self._stated_units, self._problems = heard.units, heard.problems

    def poll(self, wanted: frozenset[str], known: Mapping[str, object], now: float) -> None:
        """Note which of the ``wanted`` signals are ``known``; call it about once a second."""
        seconds = min(now - self._polled_at, _STEP_SECONDS_MAX) * self._is_active
        self._is_active, self._polled_at = False, now
        for name in wanted:
            if as_number(known.get(name)) is not None:
                self._units[name], self._missed[name] = self._stated_units.get(name, ""), 0.0
            else:
                self._missed[name] = self._missed.get(name, 0.0) + seconds
                if self._missed[name] > ABSENT_SECONDS or name in self._problems:
                    self._units.pop(name, None)
        if self._units != self._saved:
            self._saved = dict(self._units)
            self._run_on_disk(self._save)

    def _save(self) -> None:
        with suppress(StoreError):  # The next drive tells the same.
            write_whole(self._path, (json.dumps(self._saved).encode(),))

    def lack(self, declared: SignalInput) -> str:
        """Say why a model with this input cannot run in the vehicle; empty if it can.

        The text begins with ``LACKS_SIGNAL`` only if that is certain, since a stage then takes
        another vehicle. Doing so for each parked car would widen it to the whole fleet.
        """
        for name, unit in zip(declared.signals, declared.units, strict=True):
            if name in self._problems:
                # The full text lists other signals of the car, which only the agent's log shows.
                return f"{LACKS_SIGNAL}{name} is unknown or ambiguous here; see the agent's log"
            try:
                conversion(name, self._stated_units.get(name) or self._units.get(name, ""), unit)
            except SignalError as error:
                return f"{LACKS_SIGNAL}{error}"
            patience = max(ABSENT_SECONDS, declared.hold_seconds.get(name, 0.0))
            if self._missed.get(name, 0.0) > patience:
                return f"{LACKS_SIGNAL}{name} has no valid value"
        missing = [name for name in declared.signals if name not in self._units]
        return f"the source has not delivered {', '.join(missing)} yet" if missing else ""
