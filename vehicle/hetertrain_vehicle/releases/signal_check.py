"""Checks that a vehicle's source delivers the signals that a release declares.

A release is often activated in a parked car, whose bus is silent. So the check remembers, across
restarts, which signals were present when the source was last active.
"""

import math
from collections.abc import Mapping
from copy import deepcopy
from dataclasses import dataclass, field
from pathlib import Path

from hetertrain._data.live.table import SignalsHeard, as_number
from hetertrain_core.base.errors import SignalError
from hetertrain_core.protocol.signals.declaration import SignalInput
from hetertrain_core.protocol.signals.units import conversion
from hetertrain_core.releases.release import LACKS_SIGNAL
from hetertrain_core.releases.standing import NO_REASON, ReasonCode, Why
from hetertrain_core.storage.records import RecordFile
from hetertrain_vehicle.part import WriteFile

SETTLE_SECONDS = 3.0
"""A source gets this long to deliver a signal that it was just asked for."""
FORGET_SECONDS, ABSENT_SECONDS = 10.0, 60.0
"""After this much activity of the source without it, a signal is in doubt, and then absent."""
UNHEARD_SECONDS = 1800.0
"""A signal is also absent after this long: the kernel's filter can hide a bus's activity."""
PASSED_MAX = 16
_STEP_SECONDS_MAX = 2.0
"""The most that one report adds to the source's active time, so that a silence adds little."""


@dataclass(slots=True)
class _Memory:
    units: dict[str, str] = field(default_factory=dict)
    """The signals that are present, with their units."""
    passed: list[str] = field(default_factory=list)
    """The releases whose signals were all present at some time since their offer."""


FILE = RecordFile[_Memory]("delivered.json", _Memory())
"""A failure to read or write it is not logged, because the next drive tells the same."""


class SignalCheck:
    """Knows which signals a vehicle has. The agent's thread owns it, except for ``on_signals``."""

    def __init__(self, directory: Path, run_on_disk: WriteFile) -> None:
        self._directory, self._run_on_disk = directory, run_on_disk
        self._memory = FILE.load(directory)
        self._saved = deepcopy(self._memory)
        self._stated_units: Mapping[str, str] = {}
        self._problems: Mapping[str, str] = {}
        self._missed: dict[str, float] = {}
        """By name, the source's active seconds since the signal was last known."""
        self._wanted_at: dict[str, float] = {}
        self._is_active, self._active_at, self._now = False, -math.inf, 0.0

    def on_signals(self, heard: SignalsHeard) -> None:
        """Take a source's report, in the source's thread."""
        if heard.values and not heard.late_seconds:  # Late values are unknown, and not absent.
            self._is_active = True
        if not heard.is_whole:
            self._stated_units, self._problems = heard.units, heard.problems

    def poll(self, wanted: frozenset[str], known: Mapping[str, object], now: float) -> None:
        """Note which of the ``wanted`` signals are ``known``; call it about once a second."""
        seconds = min(now - self._now, _STEP_SECONDS_MAX) * self._is_active
        self._active_at = now if self._is_active else self._active_at
        self._is_active, self._now, units = False, now, self._memory.units
        self._wanted_at = {name: self._wanted_at.get(name, now) for name in wanted}
        for name in wanted:
            if as_number(known.get(name)) is not None:
                units[name], self._missed[name] = self._stated_units.get(name, ""), 0.0
            else:
                self._missed[name] = self._missed.get(name, 0.0) + seconds
                if self._missed[name] > FORGET_SECONDS or name in self._problems:
                    units.pop(name, None)
        if self._memory != self._saved:
            self._saved = deepcopy(self._memory)
            self._run_on_disk(lambda: FILE.save(self._directory, self._saved))

    def check(self, release: str, declared: SignalInput) -> tuple[Why, bool]:
        """Return what is wrong with a release's signals, if anything, and whether it must wait.

        A release passes once for all: its owner may allow the switch only while the car charges,
        when some signals are missing. The reason has the code ``LACKS_SIGNAL`` only for a lasting
        fault, since a rollout then takes another vehicle.
        """
        fault, memory = self._fault(declared), self._memory
        if fault or release in memory.passed:
            why = Why(LACKS_SIGNAL + fault, ReasonCode.LACKS_SIGNAL) if fault else NO_REASON
            return why, release not in memory.passed
        if min(map(self._wanted_seconds, declared.signals)) < SETTLE_SECONDS:
            return NO_REASON, True
        is_active = self._now - self._active_at < SETTLE_SECONDS
        if missing := [
            name
            for name in declared.signals
            if name not in memory.units or (is_active and self._missed[name])
        ]:
            return Why(f"the source has not delivered {', '.join(missing)} yet"), True
        memory.passed = [*memory.passed, release][-PASSED_MAX:]
        return NO_REASON, False

    def _wanted_seconds(self, name: str) -> float:
        return self._now - self._wanted_at.get(name, self._now)

    def _fault(self, declared: SignalInput) -> str:
        units = self._memory.units
        for name, unit in zip(declared.signals, declared.units, strict=True):
            if name in self._problems:
                # The full text lists other signals of the car, which only the agent's log shows.
                return f"{name} is unknown or ambiguous here; see the agent's log"
            try:
                conversion(name, self._stated_units.get(name) or units.get(name, ""), unit)
            except SignalError as error:
                return str(error)
            patience = max(ABSENT_SECONDS, declared.hold_seconds.get(name, 0.0))
            is_unheard = name not in units and self._wanted_seconds(name) > UNHEARD_SECONDS
            if is_unheard or self._missed.get(name, 0.0) > patience:
                return f"{name} has no valid value"
        return ""
